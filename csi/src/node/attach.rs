//! Client for the node's `attach` daemon.

use std::path::PathBuf;
use std::time::Duration;

use cairn_keys::Keyring;
use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_proto::attach::{
    ExportRequest, Exported, InfoReply, InfoRequest, ListRequest, RefreshRequest, UnexportRequest,
};
use cairn_types::VolumeId;
use cairn_types::volume::AttachMode;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::NodeError;
use crate::socket::lazy_channel;

/// An export waits until every earlier attachment is fenced.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(90);
/// An unexport flushes first.
const UNEXPORT_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Between attempts to reach a daemon that is starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Between warnings that it is still awaited.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Connects at the first call, and again after the daemon was restarted.
#[derive(Clone)]
pub(super) struct Attach {
    socket: PathBuf,
    client: AttachDaemonClient<Channel>,
}

impl Attach {
    pub(super) fn new(socket: PathBuf) -> Self {
        let channel = lazy_channel(socket.clone());
        Self { socket, client: AttachDaemonClient::new(channel) }
    }

    /// A path in the directory of the daemon's socket, which outlives the driver's container.
    pub(super) fn beside_socket(&self, name: &str) -> PathBuf {
        self.socket.with_file_name(name)
    }

    /// This node's location and addresses. The daemon answers once it has registered them with the metadata service.
    pub(super) async fn info(&self) -> Result<InfoReply, NodeError> {
        let mut client = self.client.clone();
        self.finish(client.info(within(InfoRequest {}, CALL_TIMEOUT))).await
    }

    /// Returns once the daemon answers.
    pub(super) async fn wait_until_up(&self) {
        let mut warn_at = Instant::now() + WARN_INTERVAL / 10;
        while let Err(error) = self.info().await {
            if Instant::now() >= warn_at {
                tracing::warn!(%error, "waiting for the attach daemon");
                warn_at = Instant::now() + WARN_INTERVAL;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Exports the volume as a block device on this node.
    pub(super) async fn export(
        &self,
        volume: VolumeId,
        mode: AttachMode,
        keyring: &Keyring,
        request_id: &str,
    ) -> Result<Exported, NodeError> {
        let message = ExportRequest {
            volume: volume.0,
            read_only: mode == AttachMode::ReadOnly,
            shared: mode == AttachMode::Shared,
            request_id: request_id.to_owned(),
            ..ExportRequest::default()
        };
        self.send_export(message, keyring).await
    }

    /// The volume, attached read-only, as a device whose writes stay on this node.
    pub(super) async fn export_with_overlay(
        &self,
        volume: VolumeId,
        keyring: &Keyring,
        request_id: &str,
    ) -> Result<Exported, NodeError> {
        let (volume, request_id) = (volume.0, request_id.to_owned());
        let message = ExportRequest { volume, read_only: true, overlay: true, request_id, ..ExportRequest::default() };
        self.send_export(message, keyring).await
    }

    async fn send_export(&self, mut message: ExportRequest, keyring: &Keyring) -> Result<Exported, NodeError> {
        message.data_keys = keyring.keys().map(|key| key.expose().to_vec().into()).collect();
        let mut client = self.client.clone();
        let reply = self.finish(client.export(within(message, EXPORT_TIMEOUT))).await?;
        reply.exported.ok_or(NodeError::Unreadable("export"))
    }

    pub(super) async fn unexport(&self, volume: VolumeId, request_id: &str) -> Result<(), NodeError> {
        let message = UnexportRequest { volume: volume.0, request_id: request_id.to_owned(), force: false };
        let mut client = self.client.clone();
        self.finish(client.unexport(within(message, UNEXPORT_TIMEOUT))).await.map(drop)
    }

    /// The volume's export, if it has one.
    pub(super) async fn find(&self, volume: VolumeId) -> Result<Option<Exported>, NodeError> {
        Ok(self.exports().await?.into_iter().find(|export| export.volume == volume.0))
    }

    /// Every export of this node.
    pub(super) async fn exports(&self) -> Result<Vec<Exported>, NodeError> {
        let mut client = self.client.clone();
        Ok(self.finish(client.list(within(ListRequest {}, CALL_TIMEOUT))).await?.exports)
    }

    /// Resizes the device to the volume's current size.
    pub(super) async fn refresh(&self, volume: VolumeId, request_id: &str) -> Result<Exported, NodeError> {
        let message = RefreshRequest { volume: volume.0, request_id: request_id.to_owned() };
        let mut client = self.client.clone();
        let reply = self.finish(client.refresh(within(message, CALL_TIMEOUT))).await?;
        reply.exported.ok_or(NodeError::Unreadable("refresh"))
    }

    async fn finish<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, NodeError> {
        call.await.map(Response::into_inner).map_err(|status| {
            // Statuses that were made on this side have a source; the daemon's own have none.
            if std::error::Error::source(&status).is_some() && status.code() != Code::Cancelled {
                let socket = self.socket.clone();
                return NodeError::AttachUnreachable { socket, reason: status.message().to_owned() };
            }
            NodeError::Attach { code: status.code(), message: status.message().to_owned() }
        })
    }
}

fn within<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}
