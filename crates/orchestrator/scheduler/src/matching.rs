//! Which existing volume a waiting claim would be bound to on a node.
//!
//! The controllers bind it, once the node is chosen, by the same rules. This only keeps a pod from a node where they
//! would find none.

use cairn_events::{claim_class, volume_class};
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;

use crate::affinity;
use crate::quantity::milli;
use crate::selector::selects;
use crate::snapshot::Snapshot;

/// The name of the volume: one reserved for the claim, or else the smallest free one that is not taken.
pub(crate) fn best<'a>(
    snapshot: &'a Snapshot,
    claim: &PersistentVolumeClaim,
    node: &Node,
    taken: &[&str],
) -> Option<&'a str> {
    let fitting =
        snapshot.volumes.iter().filter(|(name, volume)| !taken.contains(&name.as_str()) && fits(claim, volume, node));
    let best = fitting.min_by_key(|(_, volume)| {
        let free = volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none());
        (free, capacity(volume))
    });
    best.map(|(name, _)| name.as_str())
}

/// Whether a volume can be used on this node.
pub(crate) fn reaches(volume: &PersistentVolume, node: &Node) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|selector| affinity::matches_any(selector, node))
}

fn fits(claim: &PersistentVolumeClaim, volume: &PersistentVolume, node: &Node) -> bool {
    let (Some(wants), Some(has)) = (&claim.spec, &volume.spec) else { return false };
    let offers = has.access_modes.as_deref().unwrap_or_default();
    volume.metadata.deletion_timestamp.is_none()
        && has.claim_ref.as_ref().is_none_or(|owner| is_for(owner, claim))
        && capacity(volume) >= requested(claim)
        && claim_class(claim).unwrap_or_default() == volume_class(volume)
        && is_block(wants.volume_mode.as_deref()) == is_block(has.volume_mode.as_deref())
        && wants.access_modes.iter().flatten().all(|mode| offers.contains(mode))
        && wants.selector.as_ref().is_none_or(|selector| selects(selector, volume.labels()))
        && reaches(volume, node)
}

/// An admin who reserves a volume may leave out the uid.
fn is_for(owner: &ObjectReference, claim: &PersistentVolumeClaim) -> bool {
    let uid = owner.uid.as_deref().filter(|uid| !uid.is_empty());
    owner.name == claim.metadata.name
        && owner.namespace == claim.metadata.namespace
        && uid.is_none_or(|uid| claim.metadata.uid.as_deref() == Some(uid))
}

fn is_block(mode: Option<&str>) -> bool {
    mode == Some("Block")
}

/// What the volume has, in thousandths of a byte.
fn capacity(volume: &PersistentVolume) -> i128 {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    capacity.map_or(0, |amount| milli(&amount.0))
}

/// What the claim asks for, likewise.
pub(crate) fn requested(claim: &PersistentVolumeClaim) -> i128 {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    requests.and_then(|requests| requests.get("storage")).map_or(0, |amount| milli(&amount.0))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    fn volume(name: &str, size: &str, more: &Value) -> (String, Arc<PersistentVolume>) {
        let mut manifest = json!({
            "metadata": {"name": name, "labels": {"tier": "gold"}},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "storageClassName": "slow"},
        });
        for (field, value) in more.as_object().unwrap() {
            manifest["spec"][field] = value.clone();
        }
        (name.to_owned(), Arc::new(serde_json::from_value(manifest).unwrap()))
    }

    fn claim() -> PersistentVolumeClaim {
        let manifest = json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "u"},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "5Gi"}}, "storageClassName": "slow",
                "selector": {"matchExpressions": [{"key": "tier", "operator": "In", "values": ["gold"]}]},
            },
        });
        serde_json::from_value(manifest).unwrap()
    }

    fn found(volumes: &[(String, Arc<PersistentVolume>)], taken: &[&str]) -> Option<String> {
        let snapshot = Snapshot { volumes: volumes.iter().cloned().collect(), ..Snapshot::default() };
        best(&snapshot, &claim(), &Node::default(), taken).map(str::to_owned)
    }

    #[test]
    fn the_smallest_that_fits_is_found_and_each_only_once() {
        let none = json!({});
        let volumes = [volume("a", "20Gi", &none), volume("b", "5Gi", &none), volume("c", "1Gi", &none)];
        assert_eq!(found(&volumes, &[]).as_deref(), Some("b"));
        assert_eq!(found(&volumes, &["b"]).as_deref(), Some("a"));
        assert_eq!(found(&volumes, &["a", "b"]), None);
        let reserved = volume("d", "50Gi", &json!({"claimRef": {"name": "data", "namespace": "ns"}}));
        assert_eq!(found(&[volumes[1].clone(), reserved], &[]).as_deref(), Some("d"));
    }

    #[test]
    fn the_class_annotation_takes_precedence() {
        let fast = Some([("volume.beta.kubernetes.io/storage-class".to_owned(), "fast".to_owned())].into());
        let (mut claim, (_, mut volume)) = (claim(), volume("a", "5Gi", &json!({})));
        claim.metadata.annotations.clone_from(&fast);
        assert!(!fits(&claim, &volume, &Node::default()));
        Arc::make_mut(&mut volume).metadata.annotations = fast;
        assert!(fits(&claim, &volume, &Node::default()));
        let snapshot = Snapshot { classes: [("fast".to_owned(), Arc::default())].into(), ..Snapshot::default() };
        assert!(crate::volumes::class_of(&snapshot, &claim).is_some());
    }

    #[test]
    fn each_demand_counts() {
        let elsewhere = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [
            {"key": "zone", "operator": "In", "values": ["b"]}]}]}});
        let misfits = [
            json!({"claimRef": {"name": "data", "namespace": "ns", "uid": "of one before"}}),
            json!({"storageClassName": "fast"}),
            json!({"volumeMode": "Block"}),
            json!({"accessModes": ["ReadOnlyMany"]}),
            json!({"nodeAffinity": elsewhere}),
        ];
        for misfit in &misfits {
            assert_eq!(found(&[volume("a", "5Gi", misfit)], &[]), None, "{misfit}");
        }
        let (name, mut plain) = volume("a", "5Gi", &json!({}));
        Arc::make_mut(&mut plain).metadata.labels = None;
        assert_eq!(found(&[(name, plain)], &[]), None, "the selector wants a label");
    }
}
