//! Deletes pods that are bound to a node that does not exist, since no agent can terminate them.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

use crate::base::cache::node_of;
use crate::base::children;
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};

/// How long to wait for the node: a new node may reach the cache later than its pods.
const NODE_WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Deletes a pod whose node is gone, so that its controller can replace it.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let Some(pod) = cache.pods.get(&ObjectRef::new(name).within(namespace)) else { return Ok(Verdict::Settled) };
    let Some(node) = node_of(&pod) else { return Ok(Verdict::Settled) };
    if let Some(node) = cache.node(node) {
        return crate::cluster::evict::reconcile(context, &pod, &node).await;
    }
    let wait = time_left(&pod, Timestamp::now());
    if !wait.is_zero() {
        return Ok(Verdict::After(wait));
    }
    if context.cluster::<Node>().get_opt(node).await?.is_some() {
        return Ok(Verdict::After(NODE_WAIT_TIMEOUT));
    }
    tracing::info!(pod = name, namespace, node, "deleting pod whose node does not exist");
    children::remove(context, &*pod, Some(0)).await?;
    Ok(Verdict::Settled)
}

/// The remaining time for the pod's node to appear.
fn time_left(pod: &Pod, now: Timestamp) -> Duration {
    if pod.metadata.deletion_timestamp.is_some() {
        return Duration::ZERO;
    }
    let born = pod.creation_timestamp().map_or(now, |time| time.0);
    NODE_WAIT_TIMEOUT.saturating_sub(Duration::try_from(now.duration_since(born)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::reconcile::given::object;

    #[test]
    fn a_young_pod_may_wait_for_its_node() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let pod = |born: &str| object::<Pod>(json!({"metadata": {"name": "p", "creationTimestamp": born}}));
        assert_eq!(time_left(&pod("2026-01-01T00:00:50Z"), now), Duration::from_secs(30));
        assert_eq!(time_left(&pod("2026-01-01T00:00:00Z"), now), Duration::ZERO);
    }
}
