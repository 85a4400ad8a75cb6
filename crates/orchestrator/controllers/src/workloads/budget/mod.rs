//! Maintains the status of PodDisruptionBudgets: how many pods may be evicted now.
//!
//! The API server charges the budget for each eviction and records the pod. That pod counts as disrupted until its deletion
//! is observed or times out.

mod decide;

use cairn_events::Severity;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::core::Selector;
use kube::runtime::reflector::ObjectRef;

use crate::base::cache::Cache;
use crate::base::key::{Key, Routed};
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};
use crate::base::{children, owned};
use decide::{Size, decide};

/// Reconciles a budget's status.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(budget) = cache.budgets.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    // An empty selector matches every pod in the namespace; a missing one matches none.
    let selector = budget.spec.as_ref().and_then(|spec| Selector::try_from(spec.selector.clone()?).ok());
    let mut pods = cache.pods.state();
    pods.retain(|pod| {
        let selected = selector.as_ref().is_some_and(|selector| owned::matches(selector, &pod.metadata));
        selected && pod.metadata.namespace.as_deref() == Some(namespace)
    });
    let outcome = decide(&budget, &pods, |workload| size(cache, namespace, workload), Timestamp::now());
    if !outcome.stayed.is_empty() {
        let message = format!("pods evicted but not deleted within two minutes: {}", outcome.stayed.join(", "));
        context.record_event(budget.as_ref(), Severity::Warning, "NotDeleted", &message).await;
    }
    if budget.status.as_ref() != Some(&outcome.status) {
        let told = PodDisruptionBudget { status: Some(outcome.status), ..PodDisruptionBudget::clone(&budget) };
        children::write_status(context, &told).await?;
    }
    Ok(outcome.again.map_or(Verdict::Settled, Verdict::After))
}

/// A controller's desired replica count. For a ReplicaSet of a Deployment, the Deployment's count.
fn size(cache: &Cache, namespace: &str, workload: &OwnerReference) -> Option<Size> {
    let replicas = match workload.kind.as_str() {
        "ReplicaSet" => {
            let set = cache.replica_sets.get(&ObjectRef::new(&workload.name).within(namespace))?;
            if let Some(owner) = owned::controller(&set.metadata) {
                return size(cache, namespace, owner);
            }
            set.spec.as_ref()?.replicas
        }
        "Deployment" => {
            cache.deployments.get(&ObjectRef::new(&workload.name).within(namespace))?.spec.as_ref()?.replicas
        }
        "StatefulSet" => {
            cache.stateful_sets.get(&ObjectRef::new(&workload.name).within(namespace))?.spec.as_ref()?.replicas
        }
        _ => return None,
    };
    Some((workload.uid.clone(), replicas.unwrap_or(1)))
}

fn key_of(budget: &PodDisruptionBudget) -> Key {
    Key::Budget(budget.namespace().unwrap_or_default(), budget.name_any())
}

/// The budgets of a namespace: what changed there may have counted for any of them.
pub(crate) fn within(cache: &Cache, namespace: &str) -> Vec<Key> {
    let budgets = cache.budgets.state().into_iter();
    budgets.filter(|one| one.metadata.namespace.as_deref() == Some(namespace)).map(|one| key_of(&one)).collect()
}

/// Every budget.
pub(crate) fn all_budgets(cache: &Cache) -> Vec<Key> {
    cache.budgets.state().iter().map(|budget| key_of(budget)).collect()
}

impl Routed for PodDisruptionBudget {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        vec![key_of(self)]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_budgets(cache)
    }
}
