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

use crate::base::key::{Key, Routed};
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, Look};
use crate::base::world::World;
use crate::base::{children, owned};
use decide::{Size, decide};

/// Reconciles a budget's status.
pub(crate) async fn look(context: &Context, namespace: &str, name: &str) -> Look {
    let world = &context.world;
    let Some(budget) = world.budgets.get(&ObjectRef::new(name).within(namespace)) else {
        return Ok(Verdict::Settled);
    };
    // An empty selector matches every pod in the namespace; a missing one matches none.
    let selector = budget.spec.as_ref().and_then(|spec| Selector::try_from(spec.selector.clone()?).ok());
    let mut pods = world.pods.state();
    pods.retain(|pod| {
        let selected = selector.as_ref().is_some_and(|selector| owned::matches(selector, &pod.metadata));
        selected && pod.metadata.namespace.as_deref() == Some(namespace)
    });
    let outcome = decide(&budget, &pods, |keeper| size(world, namespace, keeper), Timestamp::now());
    if !outcome.stayed.is_empty() {
        let message = format!("pods evicted but not deleted within two minutes: {}", outcome.stayed.join(", "));
        context.say(budget.as_ref(), Severity::Warning, "NotDeleted", &message).await;
    }
    if budget.status.as_ref() != Some(&outcome.status) {
        let told = PodDisruptionBudget { status: Some(outcome.status), ..PodDisruptionBudget::clone(&budget) };
        children::tell(context, &told).await?;
    }
    Ok(outcome.again.map_or(Verdict::Settled, Verdict::After))
}

/// A controller's desired replica count. For a ReplicaSet of a Deployment, the Deployment's count.
fn size(world: &World, namespace: &str, keeper: &OwnerReference) -> Option<Size> {
    let replicas = match keeper.kind.as_str() {
        "ReplicaSet" => {
            let set = world.replica_sets.get(&ObjectRef::new(&keeper.name).within(namespace))?;
            if let Some(owner) = owned::controller(&set.metadata) {
                return size(world, namespace, owner);
            }
            set.spec.as_ref()?.replicas
        }
        "Deployment" => world.deployments.get(&ObjectRef::new(&keeper.name).within(namespace))?.spec.as_ref()?.replicas,
        "StatefulSet" => {
            world.stateful_sets.get(&ObjectRef::new(&keeper.name).within(namespace))?.spec.as_ref()?.replicas
        }
        _ => return None,
    };
    Some((keeper.uid.clone(), replicas.unwrap_or(1)))
}

fn key_of(budget: &PodDisruptionBudget) -> Key {
    Key::Budget(budget.namespace().unwrap_or_default(), budget.name_any())
}

/// The budgets of a namespace: what changed there may have counted for any of them.
pub(crate) fn within(world: &World, namespace: &str) -> Vec<Key> {
    let budgets = world.budgets.state().into_iter();
    budgets.filter(|one| one.metadata.namespace.as_deref() == Some(namespace)).map(|one| key_of(&one)).collect()
}

/// Every budget.
pub(crate) fn all_budgets(world: &World) -> Vec<Key> {
    world.budgets.state().iter().map(|budget| key_of(budget)).collect()
}

impl Routed for PodDisruptionBudget {
    fn concerns(&self, _: &World) -> Vec<Key> {
        vec![key_of(self)]
    }

    fn all(world: &World) -> Vec<Key> {
        all_budgets(world)
    }
}
