//! The daemon's gRPC service: translates requests into calls of the daemon, and results into replies.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use cairn_client::{DataKey, Keyring};
use cairn_metrics::Outcomes;
use cairn_proto::attach::attach_daemon_server::AttachDaemon;
use cairn_proto::attach::{
    ExportReply, ExportRequest, Exported, FlattenReply, FlattenRequest, InfoReply, InfoRequest, ListReply, ListRequest,
    RefreshReply, RefreshRequest, RekeyReply, RekeyRequest, UnexportReply, UnexportRequest,
};
use cairn_types::VolumeId;
use cairn_types::map::Location;
use cairn_types::volume::AttachMode;
use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::{Instrument, Span, info_span};

use crate::daemon::{Daemon, DaemonError, ExportParams, ExportStatus};
use crate::exporter::Removal;
use crate::record::RecordedEndpoint;
use crate::source::SourceError;

/// Serves `cairn.attach.v1`.
pub(crate) struct Service {
    pub(crate) daemon: Arc<Daemon>,
    /// The node's location in the placement hierarchy.
    pub(crate) location: Location,
}

#[tonic::async_trait]
impl AttachDaemon for Service {
    async fn info(&self, _: Request<InfoRequest>) -> Result<Response<InfoReply>, Status> {
        let exporters = self.daemon.exporters.usable().await.into_iter().map(str::to_owned).collect();
        let Location { zone, rack, host } = self.location.clone();
        let addresses = crate::addresses::registered().iter().map(ToString::to_string).collect();
        Ok(Response::new(InfoReply { node: self.daemon.node.clone(), exporters, zone, rack, host, addresses }))
    }

    async fn export(&self, request: Request<ExportRequest>) -> Result<Response<ExportReply>, Status> {
        let request_id = request_id(&request, &request.get_ref().request_id);
        let request = request.into_inner();
        let mode = match (request.read_only, request.shared) {
            (true, _) => AttachMode::ReadOnly,
            (false, true) => AttachMode::Shared,
            (false, false) => AttachMode::Exclusive,
        };
        let span = span("export", &request_id, request.volume);
        let overlay = request.overlay && request.read_only;
        let ExportRequest { volume, exporter, steal, data_keys, .. } = request;
        if data_keys.len() > Keyring::MAX_KEYS {
            return Err(Status::invalid_argument(format!(
                "an export request may have {} data keys",
                Keyring::MAX_KEYS
            )));
        }
        let keyring = data_keys.iter().map(|bytes| data_key(bytes)).collect::<Result<_, _>>()?;
        let params = ExportParams { volume: VolumeId(volume), exporter, mode, steal, overlay, keyring, request_id };
        let daemon = self.daemon.clone();
        let exported = finish("export", span, async move { daemon.export(params).await }).await?;
        Ok(Response::new(ExportReply { exported: Some(exported.into()) }))
    }

    async fn unexport(&self, request: Request<UnexportRequest>) -> Result<Response<UnexportReply>, Status> {
        let request_id = request_id(&request, &request.get_ref().request_id);
        let UnexportRequest { volume, force, .. } = request.into_inner();
        let removal = if force { Removal::Force } else { Removal::IfIdle };
        let span = span("unexport", &request_id, volume);
        let daemon = self.daemon.clone();
        finish("unexport", span, async move { daemon.unexport(VolumeId(volume), removal, &request_id).await }).await?;
        Ok(Response::new(UnexportReply {}))
    }

    async fn list(&self, _: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
        let exports = self.daemon.list().await.into_iter().map(Exported::from).collect();
        Ok(Response::new(ListReply { exports }))
    }

    async fn refresh(&self, request: Request<RefreshRequest>) -> Result<Response<RefreshReply>, Status> {
        let request_id = request_id(&request, &request.get_ref().request_id);
        let volume = request.into_inner().volume;
        let span = span("refresh", &request_id, volume);
        let daemon = self.daemon.clone();
        let exported =
            finish("refresh", span, async move { daemon.refresh(VolumeId(volume), &request_id).await }).await?;
        Ok(Response::new(RefreshReply { exported: Some(exported.into()) }))
    }

    async fn rekey(&self, request: Request<RekeyRequest>) -> Result<Response<RekeyReply>, Status> {
        let request_id = request_id(&request, &request.get_ref().request_id);
        let request = request.into_inner();
        let (volume, key) = (request.volume, data_key(&request.data_key)?);
        let Some(envelope) = request.envelope.filter(|envelope| envelope.key_id == key.id().0) else {
            return Err(Status::invalid_argument("the envelope of a rekey request must be that of its data key"));
        };
        let (span, daemon) = (span("rekey", &request_id, volume), self.daemon.clone());
        finish("rekey", span, async move { daemon.rekey(VolumeId(volume), key, envelope, &request_id).await }).await?;
        Ok(Response::new(RekeyReply {}))
    }

    type FlattenStream = Pin<Box<dyn Stream<Item = Result<FlattenReply, Status>> + Send>>;

    async fn flatten(&self, request: Request<FlattenRequest>) -> Result<Response<Self::FlattenStream>, Status> {
        let request_id = request_id(&request, &request.get_ref().request_id);
        let volume = request.into_inner().volume;
        let span = span("flatten", &request_id, volume);
        let daemon = self.daemon.clone();
        let (replies, receiver) = mpsc::channel(1);
        let asked = replies.clone();
        let work = async move {
            // A slow reader misses some progress updates.
            let mut progress = |through| drop(asked.try_send(Ok(FlattenReply { through, done: false })));
            tokio::select! {
                flattened = daemon.flatten(VolumeId(volume), &request_id, &mut progress) => flattened.map(|()| true),
                () = asked.closed() => Ok(false),
                () = daemon.shutdown.cancelled() => Err(stopping()),
            }
        };
        tokio::spawn(async move {
            let last = match finish("flatten", span, work).await {
                Ok(false) => return,
                Ok(true) => Ok(FlattenReply { through: 0, done: true }),
                Err(status) => Err(status),
            };
            // The caller may have disconnected.
            let _ = replies.send(last).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

fn data_key(bytes: &[u8]) -> Result<DataKey, Status> {
    DataKey::from_bytes(bytes).ok_or_else(|| Status::invalid_argument(format!("a data key has {} bytes", DataKey::LEN)))
}

fn stopping() -> DaemonError {
    SourceError::Unreachable("the attach daemon is stopping; flatten the volume again after it has restarted".into())
        .into()
}

/// Runs the work in its own task, so that a disconnecting caller does not interrupt it.
async fn finish<T, E>(
    call: &'static str,
    span: Span,
    work: impl Future<Output = Result<T, E>> + Send + 'static,
) -> Result<T, Status>
where
    T: Send + 'static,
    E: Into<Status> + std::fmt::Display + Send + 'static,
{
    let logged = async move {
        let began = Instant::now();
        let outcome = work.await;
        if let Some(calls) = calls() {
            calls.done(call, if outcome.is_ok() { "ok" } else { "refused" }, began.elapsed());
        }
        if let Err(error) = &outcome {
            tracing::warn!(%error, "attach daemon request refused");
        }
        outcome.map_err(Into::into)
    };
    match tokio::spawn(logged.instrument(span)).await {
        Ok(outcome) => outcome,
        Err(error) => Err(Status::internal(format!("a bug in attach: {error}"))),
    }
}

/// The call counters, if the process exports metrics.
fn calls() -> Option<&'static Outcomes> {
    static CALLS: OnceLock<Option<Outcomes>> = OnceLock::new();
    CALLS.get_or_init(|| Outcomes::on_page("attach_calls", "Exports and unexports of volumes, by outcome")).as_ref()
}

fn span(call: &'static str, request_id: &str, volume: u64) -> Span {
    info_span!("attach", call, request_id, volume)
}

/// The request id from the message's field, or else from the gRPC metadata.
fn request_id<T>(request: &Request<T>, field: &str) -> String {
    if !field.is_empty() {
        return field.to_owned();
    }
    let value = request.metadata().get("x-request-id").and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

impl From<ExportStatus> for Exported {
    fn from(exported: ExportStatus) -> Self {
        let (mut device, mut socket) = (String::new(), String::new());
        match &exported.record.endpoint {
            Some(RecordedEndpoint::Device(path)) => device = path.display().to_string(),
            Some(RecordedEndpoint::Socket(path)) => socket = path.display().to_string(),
            None => {}
        }
        Self {
            volume: exported.volume.0,
            name: exported.record.name,
            exporter: exported.record.exporter,
            device,
            socket,
            size: exported.record.size,
            generation: exported.record.generation.0,
            read_only: exported.record.mode == AttachMode::ReadOnly,
            state: exported.state.to_owned(),
            overlay: exported.record.overlay,
            sector_size: exported.record.sector_size,
        }
    }
}
