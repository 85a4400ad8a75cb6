//! Maps a changed object to the keys that must be reconciled.

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, StorageClass, VolumeAttachment};
use kube::ResourceExt;

use crate::base::cache::{Cache, claims_of, node_of};
use crate::base::children::owner_key;
use crate::base::key::{Key, Routed};
use crate::base::snapshot_kinds::{VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::network::endpoints;
use crate::storage::claim::source::{Origin, origin, waiting_for};
use crate::workloads::budget;

fn claim_key(claim: &PersistentVolumeClaim) -> Key {
    Key::Claim(claim.namespace().unwrap_or_default(), claim.name_any())
}

fn pod_key(pod: &Pod) -> Key {
    Key::Pod(pod.namespace().unwrap_or_default(), pod.name_any())
}

/// The StatefulSet that a pod's name is made from, whether there is one or not.
fn stateful_set_key(pod: &Pod) -> Option<Key> {
    let name = pod.name_any();
    let (set, _) = crate::workloads::stateful::split(&name)?;
    Some(Key::StatefulSet(pod.namespace().unwrap_or_default(), set.to_owned()))
}

fn all_claims(cache: &Cache) -> Vec<Key> {
    cache.claims.state().iter().map(|claim| claim_key(claim)).collect()
}

fn all_volumes(cache: &Cache) -> Vec<Key> {
    cache.volumes.state().iter().map(|volume| Key::Volume(volume.name_any())).collect()
}

/// Includes deleted nodes that still have attachments.
fn all_nodes(cache: &Cache) -> Vec<Key> {
    let holders = cache.attachments.state().into_iter().map(|attachment| attachment.spec.node_name.clone());
    cache.nodes.state().iter().map(|node| node.name_any()).chain(holders).map(Key::Node).collect()
}

fn all_attachments(cache: &Cache) -> Vec<Key> {
    cache.attachments.state().iter().map(|attachment| Key::Attachment(attachment.name_any())).collect()
}

fn all_jobs(cache: &Cache) -> Vec<Key> {
    cache.jobs.state().iter().map(|job| Key::Job(job.namespace().unwrap_or_default(), job.name_any())).collect()
}

fn all_cron_jobs(cache: &Cache) -> Vec<Key> {
    let key = |one: &CronJob| Key::CronJob(one.namespace().unwrap_or_default(), one.name_any());
    cache.cron_jobs.state().iter().map(|one| key(one)).collect()
}

fn all_daemon_sets(cache: &Cache) -> Vec<Key> {
    let key = |set: &DaemonSet| Key::DaemonSet(set.namespace().unwrap_or_default(), set.name_any());
    cache.daemon_sets.state().iter().map(|set| key(set)).collect()
}

fn all_stateful_sets(cache: &Cache) -> Vec<Key> {
    let key = |set: &StatefulSet| Key::StatefulSet(set.namespace().unwrap_or_default(), set.name_any());
    cache.stateful_sets.state().iter().map(|set| key(set)).collect()
}

/// Claims that have no volume yet, even if they name one.
fn open_claims(cache: &Cache) -> Vec<Key> {
    let open = |claim: &PersistentVolumeClaim| {
        claim.status.as_ref().is_none_or(|status| status.phase.as_deref() != Some("Bound"))
    };
    cache.claims.state().iter().filter(|claim| open(claim)).map(|claim| claim_key(claim)).collect()
}

impl Routed for PersistentVolumeClaim {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let mut keys = vec![claim_key(self)];
        keys.extend(touched_by(self, cache));
        keys.extend(self.spec.as_ref().and_then(|spec| spec.volume_name.clone()).map(Key::Volume));
        let namespace = self.namespace().unwrap_or_default();
        let uid = self.metadata.uid.as_ref();
        let theirs = cache.volumes.state().into_iter().filter(|volume| {
            let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            reference.is_some_and(|reference| uid.is_some() && reference.uid.as_ref() == uid)
        });
        keys.extend(theirs.map(|volume| Key::Volume(volume.name_any())));
        for pod in cache.users(&namespace, &self.name_any()) {
            keys.extend(node_of(&pod).map(|node| Key::Node(node.to_owned())));
            keys.extend(stateful_set_key(&pod));
            keys.push(pod_key(&pod));
        }
        keys.extend((self.metadata.deletion_timestamp.is_some()).then_some(Key::Namespace(namespace)));
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_claims(cache), all_volumes(cache), all_nodes(cache)].concat()
    }
}

impl Routed for PersistentVolume {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let mut keys = vec![Key::Volume(self.name_any())];
        match self.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
            Some(reference) => {
                let (namespace, name) = (reference.namespace.clone(), reference.name.clone());
                keys.push(Key::Claim(namespace.unwrap_or_default(), name.unwrap_or_default()));
            }
            None => keys.extend(open_claims(cache)),
        }
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        PersistentVolumeClaim::all(cache)
    }
}

impl Routed for StorageClass {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        open_claims(cache)
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_claims(cache)
    }
}

impl Routed for VolumeAttachment {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let mut keys = vec![Key::Attachment(self.name_any()), Key::Node(self.spec.node_name.clone())];
        if let Some(name) = self.spec.source.persistent_volume_name.clone() {
            let volume = cache.volume(&name);
            let claim = volume.as_ref().and_then(|volume| volume.spec.as_ref()?.claim_ref.as_ref());
            // Pods elsewhere may be waiting for it.
            for pod in claim.map_or_else(Vec::new, |claim| {
                cache.users(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default())
            }) {
                keys.extend(node_of(&pod).map(|node| Key::Node(node.to_owned())));
            }
            keys.push(Key::Volume(name));
        }
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_attachments(cache), all_nodes(cache), all_volumes(cache)].concat()
    }
}

impl Routed for Pod {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let namespace = self.namespace().unwrap_or_default();
        let mut keys = vec![pod_key(self)];
        keys.extend(crate::workloads::deployments::sets_of(self, cache));
        keys.extend(endpoints::services_of(cache, self));
        keys.extend(budget::within(cache, &namespace));
        keys.extend(owner_key(&self.metadata));
        keys.extend(stateful_set_key(self));
        if crate::base::owned::controller(&self.metadata).is_none() {
            keys.extend(all_daemon_sets(cache));
        }
        keys.extend(node_of(self).map(|node| Key::Node(node.to_owned())));
        for claim in claims_of(self) {
            // Another node may be waiting for this pod to release a volume.
            if let Some(volume) = cache.volume_of(&namespace, &claim) {
                let holders = cache.attachments.state().into_iter().filter(|attachment| {
                    attachment.spec.source.persistent_volume_name.as_ref() == volume.metadata.name.as_ref()
                });
                keys.extend(holders.map(|attachment| Key::Node(attachment.spec.node_name.clone())));
            }
            keys.push(Key::Claim(namespace.clone(), claim));
        }
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        let pods = cache.pods.state().iter().map(|pod| pod_key(pod)).collect();
        let selecting =
            [crate::workloads::deployments::all_sets(cache), endpoints::all_services(cache), all_jobs(cache)].concat();
        let sets = [all_daemon_sets(cache), all_stateful_sets(cache), budget::all_budgets(cache)].concat();
        [all_claims(cache), all_nodes(cache), pods, selecting, sets].concat()
    }
}

impl Routed for Node {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let name = self.name_any();
        let mut keys = vec![Key::Node(name.clone()), Key::Balancers];
        keys.extend(all_daemon_sets(cache));
        if cache.node(&name).is_none_or(|node| crate::cluster::evict::evicts_pods(&node)) {
            let here = cache.pods.state().into_iter().filter(|pod| node_of(pod) == Some(name.as_str()));
            keys.extend(here.map(|pod| pod_key(&pod)));
        }
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        Pod::all(cache)
    }
}

impl Routed for Namespace {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        vec![Key::Namespace(self.name_any())]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        cache.namespaces.state().iter().map(|namespace| Key::Namespace(namespace.name_any())).collect()
    }
}

impl Routed for CSIDriver {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        all_nodes(cache)
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_nodes(cache)
    }
}

impl Routed for CSINode {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let name = self.name_any();
        let here = cache.attachments.state().into_iter().filter(|attachment| attachment.spec.node_name == name);
        let mut keys: Vec<Key> = here.map(|attachment| Key::Attachment(attachment.name_any())).collect();
        keys.push(Key::Node(name));
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_attachments(cache), all_nodes(cache)].concat()
    }
}

impl Routed for Lease {
    /// Lease expiry is detected by a timer, not by watch events.
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        vec![Key::Node(self.name_any())]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_nodes(cache)
    }
}

impl Routed for Job {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        let own = Key::Job(self.namespace().unwrap_or_default(), self.name_any());
        [Some(own), owner_key(&self.metadata)].into_iter().flatten().collect()
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_jobs(cache), all_cron_jobs(cache)].concat()
    }
}

impl Routed for CronJob {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        vec![Key::CronJob(self.namespace().unwrap_or_default(), self.name_any())]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_cron_jobs(cache)
    }
}

impl Routed for DaemonSet {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        vec![Key::DaemonSet(self.namespace().unwrap_or_default(), self.name_any())]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_daemon_sets(cache)
    }
}

impl Routed for StatefulSet {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let namespace = self.namespace().unwrap_or_default();
        let mut keys = budget::within(cache, &namespace);
        keys.push(Key::StatefulSet(namespace, self.name_any()));
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_stateful_sets(cache)
    }
}

fn snapshot_key(snapshot: &VolumeSnapshot) -> Key {
    Key::Snapshot(snapshot.namespace().unwrap_or_default(), snapshot.name_any())
}

fn all_snapshots(cache: &Cache) -> Vec<Key> {
    cache.snapshots.state().iter().map(|snapshot| snapshot_key(snapshot)).collect()
}

fn all_contents(cache: &Cache) -> Vec<Key> {
    cache.contents.state().iter().map(|content| Key::Content(content.name_any())).collect()
}

/// The keys affected by a claim: snapshots waiting for its volume, its data source, and claims cloned from it.
fn touched_by(claim: &PersistentVolumeClaim, cache: &Cache) -> Vec<Key> {
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let of_it = |snapshot: &VolumeSnapshot| {
        snapshot.metadata.namespace == claim.metadata.namespace
            && snapshot.spec.source.persistent_volume_claim_name.as_ref() == Some(&name)
            && !snapshot.is_taken()
    };
    let snapshots = cache.snapshots.state();
    let mut keys: Vec<Key> =
        snapshots.iter().filter(|snapshot| of_it(snapshot)).map(|snapshot| snapshot_key(snapshot)).collect();
    keys.extend(match origin(claim) {
        Ok(Some(Origin::Claim(source))) => Some(Key::Claim(namespace.clone(), source)),
        Ok(Some(Origin::Snapshot(source))) => Some(Key::Snapshot(namespace.clone(), source)),
        _ => None,
    });
    keys.extend(waiting_for(cache, &namespace, &Origin::Claim(name)));
    keys
}

impl Routed for VolumeSnapshot {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let namespace = self.namespace().unwrap_or_default();
        let mut keys = vec![snapshot_key(self), Key::Content(self.content_name())];
        // The claim's deletion may be waiting for this snapshot to be taken.
        let source = self.spec.source.persistent_volume_claim_name.clone();
        keys.extend(source.map(|claim| Key::Claim(namespace.clone(), claim)));
        keys.extend(waiting_for(cache, &namespace, &Origin::Snapshot(self.name_any())));
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_snapshots(cache), all_contents(cache), PersistentVolumeClaim::all(cache)].concat()
    }
}

impl Routed for VolumeSnapshotContent {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        let reference = self.spec.volume_snapshot_ref.clone();
        let snapshot = Key::Snapshot(reference.namespace.unwrap_or_default(), reference.name.unwrap_or_default());
        vec![Key::Content(self.name_any()), snapshot]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_snapshots(cache), all_contents(cache)].concat()
    }
}

impl Routed for VolumeSnapshotClass {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let open = cache.snapshots.state();
        open.iter().filter(|snapshot| !snapshot.is_ready()).map(|snapshot| snapshot_key(snapshot)).collect()
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_snapshots(cache)
    }
}
