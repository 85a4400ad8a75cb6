//! Snapshots that wait while a filesystem is flushed.

use cairn_types::ClusterVersion;

use super::*;

fn gated() -> Scenario {
    let mut scenario = Scenario::new(config());
    scenario.core.set_gated(scenario.now, true);
    scenario.map(map(2));
    scenario
}

fn with_snapshots(epoch: u64, snapshots: &[(u64, SnapPhase)]) -> ClusterMap {
    let mut map = ClusterMap { cluster_version: ClusterVersion::NEWEST, ..map(epoch) };
    let fence = map.volumes.get_mut(&VolumeId(1)).expect("the test map has it");
    fence.snapshots.extend(snapshots.iter().map(|(id, phase)| (SnapId(*id), *phase)));
    map
}

fn drained(snapshot: u64) -> Output {
    Output::Drained { snapshot: SnapId(snapshot) }
}

#[test]
fn writes_go_into_a_snapshot_until_it_is_prepared() {
    for phase in [SnapPhase::Taking, SnapPhase::Halting] {
        let mut scenario = gated();
        scenario.map(with_snapshots(3, &[(5, phase)]));
        scenario.write(0, 1, 4096);
        let (osd, flushed) = scenario.one_sent();
        assert_eq!(flushed.snap_context, SnapId(0));
        scenario.core.handle_snapshots_prepared(scenario.now, SnapId(5));
        scenario.write(4096, 2, 4096);
        assert_eq!((scenario.sent(), scenario.core.oldest_open_snapshot()), (vec![], Some(SnapId(5))));
        scenario.reply(osd, &flushed, DONE);
        assert!(scenario.outputs().contains(&drained(5)));
        assert_eq!(
            scenario.core.oldest_open_snapshot().is_some(),
            phase == SnapPhase::Halting,
            "others may still write"
        );
        scenario.map(with_snapshots(4, &[(5, SnapPhase::Ready)]));
        assert_eq!(scenario.core.oldest_open_snapshot(), None);
    }
}

#[test]
fn a_snapshot_that_comes_during_a_flush_waits_for_its_own() {
    let mut scenario = gated();
    scenario.map(with_snapshots(3, &[(5, SnapPhase::Taking)]));
    scenario.wait(ms(1000));
    scenario.map(with_snapshots(4, &[(5, SnapPhase::Taking), (6, SnapPhase::Taking)]));
    assert_eq!(scenario.core.gated_snapshots().collect::<Vec<_>>(), [(SnapId(5), ms(4000)), (SnapId(6), ms(5000))]);
    scenario.core.handle_snapshots_prepared(scenario.now, SnapId(5));
    assert_eq!(scenario.outputs(), [drained(5)]);
    scenario.write(0, 1, 4096);
    assert_eq!(scenario.one_sent().1.snap_context, SnapId(5));
}

#[test]
fn a_snapshot_that_is_not_prepared_in_time_is_cut_anyway() {
    let before_upgrade = with_snapshot(3, 5, SnapPhase::Halting);
    let before_upgrade = ClusterMap { cluster_version: ClusterVersion::FIRST, ..before_upgrade };
    for (map, limit) in [(with_snapshots(3, &[(5, SnapPhase::Halting)]), 4000), (before_upgrade, 2000)] {
        let mut scenario = gated();
        scenario.map(map);
        assert_eq!((scenario.outputs(), scenario.core.poll_timeout()), (vec![], Some(ms(limit))));
        scenario.wait(ms(limit));
        assert_eq!((scenario.outputs(), scenario.core.poll_timeout()), (vec![drained(5)], None));
    }
}

#[test]
fn nothing_waits_for_an_abandoned_snapshot_or_a_removed_gate() {
    let mut scenario = gated();
    scenario.map(with_snapshots(3, &[(5, SnapPhase::Taking)]));
    scenario.map(with_snapshots(4, &[(5, SnapPhase::Going)]));
    assert_eq!((scenario.core.oldest_open_snapshot(), scenario.core.poll_timeout()), (None, None));
    scenario.map(with_snapshots(5, &[(6, SnapPhase::Taking)]));
    scenario.core.set_gated(scenario.now, false);
    assert_eq!(scenario.outputs(), [drained(6)]);
}
