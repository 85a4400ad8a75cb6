//! Stops containers gracefully at node shutdown, while their volumes and network still work. Stopping a sandbox would kill
//! them without a grace period.

use crate::cri::Runtime;
use crate::names::annotation;

/// Upper limit on a pod's grace period at node shutdown, in seconds.
const MAX_GRACE_S: i64 = 10;

/// Stops all containers concurrently, each within its grace period. Any that fail to stop are killed with their sandbox.
pub(super) async fn stop_containers(runtime: &Runtime) {
    let containers = runtime.containers(&[]).await.unwrap_or_default();
    let stops = containers.iter().map(|container| {
        let asked = container.annotations.get(annotation::GRACE).and_then(|seconds| seconds.parse().ok());
        runtime.stop_container(&container.id, asked.unwrap_or(MAX_GRACE_S).min(MAX_GRACE_S))
    });
    futures::future::join_all(stops).await;
}
