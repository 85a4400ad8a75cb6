//! Parses cron schedules and computes when they are due.
//!
//! Shared by the API server, which validates schedules, and the CronJob controller. It accepts the syntax of Kubernetes'
//! CronJobs (`robfig/cron`, standard fields) and is small enough not to need a dependency. Times and the time zone are
//! arguments; no clock is read.

#![forbid(unsafe_code)]

use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

/// The names of months and weekdays, in the order of their numbers.
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Whole schedules that have a name.
const NAMED: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

/// A schedule that is not due within this many seconds is never due: the longest gap is that between two 29ths of
/// February around a year like 2100.
const HORIZON: i64 = 9 * 366 * 86_400;

/// One field: the values that it allows, a bit for each, and whether it was left open with a star.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Field {
    values: u64,
    open: bool,
}

impl Field {
    fn allows(self, value: i8) -> bool {
        self.values & (1 << value) != 0
    }
}

/// A schedule: minute, hour, day of the month, month, day of the week.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    minutes: Field,
    hours: Field,
    days: Field,
    months: Field,
    weekdays: Field,
}

impl Schedule {
    /// Reads the five fields, or one of the names for them.
    ///
    /// # Errors
    /// A message for the user if the schedule is invalid.
    pub fn parse(text: &str) -> Result<Schedule, String> {
        let text = text.trim();
        if text.starts_with("TZ=") || text.starts_with("CRON_TZ=") {
            return Err("cannot use TZ or CRON_TZ in schedule, use timeZone field instead".to_owned());
        }
        if text.starts_with('@') {
            let named = NAMED.iter().find(|(name, _)| *name == text);
            let names: Vec<&str> = NAMED.iter().map(|(name, _)| *name).collect();
            let (_, fields) = named.ok_or_else(|| format!("{text} is not one of {}", names.join(", ")))?;
            return Schedule::parse(fields);
        }
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            let count = fields.len();
            return Err(format!("expected 5 fields (minute, hour, day of month, month, day of week), found {count}"));
        };
        Ok(Schedule {
            minutes: field(minutes, "minute", 0, 59, &[])?,
            hours: field(hours, "hour", 0, 23, &[])?,
            days: field(days, "day of month", 1, 31, &[])?,
            months: field(months, "month", 1, 12, &MONTHS)?,
            weekdays: field(weekdays, "day of week", 0, 6, &WEEKDAYS)?,
        })
    }

    /// The first time after `after`; `None` for a date that never comes. A time that a change of the clocks leaves out is
    /// left out, one that it brings twice is due twice.
    #[must_use]
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let mut at = after.as_second().div_euclid(60) * 60 + 60;
        let end = at + HORIZON;
        while at <= end {
            let local = local(at, zone)?;
            if !self.has_day(&local) {
                at = local.tomorrow().ok()?.start_of_day().ok()?.timestamp().as_second();
            } else if !self.hours.allows(local.hour()) {
                at += 60 * (60 - i64::from(local.minute()));
            } else if !self.minutes.allows(local.minute()) {
                at += 60;
            } else {
                return Some(local.timestamp());
            }
        }
        None
    }

    /// The last time that is after `after` and not after `until`.
    #[must_use]
    pub fn latest(&self, after: Timestamp, until: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let mut at = until.as_second().div_euclid(60) * 60;
        let end = after.as_second().max(at - HORIZON);
        while at > end {
            let local = local(at, zone)?;
            if !self.has_day(&local) {
                at = local.start_of_day().ok()?.timestamp().as_second() - 60;
            } else if !self.hours.allows(local.hour()) {
                at -= 60 * (i64::from(local.minute()) + 1);
            } else if !self.minutes.allows(local.minute()) {
                at -= 60;
            } else {
                return Some(local.timestamp());
            }
        }
        None
    }

    /// Two restricted day fields are alternatives; one that is left open restricts nothing (crontab(5)).
    fn has_day(&self, local: &Zoned) -> bool {
        let by_date = self.days.allows(local.day());
        let by_weekday = self.weekdays.allows(local.weekday().to_sunday_zero_offset());
        let day = if self.days.open || self.weekdays.open { by_date && by_weekday } else { by_date || by_weekday };
        day && self.months.allows(local.month())
    }
}

fn local(second: i64, zone: &TimeZone) -> Option<Zoned> {
    Timestamp::from_second(second).ok().map(|at| at.to_zoned(zone.clone()))
}

/// `*`, `5`, `1-5`, `*/10`, `1-30/2`, and lists of them.
fn field(text: &str, what: &str, first: u32, last: u32, names: &[&str]) -> Result<Field, String> {
    let mut field = Field { values: 0, open: false };
    for part in text.split(',') {
        let refused = |why: &str| format!("{what} {part:?}: {why}");
        let number = |text: &str| {
            let named = names.iter().position(|name| text.eq_ignore_ascii_case(name));
            let value = named.and_then(|at| u32::try_from(at).ok()).map(|at| at + first).or_else(|| text.parse().ok());
            value
                .filter(|value| (first..=last).contains(value))
                .ok_or_else(|| refused(&format!("{text:?} is not between {first} and {last}")))
        };
        let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
        let every = match step.map(str::parse::<u32>) {
            None => 1,
            Some(Ok(every)) if every > 0 => every,
            Some(_) => return Err(refused("the step must be a number above 0")),
        };
        let (from, to) = match range.split_once('-') {
            _ if range == "*" || range == "?" => (first, last),
            Some((from, to)) => (number(from)?, number(to)?),
            // `5/10` means from 5 on.
            None => (number(range)?, if step.is_some() { last } else { number(range)? }),
        };
        if from > to {
            return Err(refused("it ends before it begins"));
        }
        field.open |= matches!(range, "*" | "?") && every == 1;
        for value in (from..=to).step_by(every as usize) {
            field.values |= 1 << value;
        }
    }
    Ok(field)
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::{Schedule, TimeZone, Timestamp};

    fn at(text: &str) -> Timestamp {
        text.parse().expect("a time")
    }

    fn schedule(text: &str) -> Schedule {
        Schedule::parse(text).expect("a schedule")
    }

    #[test]
    fn the_next_time_and_the_last() {
        // 2026-01-01 is a Thursday.
        for (text, from, next) in [
            ("* * * * *", "2026-01-01T00:00:30Z", "2026-01-01T00:01:00Z"),
            ("* * * * *", "2026-01-01T00:01:00Z", "2026-01-01T00:02:00Z"),
            ("*/15 * * * *", "2026-01-01T00:46:00Z", "2026-01-01T01:00:00Z"),
            ("5/20 3 * * *", "2026-01-01T03:25:00Z", "2026-01-01T03:45:00Z"),
            ("30 2 * * *", "2026-01-01T02:30:00Z", "2026-01-02T02:30:00Z"),
            ("0 9-17/4 * * mon-fri", "2026-01-02T17:00:00Z", "2026-01-05T09:00:00Z"),
            ("0 0 1,15 * *", "2026-01-01T00:00:00Z", "2026-01-15T00:00:00Z"),
            ("0 0 13 * FRI", "2026-01-03T00:00:00Z", "2026-01-09T00:00:00Z"),
            ("0 0 29 2 *", "2026-01-01T00:00:00Z", "2028-02-29T00:00:00Z"),
            ("@monthly", "2026-01-01T00:00:00Z", "2026-02-01T00:00:00Z"),
        ] {
            let (schedule, from, next) = (schedule(text), at(from), at(next));
            assert_eq!(schedule.next(from, &TimeZone::UTC), Some(next), "{text}");
            assert_eq!(schedule.latest(from, next, &TimeZone::UTC), Some(next), "{text}");
            let before = Timestamp::from_second(next.as_second() - 1).expect("a time");
            assert_eq!(schedule.latest(from, before, &TimeZone::UTC), None, "{text}");
        }
        assert_eq!(schedule("0 0 30 2 *").next(at("2026-01-01T00:00:00Z"), &TimeZone::UTC), None);
        assert_eq!(schedule("0 0 30 2 *").latest(Timestamp::MIN, at("2026-01-01T00:00:00Z"), &TimeZone::UTC), None);
    }

    #[test]
    fn of_many_missed_times_the_last_counts() {
        let (from, until) = (at("2020-01-01T00:00:00Z"), at("2026-01-01T12:34:56Z"));
        assert_eq!(schedule("0 * * * *").latest(from, until, &TimeZone::UTC), Some(at("2026-01-01T12:00:00Z")));
    }

    #[test]
    fn the_time_zone_says_when_the_day_begins() {
        let east = TimeZone::fixed(jiff::tz::offset(2));
        assert_eq!(schedule("0 0 * * *").next(at("2026-01-01T12:00:00Z"), &east), Some(at("2026-01-01T22:00:00Z")));
    }

    #[test]
    fn refused_in_words() {
        for (text, why) in [
            ("* * * *", "expected 5 fields (minute, hour, day of month, month, day of week), found 4"),
            ("60 * * * *", "minute \"60\": \"60\" is not between 0 and 59"),
            ("* * * * 7", "day of week \"7\": \"7\" is not between 0 and 6"),
            ("* * 0 * *", "day of month \"0\": \"0\" is not between 1 and 31"),
            ("*/0 * * * *", "minute \"*/0\": the step must be a number above 0"),
            ("* 5-3 * * *", "hour \"5-3\": it ends before it begins"),
            ("TZ=UTC * * * * *", "cannot use TZ or CRON_TZ in schedule, use timeZone field instead"),
        ] {
            assert_eq!(Schedule::parse(text), Err(why.to_owned()), "{text}");
        }
        assert!(Schedule::parse("@every 5m").is_err_and(|why| why.contains("@hourly")));
        assert!(Schedule::parse("").is_err());
    }
}
