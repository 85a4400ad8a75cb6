//! The Deployment and ReplicaSet controllers.
//!
//! - `replica_set` maintains the number of pods; `replicas` counts them and picks which to delete.
//! - `deployment` maintains one ReplicaSet per template; `rollout` sizes the sets, `progress` computes the status, and
//!   `revision` numbers them.
//!
//! Ownership follows the controlling owner reference. An object without one is adopted if it matches the selector, and an
//! owned object that no longer matches is released. `owned` has the rules for both kinds.

mod deployment;
mod progress;
mod replica_set;
mod replicas;
mod revision;
mod rollout;
mod suffix;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

use crate::base::cache::Cache;
use crate::base::key::{Key, Routed};
use crate::base::owned;

pub(crate) use deployment::reconcile as reconcile_deployment;
pub(crate) use replica_set::reconcile as reconcile_replica_set;

fn set_key(set: &ReplicaSet) -> Key {
    Key::ReplicaSet(set.namespace().unwrap_or_default(), set.name_any())
}

fn deployment_key(deployment: &Deployment) -> Key {
    Key::Deployment(deployment.namespace().unwrap_or_default(), deployment.name_any())
}

/// The keys affected by a pod: its ReplicaSet, or those that may adopt it.
pub(crate) fn sets_of(pod: &Pod, cache: &Cache) -> Vec<Key> {
    match owned::controller(&pod.metadata) {
        Some(owner) if owner.kind == "ReplicaSet" => {
            let namespace = pod.namespace().unwrap_or_default();
            let set = cache.replica_sets.get(&ObjectRef::new(&owner.name).within(&namespace));
            let mut keys = vec![Key::ReplicaSet(namespace.clone(), owner.name.clone())];
            // A Deployment may wait for its old pods to end, which no longer count for their set.
            if let Some(deployment) = set.as_ref().and_then(|set| owned::controller(&set.metadata))
                && pod.metadata.deletion_timestamp.is_some()
            {
                keys.push(Key::Deployment(namespace, deployment.name.clone()));
            }
            keys
        }
        Some(_) => Vec::new(),
        None => {
            let sets = cache.replica_sets.state().into_iter();
            let takes = |set: &ReplicaSet| {
                let selector = set.spec.as_ref().and_then(|spec| owned::selector(&spec.selector));
                may_take(&set.metadata, selector.as_ref(), &pod.metadata)
            };
            sets.filter(|set| takes(set)).map(|set| set_key(&set)).collect()
        }
    }
}

fn may_take(owner: &ObjectMeta, selector: Option<&kube::core::Selector>, object: &ObjectMeta) -> bool {
    owner.namespace == object.namespace && selector.is_some_and(|selector| owned::matches(selector, object))
}

/// Every ReplicaSet, for a gap in the watch of pods.
pub(crate) fn all_sets(cache: &Cache) -> Vec<Key> {
    cache.replica_sets.state().iter().map(|set| set_key(set)).collect()
}

fn all_deployments(cache: &Cache) -> Vec<Key> {
    cache.deployments.state().iter().map(|deployment| deployment_key(deployment)).collect()
}

impl Routed for ReplicaSet {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let mut keys = vec![set_key(self)];
        match owned::controller(&self.metadata) {
            Some(owner) if owner.kind == "Deployment" => {
                keys.push(Key::Deployment(self.namespace().unwrap_or_default(), owner.name.clone()));
            }
            Some(_) => {}
            None => {
                let takes = |deployment: &Deployment| {
                    let selector = deployment.spec.as_ref().and_then(|spec| owned::selector(&spec.selector));
                    may_take(&deployment.metadata, selector.as_ref(), &self.metadata)
                };
                let all = cache.deployments.state().into_iter();
                keys.extend(all.filter(|one| takes(one)).map(|one| deployment_key(&one)));
            }
        }
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        [all_sets(cache), all_deployments(cache)].concat()
    }
}

impl Routed for Deployment {
    fn concerns(&self, cache: &Cache) -> Vec<Key> {
        let mut keys = crate::workloads::budget::within(cache, &self.namespace().unwrap_or_default());
        keys.push(deployment_key(self));
        keys
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_deployments(cache)
    }
}
