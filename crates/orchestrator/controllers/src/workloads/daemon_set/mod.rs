//! The DaemonSet controller: runs one pod on each eligible node.

mod fit;
mod plan;

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

use crate::base::cache::Cache;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};
use crate::base::{children, owned};
use crate::workloads::history::history;
use plan::{REVISION, plan, revision, surges};

/// Reconciles a DaemonSet.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(set) = cache.daemon_sets.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    let stays = set.metadata.deletion_timestamp.is_none() && !cache.is_namespace_terminating(namespace);
    let Some(spec) = set.spec.as_ref().filter(|_| stays) else { return Ok(Verdict::Settled) };
    let Some(selector) = owned::selector(&spec.selector) else { return Ok(Verdict::Settled) };
    // The status is written last: a generation that it names is in the history.
    if set.status.as_ref().and_then(|status| status.observed_generation) != set.metadata.generation {
        let Some(history) = history(context, &*set, &spec.template, "").await? else { return Ok(Verdict::Failed) };
        history.forget(context, namespace, spec.revision_history_limit, &BTreeSet::new()).await?;
    }
    let mut pods = owned::claim(context, &*set, &selector, cache.pods.state()).await?;
    pods.sort_by_key(|pod| pod.name_any());
    let Some(plan) = plan(&set, &cache.nodes.state(), &pods, Timestamp::now()) else { return Ok(Verdict::Settled) };
    children::remove_all(context, set.as_ref(), &plan.remove).await?;
    for node in &plan.make {
        children::make(context, set.as_ref(), &pod(&set, node, name_for(cache, &set, node))).await?;
    }
    if set.status.as_ref() != Some(&plan.status) {
        children::write_status(context, &DaemonSet { status: Some(plan.status), ..DaemonSet::clone(&set) }).await?;
    }
    Ok(plan.again.map_or(Verdict::Settled, Verdict::After))
}

/// A pod's name is derived from set and node, which prevents duplicates. A released pod keeps its name.
/// With `maxSurge`, the name of a pod that is being replaced is skipped too.
fn name_for(cache: &Cache, set: &DaemonSet, node: &str) -> String {
    let mut own = format!("{}/{node}", set.uid().unwrap_or_default());
    let surging = set.spec.as_ref().filter(|spec| surges(spec)).map(|spec| revision(&spec.template));
    let is_replaced = |pod: &Pod| {
        surging.is_some()
            && (pod.metadata.deletion_timestamp.is_some() || pod.labels().get(REVISION) != surging.as_ref())
    };
    loop {
        own = children::digest(&own);
        let name = format!("{}-{own}", set.name_any());
        let there = cache.pods.get(&ObjectRef::new(&name).within(&set.namespace().unwrap_or_default()));
        if there.is_none_or(|pod| owned::is_of(&pod.metadata, &set.metadata) && !is_replaced(&pod)) {
            return name;
        }
    }
}

/// The set's pod for a node.
fn pod(set: &DaemonSet, node: &str, name: String) -> Pod {
    let template = set.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let mut pod = children::pod(set, &template, name);
    pod.labels_mut().insert(REVISION.to_owned(), revision(&template));
    pod.spec = Some(only_on(node, fit::tolerant(pod.spec.take().unwrap_or_default())));
    pod
}

/// Pins the pod to one node by affinity, so that the scheduler still checks resources. The template's own node affinity has
/// already been evaluated.
fn only_on(node: &str, mut spec: PodSpec) -> PodSpec {
    let name = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_expressions: None, match_fields: Some(vec![name]) };
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
    spec
}
