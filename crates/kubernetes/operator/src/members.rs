//! Places metadata members on the nodes that have their directories.
//!
//! The chart gives each member's pod a scheduling gate. This controller adds a node affinity and removes the gate. It
//! records a member's node once the member votes there, and scans the nodes where the record does not help. It never calls
//! the metadata service, which cannot start without it.

mod plan;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_events::Severity;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Taint, Toleration};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use self::plan::{Action, NodeState, Placement, PodState, State};
pub use self::scan::MemberDirectory;
use self::scan::Scans;
use crate::Error;
use crate::context::Context;
use crate::maintenance::{
    Record, Reporter, Template, api, component, delete_pod, has_condition, node_is_cordoned, node_is_ready, node_of,
    unless_outdated,
};

const STATEFUL_SET: &str = "cairn-meta";
/// The ConfigMap with each member's node.
const RECORD: &str = "cairn-meta-nodes";
const GATE: &str = "cairn.dev/meta-placement";
/// The annotation that says where a pod was sent.
const PLACEMENT: &str = "cairn.dev/placement";
const PERIOD: Duration = Duration::from_secs(5);
/// After this long without a majority of ready members, the record is checked against the nodes, and cordons are ignored.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

/// What this controller keeps in memory between reconciles.
#[derive(Default)]
struct Memory {
    no_quorum_since: Option<Instant>,
    reporter: Reporter,
}

pub(crate) async fn run(context: &Context) -> Infallible {
    let mut memory = Memory::default();
    context.reconcile_loop("members", PERIOD, async || reconcile(context, &mut memory).await).await
}

async fn reconcile(context: &Context, memory: &mut Memory) -> Result<(), Error> {
    let Some(set) = api::<StatefulSet>(context).get_opt(STATEFUL_SET).await? else {
        return Ok(());
    };
    let Some(spec) = set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()).filter(|spec| is_gated(spec))
    else {
        return Ok(());
    };
    let Some(template) = Template::load(context, "scan.json").await? else {
        return Ok(());
    };
    let record = Record::load(context, RECORD).await?;
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    let (nodes, all_pods) = (context.nodes.state(), context.pods.state());
    let of = |part| all_pods.iter().map(Arc::as_ref).filter(move |pod| component(pod) == part);
    let pods: BTreeMap<String, &Pod> = of("meta").map(|pod| (pod.name_any(), pod)).collect();
    let names = (0..replicas).map(|ordinal| format!("{STATEFUL_SET}-{ordinal}"));
    let mut state = State {
        members: names
            .map(|name| (name.clone(), pods.get(&name).map_or(PodState::Absent, |pod| pod_state(pod))))
            .collect(),
        nodes: nodes.iter().map(|node| (node.name_any(), node_state(node, spec))).collect(),
        recorded: record.data(),
        stalled: false,
    };
    if state.has_quorum() || state.members.is_empty() {
        memory.no_quorum_since = None;
    } else {
        state.stalled = memory.no_quorum_since.get_or_insert_with(Instant::now).elapsed() >= STALL_TIMEOUT;
    }
    state.update_record();
    record.save(context, state.recorded.clone()).await?;

    let scans = Scans::of(of("scan"), &state.nodes_to_scan(), Timestamp::now());
    let scanning = state.needs_scan(!scans.pods.is_empty());
    if !scanning || scans.complete {
        for (member, action) in state.plan(scanning.then_some(&scans.found)) {
            act(context, memory, pods[&member], &action, &nodes).await?;
        }
    }
    for pod in if scanning { &scans.expired } else { &scans.pods } {
        delete_pod(context, pod, true).await?;
    }
    for node in scans.to_start.iter().filter(|_| scanning) {
        template.start_on(context, node).await?;
    }
    // A first installation may be slow, and has recorded only some members until it has a quorum.
    let had_quorum = state.recorded.len() > state.members.len() / 2;
    if state.stalled && had_quorum && (!scanning || scans.complete) {
        let message = state.describe_stall(scanning.then_some(&scans.found));
        memory.reporter.report(context, &set, (Severity::Warning, "NoQuorum"), &message).await;
    }
    Ok(())
}

async fn act(
    context: &Context,
    memory: &mut Memory,
    pod: &Pod,
    action: &Action,
    nodes: &[Arc<Node>],
) -> Result<(), Error> {
    match action {
        Action::Release(placement) => {
            let patch = Patch::Merge(release_patch(pod, placement, nodes));
            let patched = api::<Pod>(context).patch(&pod.name_any(), &PatchParams::default(), &patch).await;
            if unless_outdated(patched)?.is_some() {
                let message = format!("the member is to run on {placement}");
                memory.reporter.report(context, pod, (Severity::Normal, "MemberPlaced"), &message).await;
            }
        }
        Action::Recreate(placement) => {
            delete_pod(context, pod, false).await?;
            let message = format!("recreating the pod, because the member is to run on {placement}");
            memory.reporter.report(context, pod, (Severity::Normal, "MemberMisplaced"), &message).await;
        }
    }
    Ok(())
}

/// The merge patch that restricts a gated pod to its placement and removes the gate.
fn release_patch(pod: &Pod, placement: &Placement, nodes: &[Arc<Node>]) -> Value {
    let spec = pod.spec.clone().unwrap_or_default();
    let gates: Vec<_> = spec.scheduling_gates.iter().flatten().filter(|gate| gate.name != GATE).collect();
    let mut patch = json!({
        "metadata": {"resourceVersion": pod.resource_version(), "annotations": {PLACEMENT: placement.to_string()}},
        "spec": {"schedulingGates": gates},
    });
    // A requirement on a field takes exactly one value.
    let field = |operator: &str, node: &String| json!({"key": "metadata.name", "operator": operator, "values": [node]});
    let fields: Vec<Value> = match placement {
        Placement::On(node) | Placement::OnCordoned(node) => vec![field("In", node)],
        Placement::AnyExcept(nodes) => nodes.iter().map(|node| field("NotIn", node)).collect(),
    };
    if !fields.is_empty() {
        // An admission webhook may have added terms. They are alternatives, so each gets the requirements.
        let affinity = spec.affinity.and_then(|affinity| affinity.node_affinity);
        let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution);
        let terms = required.map_or_else(|| vec![Default::default()], |required| required.node_selector_terms);
        let terms = terms.iter().map(|term| {
            let had = term.match_fields.iter().flatten().map(|requirement| json!(requirement));
            let mut term = json!(term);
            term["matchFields"] = had.chain(fields.iter().cloned()).collect();
            term
        });
        patch["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": terms.collect::<Value>()});
    }
    if let Placement::OnCordoned(name) = placement {
        let taints = nodes.iter().filter(|node| node.name_any() == *name).flat_map(|node| taints(node));
        let keys = taints.map(|taint| taint.key.as_str()).chain(["node.kubernetes.io/unschedulable"]);
        let added = keys.map(|key| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"}));
        patch["spec"]["tolerations"] = spec.tolerations.iter().flatten().map(|had| json!(had)).chain(added).collect();
    }
    patch
}

fn is_gated(spec: &PodSpec) -> bool {
    spec.scheduling_gates.iter().flatten().any(|gate| gate.name == GATE)
}

fn pod_state(pod: &Pod) -> PodState {
    let terminating = pod.metadata.deletion_timestamp.is_some();
    match node_of(pod) {
        Some(node) => {
            PodState::Bound { node: node.to_owned(), ready: has_condition(pod, "Ready", "True"), terminating }
        }
        None if terminating => PodState::Absent,
        None if pod.spec.as_ref().is_some_and(is_gated) => PodState::Gated,
        None => {
            let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
            match conditions.any(|condition| condition.reason.as_deref() == Some("Unschedulable")) {
                true => PodState::Unschedulable(pod.annotations().get(PLACEMENT).cloned().unwrap_or_default()),
                false => PodState::Absent,
            }
        }
    }
}

fn node_state(node: &Node, spec: &PodSpec) -> NodeState {
    let label = |key: &str| node.labels().get(key).map(String::as_str);
    let selected = spec.node_selector.iter().flatten().all(|(key, value)| label(key) == Some(value));
    // Kubernetes' own taints mirror conditions that pass, such as a reboot.
    let lasts = |taint: &&Taint| !taint.key.starts_with("node.kubernetes.io/") && taint.effect != "PreferNoSchedule";
    let tolerated = |taint: &Taint| spec.tolerations.iter().flatten().any(|toleration| tolerates(toleration, taint));
    NodeState {
        ready: node_is_ready(node),
        selected: selected && label("kubernetes.io/os").is_none_or(|os| os == "linux"),
        cordoned: node_is_cordoned(node) || !taints(node).filter(lasts).all(tolerated),
    }
}

fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers =
        |field: &Option<String>, value: &str| field.as_deref().is_none_or(|own| own.is_empty() || own == value);
    covers(&toleration.key, &taint.key)
        && covers(&toleration.effect, &taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || toleration.value == taint.value)
}
