//! The leader's record of OSD reports, and the choice of which reports to replicate. Reports arrive constantly. The
//! replicated state changes only for a new incarnation, a newer acknowledged epoch (fences wait for it), a disk that starts
//! or stops hanging, or a significant change in used space.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::meta::ReportOsdRequest;
use tokio::time::Instant;

/// A disk operation older than this counts as slow.
const SLOW_IO_MS: u64 = 1000;
/// A change in used space of one such fraction of the capacity is replicated at once; a smaller one after [`DRIFT`].
const NOTICEABLE_PART: u64 = 256;
const DRIFT: Duration = Duration::from_secs(10);
/// An OSD reports every two seconds at least.
const LATELY: Duration = Duration::from_secs(3);
/// The clock is read twice a second. A gap this long means that the process was paused.
const PAUSE: Duration = Duration::from_secs(1);
/// For this long after a member begins to lead, an OSD that listens but has not reported yet is not silent. Twice the 30 s
/// for which Kubernetes' DNS caches an answer by default.
const DISCOVERY_GRACE: Duration = Duration::from_secs(60);

/// The map's state for the reporting OSD.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OsdMapState {
    pub(crate) up: bool,
    pub(crate) capacity: u64,
}

/// The newest report of one OSD.
struct LastReport {
    /// When the leader last heard from the OSD.
    heard: Instant,
    incarnation: u64,
    latest: ReportOsdRequest,
    /// What was last proposed, and when.
    told: Option<(ReportOsdRequest, Instant)>,
    dirty: bool,
}

/// The reports received since this member became the leader.
#[derive(Default)]
pub(crate) struct Liveness {
    since: Option<Instant>,
    /// When the clock was last read.
    awake: Option<Instant>,
    osds: BTreeMap<u32, LastReport>,
    /// When each probed OSD last accepted a connection.
    listening: BTreeMap<u32, Instant>,
}

impl Liveness {
    /// Called when this member becomes the leader: forgets all reports and restarts the timeouts.
    pub(crate) fn begin(&mut self, now: Instant) {
        *self = Self { since: Some(now), awake: self.awake, ..Self::default() };
    }

    /// Whether this process was paused since the last call.
    pub(crate) fn was_paused(&mut self, now: Instant) -> bool {
        let last = self.awake.replace(now);
        last.is_some_and(|last| now.saturating_duration_since(last) > PAUSE)
    }

    /// Records a report of a current incarnation. `true`: there is a change to replicate.
    pub(crate) fn hear(&mut self, report: ReportOsdRequest, map_state: OsdMapState, now: Instant) -> bool {
        let id = report.id;
        let known = self.osds.entry(id).or_insert_with(|| LastReport {
            heard: now,
            incarnation: report.incarnation,
            latest: report,
            told: None,
            dirty: false,
        });
        if report.incarnation < known.incarnation {
            return false;
        }
        known.heard = now;
        known.incarnation = report.incarnation;
        known.latest = report;
        known.dirty |=
            !map_state.up || known.told.as_ref().is_none_or(|told| is_change(&told.0, told.1, &report, map_state, now));
        known.dirty
    }

    /// Whether all reporting OSDs have acknowledged this epoch and that is not replicated yet, so batching can stop.
    pub(crate) fn completes(&self, epoch: u64, now: Instant) -> bool {
        let reporting = || self.osds.values().filter(|known| now.saturating_duration_since(known.heard) < LATELY);
        reporting().all(|known| known.latest.acked_epoch >= epoch)
            && reporting().any(|known| known.told.is_none_or(|(told, _)| told.acked_epoch < epoch))
    }

    /// Takes the reports that need to be replicated.
    pub(crate) fn take_changed(&mut self, now: Instant) -> Vec<ReportOsdRequest> {
        let mut news = Vec::new();
        for known in self.osds.values_mut().filter(|known| known.dirty) {
            known.dirty = false;
            known.told = Some((known.latest, now));
            news.push(known.latest);
        }
        news
    }

    /// Queues the reports again after their command failed.
    pub(crate) fn requeue(&mut self, reports: &[ReportOsdRequest]) {
        for report in reports {
            if let Some(known) = self.osds.get_mut(&report.id) {
                known.told = None;
                known.dirty = true;
            }
        }
    }

    /// Those of `osds` that may still be looking for this leader.
    pub(crate) fn unreported(&self, osds: impl Iterator<Item = u32>, now: Instant) -> Vec<u32> {
        match self.since {
            Some(since) if now < since + DISCOVERY_GRACE => osds.filter(|id| !self.osds.contains_key(id)).collect(),
            _ => Vec::new(),
        }
    }

    /// An OSD of [`Self::unreported`] has accepted a connection.
    pub(crate) fn note_listening(&mut self, id: u32, now: Instant) {
        self.listening.insert(id, now);
    }

    /// Whether an OSD that should be reporting has not for this long.
    pub(crate) fn is_silent(&self, id: u32, incarnation: u64, limit: Duration, now: Instant) -> bool {
        let Some(since) = self.since else { return false };
        let reported = self.osds.get(&id).filter(|known| known.incarnation >= incarnation).map(|known| known.heard);
        let heard = reported.or_else(|| self.listening.get(&id).copied()).unwrap_or(since);
        now.saturating_duration_since(heard.max(since)) >= limit
    }
}

fn is_change(
    told: &ReportOsdRequest,
    told_at: Instant,
    report: &ReportOsdRequest,
    map_state: OsdMapState,
    now: Instant,
) -> bool {
    let moved = told.used.abs_diff(report.used);
    told.incarnation != report.incarnation
        || report.acked_epoch > told.acked_epoch
        || (told.oldest_io_ms >= SLOW_IO_MS) != (report.oldest_io_ms >= SLOW_IO_MS)
        || moved > map_state.capacity / NOTICEABLE_PART
        || (moved > 0 && now.saturating_duration_since(told_at) >= DRIFT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: OsdMapState = OsdMapState { up: true, capacity: 1 << 30 };

    fn report(acked_epoch: u64) -> ReportOsdRequest {
        ReportOsdRequest { id: 4, incarnation: 2, acked_epoch, used: 100, oldest_io_ms: 3 }
    }

    #[test]
    fn the_last_acknowledgement_completes_a_fence_once() {
        let (mut liveness, now) = (Liveness::default(), Instant::now());
        liveness.hear(ReportOsdRequest { id: 5, ..report(6) }, UP, now);
        liveness.hear(report(7), UP, now + LATELY / 2);
        assert!(!liveness.completes(7, now + LATELY / 2));
        assert!(liveness.completes(7, now + LATELY), "a silent one is not waited for");
        liveness.hear(ReportOsdRequest { id: 5, ..report(7) }, UP, now + LATELY);
        assert!(liveness.completes(7, now + LATELY));
        liveness.take_changed(now + LATELY);
        assert!(!liveness.completes(7, now + LATELY));
    }

    #[test]
    fn a_pause_is_noticed_once() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        let mut paused = |ms| liveness.was_paused(start + Duration::from_millis(ms));
        assert_eq!([0, 100, 1000, 2001, 2100].map(&mut paused), [false, false, false, true, false]);
        liveness.begin(start);
        assert!(liveness.was_paused(start + Duration::from_secs(9)), "a change of leadership is no look at the clock");
    }

    #[test]
    fn only_news_is_told() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.begin(start);
        assert!(liveness.hear(report(7), UP, start), "the first sign of life");
        assert_eq!(liveness.take_changed(start), [report(7)]);
        let mut now = start;
        for _ in 0..100 {
            now += Duration::from_millis(500);
            assert!(!liveness.hear(ReportOsdRequest { oldest_io_ms: 9, ..report(7) }, UP, now));
        }
        assert!(liveness.take_changed(now).is_empty(), "an idle OSD costs no command");
        assert!(liveness.hear(report(8), UP, now), "a newer epoch");
        assert_eq!(liveness.take_changed(now).len(), 1);
        assert!(liveness.hear(ReportOsdRequest { oldest_io_ms: 5000, ..report(8) }, UP, now), "a hanging disk");
        liveness.take_changed(now);
        assert!(liveness.hear(report(8), OsdMapState { up: false, ..UP }, now), "the map thinks that it is down");
    }

    #[test]
    fn space_is_told_when_it_moved_much_or_long_ago() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.begin(start);
        liveness.hear(report(7), UP, start);
        liveness.take_changed(start);
        let used = |used| ReportOsdRequest { used, ..report(7) };
        assert!(!liveness.hear(used(4096), UP, start));
        assert!(liveness.hear(used(16 << 20), UP, start));
        liveness.take_changed(start);
        assert!(liveness.hear(used(17 << 20), UP, start + DRIFT));
    }

    #[test]
    fn listening_replaces_a_report_only_before_the_first_one_and_for_a_limited_time() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        let limit = Duration::from_secs(5);
        liveness.begin(start);
        assert_eq!(liveness.unreported([4, 5].into_iter(), start), [4, 5]);
        liveness.note_listening(4, start + limit / 2);
        assert_eq!([4, 5].map(|id| liveness.is_silent(id, 2, limit, start + limit)), [false, true]);
        assert!(liveness.is_silent(4, 2, limit, start + limit / 2 + limit), "it stopped listening");

        liveness.hear(report(7), UP, start + limit);
        assert_eq!(liveness.unreported([4, 5].into_iter(), start + limit), [5]);
        liveness.note_listening(4, start + limit * 2);
        assert!(
            liveness.is_silent(4, 2, limit, start + limit * 2),
            "it has found the leader, and must go on reporting"
        );
        assert!(liveness.unreported([4, 5].into_iter(), start + DISCOVERY_GRACE).is_empty());
    }

    #[test]
    fn silence_counts_from_the_last_report_or_the_beginning_of_leadership() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        let limit = Duration::from_secs(5);
        assert!(!liveness.is_silent(4, 2, limit, start + limit), "who does not lead knows nothing");
        liveness.begin(start);
        assert!(!liveness.is_silent(4, 2, limit, start + limit / 2));
        assert!(liveness.is_silent(4, 2, limit, start + limit), "never heard of");
        liveness.hear(report(7), UP, start + limit);
        assert!(!liveness.is_silent(4, 2, limit, start + limit));
        assert!(liveness.is_silent(4, 2, limit, start + limit * 2));
    }
}
