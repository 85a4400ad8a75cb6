//! Paces what stops OSDs: drains (`budget`) and restarts of several OSD sets (`rollout`). Starts recovery when a node has
//! left (`placement`).

mod budget;
mod guard;
mod placement;
mod rollout;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_events::Severity;
use cairn_meta_client::{MapWatch, MetaError};
use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::{ChangePlacementRequest, DropOsd, PlaceOsd};
use cairn_types::OsdId;
use cairn_types::map::ClusterMap;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};

use self::budget::Budget;
use self::guard::confirmed_map;
pub use self::guard::run_guard;
use self::placement::Move;
use self::rollout::Step;
use self::view::View;
use crate::Error;
use crate::context::Context;
use crate::maintenance::{Record, Reporter, Template, api, component, delete_pod, node_is_cordoned, unless_outdated};

const BUDGET: &str = "cairn-osd";
/// The budget's annotation that says why drains wait.
const STATUS: &str = "cairn.dev/status";
/// The ConfigMap with the OSDs of nodes that have left.
const RECORD: &str = "cairn-osds-out";
const PERIOD: Duration = Duration::from_secs(2);
/// The pause after the metadata service has refused a change of placement.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// What this controller keeps in memory between reconciles.
struct Memory {
    map: MapWatch,
    drained_since: BTreeMap<String, Instant>,
    refused_at: Option<Instant>,
    reporter: Reporter,
}

/// The state of Kubernetes and Cairn, and what follows from it.
struct Plan {
    pods: Vec<Arc<Pod>>,
    view: View,
    map: Option<Arc<ClusterMap>>,
    step: Step,
    budget: Budget,
}

pub(crate) async fn run(context: &Context) -> Infallible {
    let map = context.meta.watch_map();
    let mut memory = Memory { map, drained_since: BTreeMap::new(), refused_at: None, reporter: Reporter::default() };
    context.reconcile_loop("osds", PERIOD, async || reconcile(context, &mut memory).await).await
}

async fn reconcile(context: &Context, memory: &mut Memory) -> Result<(), Error> {
    let ours = ListParams::default().labels("app.kubernetes.io/part-of=cairn");
    let template = Template::load(context, "guard.json").await?;
    let budget = api::<PodDisruptionBudget>(context).get_opt(BUDGET).await?;
    let mut sets = api::<DaemonSet>(context).list(&ours).await?.items;
    sets.retain(|set| set.name_any().starts_with("cairn-osd-"));
    let revisions = match sets.iter().any(view::awaits_restarts) {
        true => api::<ControllerRevision>(context).list(&ours).await?.items,
        false => Vec::new(),
    };
    // The map is read after the pods, so that it knows every OSD whose pod is ready.
    let mut decide = async |pods: Vec<Arc<Pod>>| {
        let view = View::of(&context.nodes.state(), &pods, &sets, &revisions, template.as_ref());
        let map = confirmed_map(&context.meta, &mut memory.map).await;
        let step = map.as_deref().map_or(Step::Idle, |map| rollout::plan(&view, map));
        let budget = budget::plan(&view, map.as_deref(), matches!(step, Step::Restart(_)));
        Plan { pods, view, map, step, budget }
    };
    let mut plan = decide(context.pods.state()).await;
    let min_available = budget.as_ref().and_then(|budget| budget.spec.as_ref()?.min_available.clone());
    let is_set = |plan: &Plan| template.is_none() || min_available == Some(IntOrString::Int(plan.budget.min_available));
    // The cache may not show this controller's last changes yet. Anything that lets more OSDs stop needs the real state.
    if matches!(plan.step, Step::Restart(_)) || (plan.budget.blocked.is_none() && !is_set(&plan)) {
        plan = decide(api::<Pod>(context).list(&ours).await?.into_iter().map(Arc::new).collect()).await;
    }

    match &template {
        Some(template) => write_budget(context, memory, template, budget, &plan.budget).await?,
        None => remove_protection(context, budget.is_some(), &plan.pods).await?,
    }
    // A guard that cannot be created, for a quota for example, must not hold up recovery.
    let guarded = match &template {
        Some(template) => write_guards(context, template, &plan).await,
        None => Ok(()),
    };
    // Only once the budget was closed before the pods were read: no drain can have slipped in between.
    if is_set(&plan) {
        roll(context, memory, &sets, &plan).await?;
    }
    if let Some(map) = &plan.map {
        move_data(context, memory, &plan.view, map).await?;
    }
    guarded
}

async fn write_budget(
    context: &Context,
    memory: &mut Memory,
    template: &Template,
    present: Option<PodDisruptionBudget>,
    plan: &Budget,
) -> Result<(), Error> {
    let status =
        plan.blocked.as_ref().map_or("one node may be drained".to_owned(), |why| format!("drains wait: {why}"));
    let labels = [("app.kubernetes.io/part-of", "cairn"), ("app.kubernetes.io/component", "guard")];
    let match_labels = Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    let spec = PodDisruptionBudgetSpec {
        min_available: Some(IntOrString::Int(plan.min_available)),
        selector: Some(LabelSelector { match_labels, match_expressions: None }),
        ..PodDisruptionBudgetSpec::default()
    };
    let mut wanted = PodDisruptionBudget { metadata: template.owned_metadata(BUDGET), spec: Some(spec), status: None };
    wanted.annotations_mut().insert(STATUS.to_owned(), status.clone());
    let budgets = api::<PodDisruptionBudget>(context);
    let written = match present {
        Some(present) if present.spec == wanted.spec && present.annotations().get(STATUS) == Some(&status) => {
            return Ok(());
        }
        Some(_) => budgets.patch(BUDGET, &PatchParams::default(), &Patch::Merge(&wanted)).await?,
        None => budgets.create(&PostParams::default(), &wanted).await?,
    };
    memory.reporter.report(context, &written, (Severity::Normal, "BudgetChanged"), &status).await;
    Ok(())
}

async fn write_guards(context: &Context, template: &Template, plan: &Plan) -> Result<(), Error> {
    for pod in plan.pods.iter().filter(|pod| plan.budget.delete.contains(&pod.name_any())) {
        delete_pod(context, pod, true).await?;
    }
    for node in &plan.budget.create {
        let Some(guard) = template.start_on(context, node).await? else {
            continue;
        };
        // A drain lists the node's pods once. If it has begun, it misses this guard, and the node would count as running.
        if Api::<Node>::all(context.client.clone()).get_opt(node).await?.is_none_or(|node| node_is_cordoned(&node)) {
            delete_pod(context, &guard, true).await?;
        }
    }
    Ok(())
}

async fn remove_protection(context: &Context, has_budget: bool, pods: &[Arc<Pod>]) -> Result<(), Error> {
    if has_budget {
        unless_outdated(api::<PodDisruptionBudget>(context).delete(BUDGET, &DeleteParams::default()).await)?;
    }
    for guard in pods.iter().filter(|pod| component(pod) == "guard") {
        delete_pod(context, guard, true).await?;
    }
    Ok(())
}

async fn roll(context: &Context, memory: &mut Memory, sets: &[DaemonSet], plan: &Plan) -> Result<(), Error> {
    let (reason, message) = match &plan.step {
        Step::Idle => return Ok(()),
        Step::Wait(why) => ("RolloutWaiting", why.clone()),
        Step::Restart(names) => {
            for pod in plan.pods.iter().filter(|pod| names.contains(&pod.name_any())) {
                delete_pod(context, pod, false).await?;
            }
            ("RolloutProgressing", format!("restarting {}", names.join(", ")))
        }
    };
    for set in sets.iter().filter(|set| view::awaits_restarts(set)) {
        memory.reporter.report(context, set, (Severity::Normal, reason), &message).await;
    }
    Ok(())
}

async fn move_data(context: &Context, memory: &mut Memory, view: &View, map: &ClusterMap) -> Result<(), Error> {
    memory.drained_since.retain(|node, _| view.is_drained(node));
    for node in view.nodes.keys().filter(|node| view.is_drained(node)) {
        memory.drained_since.entry(node.clone()).or_insert_with(Instant::now);
    }
    if memory.refused_at.is_some_and(|at| at.elapsed() < RETRY_PAUSE) {
        return Ok(());
    }
    let record = Record::load(context, RECORD).await?;
    let entries = record.data().into_iter().filter_map(|(uuid, text)| Some((uuid, serde_json::from_str(&text).ok()?)));
    let drained_for = memory.drained_since.iter().map(|(node, since)| (node.as_str(), since.elapsed())).collect();
    let (entries, moves) = placement::plan(view, map, &entries.collect(), &drained_for, Timestamp::now().as_second());
    // Recorded first: an OSD that is out without an entry would never be put back.
    record
        .save(context, entries.into_iter().map(|(uuid, entry)| (uuid, serde_json::json!(entry).to_string())).collect())
        .await?;
    for (osd, what) in moves {
        let place = |OsdId(id), placed| Change::Place(PlaceOsd { id, placed: Some(placed), weight: None });
        let (change, reason, done) = match what {
            Move::Out(why) => (place(osd, false), "OsdOut", format!("is out, and its data is copied elsewhere: {why}")),
            Move::In => (place(osd, true), "OsdIn", "is in again: its node is back".to_owned()),
            Move::Remove => {
                (Change::Remove(DropOsd { id: osd.0 }), "OsdRemoved", "is removed: it has not returned".to_owned())
            }
        };
        let request = ChangePlacementRequest { change: Some(change), ..ChangePlacementRequest::default() };
        let subject = format!("{osd} of node {}", map.osds[&osd].location.host);
        let (kind, message) = match context.meta.change_placement(request).await {
            Ok(_) => ((Severity::Normal, reason), format!("{subject} {done}")),
            Err(error @ MetaError::Refused { .. }) => {
                memory.refused_at = Some(Instant::now());
                ((Severity::Warning, "PlacementRefused"), format!("cannot change the placement of {subject}: {error}"))
            }
            Err(error) => return Err(error.into()),
        };
        if let Some(record) = api::<ConfigMap>(context).get_opt(RECORD).await? {
            memory.reporter.report(context, &record, kind, &message).await;
        }
    }
    Ok(())
}
