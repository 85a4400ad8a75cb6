//! A node that is shut down in order tells its containers so, while their volumes and their network still work. Stopping
//! a sandbox would only kill them.

use crate::cri::Runtime;
use crate::names::annotation;

/// Whoever shuts the node down does not wait longer, whatever a pod asks for.
const GRACE_MOST_S: i64 = 10;

/// All at once, each within its grace. What fails here ends with its sandbox.
pub(super) async fn stop_containers(runtime: &Runtime) {
    let containers = runtime.containers(&[]).await.unwrap_or_default();
    let stops = containers.iter().map(|container| {
        let asked = container.annotations.get(annotation::GRACE).and_then(|seconds| seconds.parse().ok());
        runtime.stop_container(&container.id, asked.unwrap_or(GRACE_MOST_S).min(GRACE_MOST_S))
    });
    futures::future::join_all(stops).await;
}
