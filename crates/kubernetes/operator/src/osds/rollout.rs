//! Decides which outdated OSD pods restart next, where several DaemonSets would otherwise roll at once. No I/O.
//!
//! Only pods of one node restart together, and so never those of two failure domains.

use cairn_availability::{below_min_size, is_up};
use cairn_types::map::{ClusterMap, Osd};

use super::view::{OsdPod, View, is_clean, osds_where};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Idle,
    Wait(String),
    /// Delete the pods with these names.
    Restart(Vec<String>),
}

pub(super) fn plan(view: &View, map: &ClusterMap) -> Step {
    // A pod on a node that is down cannot be replaced. `ok-to-stop` accounts for its OSDs.
    let pods = view.osd_pods.iter().filter(|pod| view.is_ready(&pod.node));
    let outdated: Vec<&OsdPod> = pods.clone().filter(|pod| pod.outdated && !pod.terminating).collect();
    let Some(first) = outdated.first() else {
        return Step::Idle;
    };
    let restart = |pods: &[&OsdPod]| Step::Restart(pods.iter().map(|pod| pod.name.clone()).collect());
    let serves = |pod: &OsdPod| map.osds.values().any(|osd| pod.runs(osd) && is_up(map, osd.id));

    // These cost nothing, and the new template may be their repair.
    let broken: Vec<&OsdPod> = outdated.iter().copied().filter(|pod| !pod.ready && !serves(pod)).collect();
    if !broken.is_empty() {
        return restart(&broken);
    }
    if let Some(pod) = pods.clone().find(|pod| pod.terminating || (!pod.outdated && !pod.ready)) {
        return Step::Wait(format!("waiting for the OSDs on node {} to start and catch up", pod.node));
    }
    if view.pods_missing {
        return Step::Wait("waiting for the DaemonSets to create their pods".to_owned());
    }

    let drained = osds_where(map, |osd| view.is_drained(&osd.location.host));
    let may_stop = |pods: &&[&OsdPod]| {
        // A ready pod that the map does not show may run any OSD of its node.
        let stops = |osd: &Osd| pods.iter().any(|pod| pod.node == osd.location.host && (pod.runs(osd) || !serves(pod)));
        below_min_size(map, &[osds_where(map, stops), drained.clone()].concat()).iter().all(|pg| !pg.affected)
    };
    let whole_nodes = outdated.chunk_by(|a, b| a.node == b.node);
    if let Some(pods) = whole_nodes.chain(outdated.chunks(1)).find(may_stop) {
        return restart(pods);
    }
    // With every copy in place waiting does not help: a pool has no copy to spare, or one pod has several. I/O pauses.
    if map.pgs.values().all(|pg| is_clean(map, pg) && !pg.isr.iter().any(|osd| drained.contains(osd))) {
        return restart(&[first]);
    }
    Step::Wait(
        "no outdated OSD pod is ok to stop; uncordon drained nodes, or wait for recovery (`cairn health`)".to_owned(),
    )
}
