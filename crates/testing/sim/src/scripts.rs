//! Scripted runs for two rules of the OSD core that drawn plans cannot test.
//!
//! - The OSDs refuse a write with a stale snapshot context. Only a faulty client sends one.
//! - A member's log report says whether blocks are missing. No receiver depends on that.

use cairn_types::peer::{PeerMessage, PgMessage};

use crate::bus::{Bus, Nanos, SECOND};
use crate::faults::Fault;
use crate::plan::ALONE;
use crate::{Options, Report, run_plan};

pub(crate) const STALE_REFUSED: &str = "a write with a stale snapshot context is refused";
const REPORTS_BLOCKS: &str = "a member reports missing blocks";
const REPORTS_BACKFILL: &str = "a member reports an unfinished fill";
/// Events that these scripts must reach. Drawn runs need not.
pub(crate) const COUNTED: [&str; 3] = [STALE_REFUSED, REPORTS_BLOCKS, REPORTS_BACKFILL];

/// The first volume's client takes snapshots for a while, and then writes with a stale context. Nothing else fails.
pub(crate) fn stale_context(seed: u64, options: Options) -> Report {
    // Groups of snapshots are deleted by another node, which would race with the stale writes.
    let options = Options { writes_until: Some(Nanos::MAX), groups: false, ..options };
    run_plan(seed, options, Some(vec![(12 * SECOND, Fault::StaleContext { client: ALONE.0 })]))
}

/// Counts a log report that names missing blocks, and clears its flag if `hide` is set.
pub(crate) fn handle_log_report(bus: &mut Bus, message: &mut PeerMessage, hide: bool) {
    if let PeerMessage::Pg { body: PgMessage::LogReport(report), .. } = message
        && report.missing
    {
        bus.stats.sometimes(if report.usable { REPORTS_BLOCKS } else { REPORTS_BACKFILL });
        report.missing = !hide;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bus::MS;
    use crate::faults::{Pick, Trigger};
    use crate::plan::Plan;
    use crate::world::World;

    #[test]
    fn writes_with_a_stale_context_are_refused_and_snapshots_stay_intact() {
        let report = stale_context(1, Options::default());
        assert_eq!(report.failure, None);
        assert!(report.stats.sometimes.contains_key(STALE_REFUSED));
    }

    /// Runs a plan with true and with falsified reports. The two runs must be equal to the last event.
    fn assert_flag_has_no_effect(plan: &Plan, reported: &str) {
        let [honest, hiding] = [false, true].map(|hides_missing| {
            let options = Options { safety: 12 * SECOND, writes_until: Some(Nanos::MAX), ..Options::default() };
            let mut world = World::new(1, options);
            world.osds.iter_mut().for_each(|osd| osd.hides_missing = hides_missing);
            world.run(1, Some(plan.clone()))
        });
        assert_eq!(honest.failure, None);
        assert!(honest.stats.sometimes.contains_key(reported), "never `{reported}`");
        assert_eq!(honest, hiding, "a receiver now reads `LogReport::missing`: add an injected bug for it");
    }

    fn kill(osd: Pick, back: Nanos) -> Fault {
        Fault::Kill { osd, power: false, back, exited: Some(5 * MS) }
    }

    #[test]
    fn an_interrupted_recovery_does_not_depend_on_the_missing_flag() {
        // The primary dies just after the message that starts the recovery, before it has sent a block.
        let restart = Fault::When { moment: Trigger::Returns, volume: 1, then: Box::new(kill(Pick::Source, 300 * MS)) };
        let plan = vec![(2 * SECOND, restart), (2 * SECOND, kill(Pick::HotReplica(1), 4 * SECOND))];
        assert_flag_has_no_effect(&plan, REPORTS_BLOCKS);
    }

    #[test]
    fn an_interrupted_backfill_does_not_depend_on_the_missing_flag() {
        let restart = Fault::When { moment: Trigger::Copied, volume: 1, then: Box::new(kill(Pick::Joiner, 300 * MS)) };
        let plan = vec![(2 * SECOND, restart), (4 * SECOND, Fault::Lose { osd: Pick::HotReplica(1) })];
        assert_flag_has_no_effect(&plan, REPORTS_BACKFILL);
    }
}
