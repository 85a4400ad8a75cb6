//! A Deployment's revisions: one ReplicaSet per template, numbered in order of use. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::suffix::letters;
use crate::base::owned;

/// The label that distinguishes the pods of different templates.
const HASH: &str = "pod-template-hash";
/// The number by which `kubectl rollout` knows a template.
pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
/// How many pods the Deployment asked for when a set got its size.
pub(super) const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
/// Annotations that a Deployment's sets do not inherit.
const OWN: [&str; 3] = ["kubectl.kubernetes.io/last-applied-configuration", REVISION, DESIRED];

/// A set's number; 0 if it has none yet.
pub(super) fn revision(set: &ReplicaSet) -> i64 {
    set.annotations().get(REVISION).and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Whether two templates make the same pods.
fn same(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let parts = |template: &PodTemplateSpec| {
        let meta = template.metadata.clone().unwrap_or_default();
        let mut labels = meta.labels.unwrap_or_default();
        labels.remove(HASH);
        (labels, meta.annotations.unwrap_or_default(), meta.finalizers.unwrap_or_default())
    };
    one.spec == other.spec && parts(one) == parts(other)
}

/// The set of the template that the Deployment has now; of several the oldest. `sets` are in the order of their age.
pub(super) fn current(deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> Option<usize> {
    let template = &deployment.spec.as_ref()?.template;
    let is_it = |set: &Arc<ReplicaSet>| {
        let theirs = set.spec.as_ref().and_then(|spec| spec.template.as_ref());
        theirs.is_some_and(|theirs| same(theirs, template))
    };
    sets.iter().position(is_it)
}

/// A set for the template that the Deployment has now, without pods yet. It is named by the template, so that it is made once.
pub(super) fn new_set(deployment: &Deployment) -> ReplicaSet {
    let spec = deployment.spec.clone().unwrap_or_default();
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
    let printed = serde_json::to_string(&spec.template).expect("a template is plain data");
    let hash = letters(&format!("{printed}{collisions}"), 10);
    let with_hash = |labels: Option<BTreeMap<String, String>>| {
        let mut labels = labels.unwrap_or_default();
        labels.insert(HASH.to_owned(), hash.clone());
        Some(labels)
    };
    let mut template = spec.template;
    let mut meta = template.metadata.unwrap_or_default();
    meta.labels = with_hash(meta.labels);
    let labels = meta.labels.clone();
    template.metadata = Some(meta);
    let mut selector = spec.selector;
    selector.match_labels = with_hash(selector.match_labels);
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", deployment.name_any())),
            namespace: deployment.namespace(),
            labels,
            owner_references: Some(vec![owned::reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: Some(ReplicaSetSpec {
            replicas: Some(0),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(template),
        }),
        status: None,
    }
}

/// The annotations that the current set lacks: the highest revision number, and those inherited from the Deployment, such as
/// the change cause.
pub(super) fn annotations(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    current: usize,
) -> BTreeMap<String, String> {
    let others = sets.iter().enumerate().filter(|(at, _)| *at != current).map(|(_, set)| revision(set));
    let next = others.max().unwrap_or(0) + 1;
    let set = &sets[current];
    let mut wanted: BTreeMap<String, String> = deployment.annotations().clone();
    wanted.retain(|key, _| !OWN.contains(&key.as_str()));
    wanted.insert(REVISION.to_owned(), revision(set).max(next).to_string());
    wanted.retain(|key, value| set.annotations().get(key) != Some(value));
    wanted
}

/// The sets that are beyond what the Deployment keeps of its history: those out of use for longest.
pub(super) fn forgotten(deployment: &Deployment, sets: &[Arc<ReplicaSet>], current: usize) -> Vec<Arc<ReplicaSet>> {
    let limit = deployment.spec.as_ref().and_then(|spec| spec.revision_history_limit).unwrap_or(10);
    let is_empty = |set: &ReplicaSet| {
        let status = set.status.clone().unwrap_or_default();
        set.spec.as_ref().and_then(|spec| spec.replicas) == Some(0)
            && status.replicas == 0
            && status.observed_generation >= set.metadata.generation
            && set.metadata.deletion_timestamp.is_none()
    };
    let old = sets.iter().enumerate().filter(|(at, _)| *at != current).map(|(_, set)| Arc::clone(set));
    let mut old: Vec<Arc<ReplicaSet>> = old.collect();
    let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
    old.sort_by_key(|set| revision(set));
    old.into_iter().take(surplus).filter(|set| is_empty(set)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    fn deployment(image: &str) -> Arc<Deployment> {
        object(json!({"metadata": {"name": "web", "namespace": "ns", "uid": "d", "annotations": {"why": "because"}},
            "spec": {"revisionHistoryLimit": 1, "selector": {"matchLabels": {"app": "web"}}, "template": {
                "metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "a", "image": image}]}}}}))
    }

    fn numbered(image: &str, revision: Value) -> Arc<ReplicaSet> {
        let mut set = new_set(&deployment(image));
        set.annotations_mut().extend(revision.as_str().map(|number| (REVISION.to_owned(), number.to_owned())));
        Arc::new(set)
    }

    #[test]
    fn a_template_finds_its_set_again() {
        let set = new_set(&deployment("i:1"));
        assert_eq!(set.name_any(), new_set(&deployment("i:1")).name_any());
        assert_ne!(set.name_any(), new_set(&deployment("i:2")).name_any());
        let hash = &set.labels()[HASH];
        assert_eq!(set.name_any(), format!("web-{hash}"));
        let spec = set.spec.as_ref().unwrap();
        assert_eq!(spec.selector.match_labels.as_ref().unwrap()[HASH], *hash);
        let sets = [numbered("i:1", json!("1")), numbered("i:2", json!("2"))];
        assert_eq!(current(&deployment("i:2"), &sets), Some(1));
        assert_eq!(current(&deployment("i:3"), &sets), None);
    }

    #[test]
    fn whoever_comes_into_use_again_gets_the_highest_number() {
        let sets = [numbered("i:1", json!("1")), numbered("i:2", json!("2"))];
        let back = annotations(&deployment("i:1"), &sets, 0);
        assert_eq!((back[REVISION].as_str(), back["why"].as_str(), back.len()), ("3", "because", 2));
        assert!(!annotations(&deployment("i:2"), &sets, 1).contains_key(REVISION), "it has it");
        let first = [numbered("i:1", json!(null))];
        assert_eq!(annotations(&deployment("i:1"), &first, 0)[REVISION], "1");
    }

    #[test]
    fn the_oldest_history_is_forgotten() {
        let sets = [numbered("i:1", json!("4")), numbered("i:2", json!("2")), numbered("i:3", json!("5"))];
        let gone: Vec<i64> = forgotten(&deployment("i:3"), &sets, 2).iter().map(|set| revision(set)).collect();
        assert_eq!(gone, [2]);
    }
}
