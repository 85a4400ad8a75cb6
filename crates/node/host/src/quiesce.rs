//! Orderly shutdown: removes the pods, then the devices, before the daemons stop.
//!
//! Each step runs even if the previous one failed; `reset` removes the rest by force.

use std::path::PathBuf;
use std::time::Duration;

use cairn_agent::containerd;
use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_proto::attach::{ListRequest, UnexportRequest};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::{Cluster, Layout, mounts, runtime};

/// Timeout for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the attach daemon to list its exports.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes every pod and every exported device of this host.
pub(crate) async fn pods_and_devices(layout: &Layout, cluster: &Cluster) {
    if let Some(orchestrator) = &cluster.orchestrator {
        let settings = runtime::settings(layout, orchestrator);
        within(STEP_TIMEOUT, "removing the pods", async {
            containerd::remove_pods(&settings).await.map_err(|error| error.to_string())
        })
        .await;
    }
    for point in mounts::beneath(&layout.agent()) {
        mounts::unmount(&point);
    }
    if !within(STEP_TIMEOUT, "removing the devices", unexport_all(layout)).await {
        // Remaining users get I/O errors from now on, but their earlier writes are not lost.
        within(STEP_TIMEOUT, "syncing the filesystems", sync_filesystems()).await;
    }
}

/// Mount points of volumes that do not belong to a pod of this cluster.
pub(crate) async fn mounted_by_others(layout: &Layout) -> Vec<PathBuf> {
    let asked = async {
        let mut daemon = AttachDaemonClient::connect(endpoint(layout)).await.ok()?;
        Some(daemon.list(ListRequest {}).await.ok()?.into_inner().exports)
    };
    let exports = tokio::time::timeout(LIST_TIMEOUT, asked).await.ok().flatten().unwrap_or_default();
    let devices = exports.iter().map(|export| export.device.as_str()).filter(|device| !device.is_empty());
    devices.flat_map(mounts::of).filter(|point| !point.starts_with(layout.root())).collect()
}

fn endpoint(layout: &Layout) -> String {
    format!("unix://{}", layout.socket("attach").display())
}

async fn unexport_all(layout: &Layout) -> Result<(), String> {
    let mut daemon = AttachDaemonClient::connect(endpoint(layout)).await.map_err(|error| error.to_string())?;
    let exports = daemon.list(ListRequest {}).await.map_err(|status| status.message().to_owned())?.into_inner().exports;
    // Concurrently, because each waits some seconds for the device's users to close it.
    let mut removals = JoinSet::new();
    for export in exports {
        let mut daemon = daemon.clone();
        let request = UnexportRequest { volume: export.volume, request_id: "down".into(), force: false };
        removals.spawn(async move { daemon.unexport(request).await });
    }
    let refused = removals.join_all().await.into_iter().filter_map(Result::err);
    let refused: Vec<String> = refused.map(|status| status.message().to_owned()).collect();
    if refused.is_empty() { Ok(()) } else { Err(refused.join("; ")) }
}

/// Runs on a detached thread, because it may hang until the devices fail.
async fn sync_filesystems() -> Result<(), String> {
    let (done, synced) = oneshot::channel();
    std::thread::spawn(move || {
        rustix::fs::sync();
        let _ = done.send(());
    });
    synced.await.map_err(|error| error.to_string())
}

/// Runs a step with a timeout, and returns whether it succeeded.
async fn within(limit: Duration, what: &str, step: impl Future<Output = Result<(), String>>) -> bool {
    match tokio::time::timeout(limit, step).await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => {
            tracing::warn!(step = what, error, "host shutdown step failed; leaving it to the forced teardown")
        }
        Err(_) => tracing::warn!(step = what, "host shutdown step timed out; leaving it to the forced teardown"),
    }
    false
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use cairn_proto::attach::attach_daemon_server::{AttachDaemon, AttachDaemonServer};
    use cairn_proto::attach::{
        ExportReply, ExportRequest, Exported, FlattenReply, FlattenRequest, InfoReply, InfoRequest, ListReply,
        RefreshReply, RefreshRequest, RekeyReply, RekeyRequest, UnexportReply,
    };
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::{Request, Response, Status};

    use super::*;

    /// Exports three volumes, of which the first is in use.
    #[derive(Default)]
    struct Daemon {
        removed: Mutex<Vec<u64>>,
    }

    #[tonic::async_trait]
    impl AttachDaemon for Daemon {
        async fn info(&self, _: Request<InfoRequest>) -> Result<Response<InfoReply>, Status> {
            Err(Status::unimplemented("info"))
        }

        async fn export(&self, _: Request<ExportRequest>) -> Result<Response<ExportReply>, Status> {
            Err(Status::unimplemented("export"))
        }

        async fn refresh(&self, _: Request<RefreshRequest>) -> Result<Response<RefreshReply>, Status> {
            Err(Status::unimplemented("refresh"))
        }

        async fn rekey(&self, _: Request<RekeyRequest>) -> Result<Response<RekeyReply>, Status> {
            Err(Status::unimplemented("rekey"))
        }

        type FlattenStream = tokio_stream::Empty<Result<FlattenReply, Status>>;

        async fn flatten(&self, _: Request<FlattenRequest>) -> Result<Response<Self::FlattenStream>, Status> {
            Err(Status::unimplemented("flatten"))
        }

        async fn unexport(&self, request: Request<UnexportRequest>) -> Result<Response<UnexportReply>, Status> {
            let volume = request.into_inner().volume;
            if volume == 1 {
                return Err(Status::failed_precondition("/dev/loop1 is still in use"));
            }
            self.removed.lock().unwrap().push(volume);
            Ok(Response::new(UnexportReply {}))
        }

        async fn list(&self, _: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
            let exports = (1..=3).map(|volume| Exported { volume, ..Exported::default() }).collect();
            Ok(Response::new(ListReply { exports }))
        }
    }

    #[tokio::test]
    async fn a_volume_in_use_does_not_keep_the_others() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let listener = tokio::net::UnixListener::bind(layout.socket("attach")).unwrap();
        let daemon = Arc::new(Daemon::default());
        let service = AttachDaemonServer::from_arc(Arc::clone(&daemon));
        let server = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(listener)));
        assert_eq!(unexport_all(&layout).await.unwrap_err(), "/dev/loop1 is still in use");
        daemon.removed.lock().unwrap().sort_unstable();
        assert_eq!(*daemon.removed.lock().unwrap(), [2, 3]);
    }
}
