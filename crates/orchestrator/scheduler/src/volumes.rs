//! A pod's claims: what must be true of them before the pod can have a node, and on which nodes its volumes can be.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;

use crate::reason::Reason;
use crate::snapshot::{NodeInfo, Snapshot, claims_of};
use crate::{matching, storage};

/// The scheduling constraints from a pod's claims.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Claims {
    /// Why the pod must wait or cannot run; a sentence.
    pub(crate) blocker: Option<String>,
    /// Volumes the pod's node must reach.
    pub(crate) volumes: Vec<String>,
    /// Nodes for which volumes were made while the pod waited. Such a volume may name no place, though its class did.
    pub(crate) made_for: Vec<String>,
    /// Unbound claims that wait for a node to be chosen: (namespace, name, the node chosen before, if any).
    pub(crate) waiting: Vec<(String, String, Option<String>)>,
}

/// The annotation by which a scheduler tells the provisioner which node a claim's volume must be reachable from.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// The provisioner of a class whose volumes are all made by hand.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Looks at every claim of the pod, once even if it is mounted twice.
pub(crate) fn claims(snapshot: &Snapshot, pod: &Pod) -> Claims {
    let mut found = Claims::default();
    for (namespace, name) in claims_of(pod).into_iter().collect::<BTreeSet<_>>() {
        let Some(claim) = snapshot.claims.get(&(namespace.clone(), name.clone())) else {
            found
                .blocker
                .get_or_insert(format!("persistentvolumeclaim \"{name}\" not found; create it, or correct the pod"));
            continue;
        };
        if claim.metadata.deletion_timestamp.is_some() {
            found.blocker.get_or_insert(format!("persistentvolumeclaim \"{name}\" is being deleted"));
        } else if is_in_the_way(claim, pod) {
            found
                .blocker
                .get_or_insert(format!("persistentvolumeclaim \"{name}\" was not made for this pod; delete it"));
        } else if is_lost(claim) {
            found.blocker.get_or_insert(format!("persistentvolumeclaim \"{name}\" lost its volume"));
        } else if let Some(volume) = bound_volume(claim) {
            found.volumes.push(volume.to_owned());
            if snapshot
                .volumes
                .get(volume)
                .is_some_and(|volume| volume.creation_timestamp() >= pod.creation_timestamp())
            {
                found.made_for.extend(claim.annotations().get(SELECTED_NODE).cloned());
            }
            // The volume watch may lag, so the volume's node affinity may not be known yet.
            if !snapshot.volumes.contains_key(volume) {
                found
                    .blocker
                    .get_or_insert(format!("persistentvolume \"{volume}\" of claim \"{name}\" is not seen yet"));
            }
        } else if waits_for_consumer(snapshot, claim) {
            let annotations = claim.metadata.annotations.as_ref();
            let chosen = annotations.and_then(|annotations| annotations.get(SELECTED_NODE)).cloned();
            found.waiting.push((namespace, name, chosen));
        } else {
            let why = format!(
                "pod has unbound immediate PersistentVolumeClaims: \"{name}\"; its events say why (kubectl describe pvc {name})"
            );
            found.blocker.get_or_insert(why);
        }
    }
    found
}

/// Whether the claim has the name of one of the pod's ephemeral volumes but does not belong to the pod.
fn is_in_the_way(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .any(|volume| volume.ephemeral.is_some() && claim.name_any() == format!("{}-{}", pod.name_any(), volume.name))
        && !claim.owner_references().iter().any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
}

fn is_lost(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost")
}

fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    let bound = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).filter(|name| bound && !name.is_empty())
}

fn waits_for_consumer(snapshot: &Snapshot, claim: &PersistentVolumeClaim) -> bool {
    let class = class_of(snapshot, claim);
    class.and_then(|class| class.volume_binding_mode.as_deref()) == Some("WaitForFirstConsumer")
}

/// The class that a claim names.
pub(crate) fn class_of<'a>(snapshot: &'a Snapshot, claim: &PersistentVolumeClaim) -> Option<&'a StorageClass> {
    snapshot.classes.get(cairn_events::claim_class(claim)?).map(AsRef::as_ref)
}

/// Why the pod's claims keep it from this node.
pub(crate) fn rejects(snapshot: &Snapshot, pod: &Pod, claims: &Claims, facts: &NodeInfo) -> Option<Reason> {
    let node = facts.node.as_ref();
    let mut volumes = claims.volumes.iter().filter_map(|name| snapshot.volumes.get(name));
    if !volumes.all(|volume| matching::reaches(volume, node)) {
        return Some(Reason::VolumeElsewhere);
    }
    unserved(snapshot, claims, node)
        .or_else(|| storage::are_too_many(snapshot, pod, facts).then_some(Reason::ManyVolumes))
}

/// Why a waiting claim would get no volume on this node: neither one that exists, nor one that is made.
fn unserved(snapshot: &Snapshot, claims: &Claims, node: &Node) -> Option<Reason> {
    let mut taken: Vec<&str> = Vec::new();
    claims.waiting.iter().find_map(|(namespace, name, chosen)| {
        let Some(claim) = snapshot.claims.get(&(namespace.clone(), name.clone())) else {
            return Some(Reason::NoVolume);
        };
        if let Some(volume) = matching::best(snapshot, claim, node, &taken) {
            taken.push(volume);
            return None;
        }
        let Some(class) = class_of(snapshot, claim).filter(|class| may_be_made(class, node)) else {
            return Some(Reason::NoVolume);
        };
        // The volume being provisioned there may itself have used up the capacity.
        (*chosen != node.metadata.name && !storage::has_capacity(snapshot, class, claim, node))
            .then_some(Reason::NoStorage)
    })
}

/// Whether the class lets a volume be made for a pod on this node. Its terms are alternatives; no terms allow every node.
fn may_be_made(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    class.provisioner != NO_PROVISIONER && (terms.is_empty() || terms.iter().any(|term| allows(term, node)))
}

/// Requirements of a term hold together; a term without any allows nothing.
fn allows(term: &TopologySelectorTerm, node: &Node) -> bool {
    let requirements = term.match_label_expressions.as_deref().unwrap_or_default();
    let labels = node.labels();
    !requirements.is_empty()
        && requirements.iter().all(|one| labels.get(&one.key).is_some_and(|value| one.values.contains(value)))
}

/// A claim with ReadWriteOncePod that another pod uses.
pub(crate) fn taken_by_another_pod(snapshot: &Snapshot, pod: &Pod) -> Option<String> {
    let in_use = |claim: &(String, String)| {
        let mut others = snapshot.nodes.values().flat_map(|facts| &facts.pods);
        others.any(|other| claims_of(other).contains(claim))
    };
    claims_of(pod).into_iter().find_map(|claim| {
        let modes = snapshot.claims.get(&claim)?.spec.as_ref()?.access_modes.as_ref()?;
        let exclusive = modes.iter().any(|mode| mode == "ReadWriteOncePod");
        (exclusive && in_use(&claim)).then_some(claim.1)
    })
}
