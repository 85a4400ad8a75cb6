//! Which of a volume's backups or snapshots a policy no longer keeps.

use std::collections::BTreeSet;

use cairn_proto::meta::BackupRetention;
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

/// One backup or snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// When it was taken, in seconds since 1970.
    pub at_s: u64,
    /// It is not known to be damaged.
    pub good: bool,
}

type Period = fn(&Zoned) -> (i64, i64);

/// The positions of the entries that expire. `entries` has the newest first.
///
/// Each count keeps the newest entry of that many of the latest periods that have one, so nothing expires merely because time
/// passes or backups fail. A damaged entry takes no good one's place, and the newest good one always stays.
#[must_use]
pub fn expired(keep: BackupRetention, zone: &TimeZone, entries: &[Entry]) -> Vec<usize> {
    let rules: [(u32, Period); 4] = [
        (keep.hourly, |at| ((at.timestamp().as_second() - i64::from(at.minute()) * 60) / 60, 0)),
        (keep.daily, |at| (at.year().into(), at.day_of_year().into())),
        (keep.weekly, |at| (at.date().iso_week_date().year().into(), at.date().iso_week_date().week().into())),
        (keep.monthly, |at| (at.year().into(), at.month().into())),
    ];
    let local =
        |at: usize| Timestamp::from_second(entries[at].at_s as i64).unwrap_or(Timestamp::MAX).to_zoned(zone.clone());
    let mut kept = BTreeSet::new();
    for only_good in [false, true] {
        let chosen = (0..entries.len()).filter(|at| entries[*at].good || !only_good);
        kept.extend(chosen.clone().take(keep.last.max(1) as usize));
        for (count, period) in rules {
            let mut seen = BTreeSet::new();
            kept.extend(chosen.clone().filter(|at| seen.insert(period(&local(*at)))).take(count as usize));
        }
    }
    (0..entries.len()).filter(|at| !kept.contains(at)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sunday, 2027-01-03, 23:30 UTC.
    const NEWEST: u64 = 1_799_019_000;

    fn kept_hours(keep: BackupRetention, zone: &TimeZone, damaged: usize) -> Vec<usize> {
        let entries: Vec<_> =
            (0..24 * 70).map(|hours| Entry { at_s: NEWEST - 3600 * hours as u64, good: hours >= damaged }).collect();
        let expired = expired(keep, zone, &entries);
        (0..entries.len()).filter(|at| !expired.contains(at)).collect()
    }

    #[test]
    fn each_count_keeps_the_newest_of_its_periods() {
        let none = BackupRetention::default();
        let kept = |keep| kept_hours(keep, &TimeZone::UTC, 0);
        assert_eq!(kept(none), [0]);
        assert_eq!(kept(BackupRetention { last: 2, hourly: 3, daily: 3, ..none }), [0, 1, 2, 24, 48]);
        assert_eq!(kept(BackupRetention { weekly: 2, monthly: 3, ..none }), [0, 3 * 24, 7 * 24, 34 * 24]);
        let east = TimeZone::fixed(jiff::tz::offset(2));
        assert_eq!(kept_hours(BackupRetention { daily: 3, ..none }, &east, 0), [0, 2, 26]);
    }

    #[test]
    fn damaged_entries_displace_no_good_ones() {
        let keep = BackupRetention { last: 2, ..BackupRetention::default() };
        assert_eq!(kept_hours(keep, &TimeZone::UTC, 5), [0, 1, 5, 6]);
    }
}
