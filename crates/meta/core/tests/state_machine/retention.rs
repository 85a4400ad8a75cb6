//! The trash is emptied by measured running time, whatever wall clocks say.

use std::time::Duration;

use cairn_meta_core::query;
use cairn_meta_core::retention::{RetentionTimer, estimate_expiry};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    AdvanceUptime, CreateVolumeRequest, DeleteVolumeRequest, ListVolumesRequest, UndeleteVolumeRequest, Volume,
};

use crate::cluster::Cluster;
use crate::extensions::volume;
use crate::versions::{finalize, populated};

const YEAR_S: u64 = 365 * 86_400;

fn delete(cluster: &mut Cluster, name: &str, retention_s: u64) {
    let request =
        CreateVolumeRequest { name: name.into(), size: 4096, retention_s: Some(retention_s), ..Default::default() };
    cluster.run(Payload::CreateVolume(request)).unwrap();
    cluster.run(Payload::DeleteVolume(DeleteVolumeRequest { volume: volume(name), ..Default::default() })).unwrap();
}

fn trash(cluster: &Cluster) -> Vec<Volume> {
    let request = ListVolumesRequest { trash: true, ..Default::default() };
    query::volumes(&cluster.machine, &cluster.state, &request).unwrap().volumes
}

fn names(cluster: &Cluster) -> Vec<String> {
    trash(cluster).into_iter().map(|volume| volume.name).collect()
}

/// One leader, which polls every two seconds.
#[derive(Default)]
struct Leader {
    timer: RetentionTimer,
    now_s: u64,
    proposals: usize,
}

impl Leader {
    fn run(&mut self, cluster: &mut Cluster, seconds: u64) {
        for _ in 0..seconds / 2 {
            let now = Duration::from_secs(self.now_s);
            if let Some(payload) = self.timer.poll(&cluster.machine, &cluster.state, now).unwrap() {
                cluster.run(payload).unwrap();
                self.proposals += 1;
            }
            self.now_s += 2;
            cluster.now_s += 2;
        }
    }
}

fn finalized() -> Cluster {
    let mut cluster = populated();
    finalize(&mut cluster);
    cluster
}

#[test]
fn a_clock_that_jumps_ahead_deletes_nothing_at_any_version() {
    for mut cluster in [populated(), finalized()] {
        delete(&mut cluster, "precious", 600);
        cluster.now_s += YEAR_S;
        delete(&mut cluster, "brief", 10);
        let mut leader = Leader::default();
        leader.run(&mut cluster, 598);
        assert_eq!(names(&cluster), ["precious"]);
        // Nor does a clock that is set back keep it for ever.
        cluster.now_s = 1;
        leader.run(&mut cluster, 6);
        assert!(names(&cluster).is_empty());
    }
}

#[test]
fn time_adds_up_over_leaders_and_costs_one_command_a_minute() {
    let mut cluster = finalized();
    let mut leader = Leader::default();
    leader.run(&mut cluster, 200);
    assert_eq!(leader.proposals, 0, "an empty trash costs nothing");
    delete(&mut cluster, "a", 600);
    for _ in 0..4 {
        assert_eq!(names(&cluster), ["a"]);
        let mut leader = Leader::default();
        leader.run(&mut cluster, 190);
        assert!(leader.proposals <= 4, "{}", leader.proposals);
    }
    assert!(names(&cluster).is_empty());
}

#[test]
fn time_before_a_deletion_does_not_count_for_it() {
    let mut cluster = finalized();
    let mut leader = Leader::default();
    delete(&mut cluster, "long", 3600);
    leader.run(&mut cluster, 50);
    delete(&mut cluster, "short", 20);
    leader.run(&mut cluster, 16);
    let request = UndeleteVolumeRequest { volume: volume("short"), ..Default::default() };
    cluster.run(Payload::UndeleteVolume(request)).unwrap();
    delete(&mut cluster, "short", 20);
    leader.run(&mut cluster, 20);
    assert_eq!(names(&cluster), ["long", "short"]);
    leader.run(&mut cluster, 4);
    assert_eq!(names(&cluster), ["long"]);
}

#[test]
fn a_repeated_advance_counts_once() {
    let mut cluster = finalized();
    delete(&mut cluster, "a", 100);
    for (from_s, elapsed_s) in [(0, 0), (0, 60), (0, 60), (0, 60)] {
        cluster.run(Payload::AdvanceUptime(AdvanceUptime { from_s, elapsed_s })).unwrap();
    }
    assert_eq!(names(&cluster), ["a"]);
}

#[test]
fn what_was_deleted_before_the_upgrade_is_counted_from_the_finalize() {
    let mut cluster = populated();
    cluster.now_s += YEAR_S;
    delete(&mut cluster, "old", 3600);
    finalize(&mut cluster);
    let mut leader = Leader::default();
    leader.run(&mut cluster, 602);
    let mut listed = trash(&cluster).remove(0);
    estimate_expiry(&cluster.machine, &mut listed, 5000);
    assert_eq!(listed.trashed.unwrap().expires_at_s, 5000 + 3001, "on the clock of the member that answers");
    leader.run(&mut cluster, 3004);
    assert!(names(&cluster).is_empty());
}
