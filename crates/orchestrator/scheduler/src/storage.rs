//! CSI limits on scheduling: volumes per node, and capacity for new volumes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;

use crate::matching::requested;
use crate::quantity::milli;
use crate::selector::selects;
use crate::snapshot::{NodeInfo, Snapshot, claims_of};
use crate::volumes::class_of;

/// Whether the pod would bring more volumes of a driver to the node than its CSINode allows. A shared one counts once.
pub(crate) fn are_too_many(snapshot: &Snapshot, pod: &Pod, facts: &NodeInfo) -> bool {
    let own: BTreeSet<_> = claims_of(pod).into_iter().collect();
    let Some(node) = snapshot.csi_nodes.get(&facts.node.name_any()).filter(|_| !own.is_empty()) else { return false };
    let there = claims_on(facts);
    node.spec.drivers.iter().any(|driver| {
        let most = driver.allocatable.as_ref().and_then(|limit| usize::try_from(limit.count?).ok());
        let its = |claim: &&(String, String)| driver_of(snapshot, claim) == Some(&driver.name);
        let new = own.difference(&there).filter(its).count();
        most.is_some_and(|most| new > 0 && new + there.iter().filter(its).count() > most)
    })
}

/// Whether the storage reachable from the node has capacity for the claim. True if the driver publishes no capacities.
pub(crate) fn has_capacity(
    snapshot: &Snapshot,
    class: &StorageClass,
    claim: &PersistentVolumeClaim,
    node: &Node,
) -> bool {
    if snapshot.drivers.get(&class.provisioner).is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
        return true;
    }
    snapshot.capacities.iter().any(|offer| {
        let largest = offer.maximum_volume_size.as_ref().or(offer.capacity.as_ref());
        Some(&offer.storage_class_name) == class.metadata.name.as_ref()
            && offer.node_topology.as_ref().is_some_and(|place| selects(place, node.labels()))
            && largest.is_some_and(|size| milli(&size.0) >= requested(claim))
    })
}

/// How many of the pod's ReadWriteOnce claims other pods use on this node. On any other node it would wait for them to exit,
/// while in a rolling update they wait for it to start.
pub(crate) fn held(snapshot: &Snapshot, pod: &Pod, facts: &NodeInfo) -> usize {
    let modes = |claim: &(String, String)| snapshot.claims.get(claim)?.spec.as_ref()?.access_modes.as_deref();
    let has = |modes: &[String], mode: &str| modes.iter().any(|one| one == mode);
    let single = claims_of(pod)
        .into_iter()
        .filter(|claim| modes(claim).is_some_and(|modes| has(modes, "ReadWriteOnce") && !has(modes, "ReadWriteMany")));
    single.filter(|claim| claims_on(facts).contains(claim)).count()
}

fn claims_on(facts: &NodeInfo) -> BTreeSet<(String, String)> {
    facts.pods.iter().flat_map(|pod| claims_of(pod)).collect()
}

/// The driver of the volume that a claim has, or will get.
fn driver_of<'a>(snapshot: &'a Snapshot, claim: &(String, String)) -> Option<&'a String> {
    let claim = snapshot.claims.get(claim)?;
    match claim.spec.as_ref()?.volume_name.as_ref().and_then(|name| snapshot.volumes.get(name)) {
        Some(volume) => Some(&volume.spec.as_ref()?.csi.as_ref()?.driver),
        None => Some(&class_of(snapshot, claim)?.provisioner),
    }
}
