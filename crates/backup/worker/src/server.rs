//! The `BackupReader` service. A caller may read only the backup of a volume that it has attached.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_client::{Backing as _, BackingError};
use cairn_identity::Peer;
use cairn_identity::stream::Stream;
use cairn_proto::backup::backup_reader_server::{BackupReader, BackupReaderServer};
use cairn_proto::backup::{Extent, ExtentsReply, RangeRequest, ReadReply};
use cairn_proto::backups::{MAX_EXTENTS_RANGE, MAX_READ};
use cairn_proto::meta::BackupSource;
use cairn_types::VolumeId;
use cairn_types::security::SecurityMode;
use futures::StreamExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::transport::server::{Connected, TcpIncoming};
use tonic::{Request, Response, Status};

use crate::Error;
use crate::readers::Direct;
use crate::session::lock;
use crate::worker::Worker;

const MAX_HANDSHAKES: usize = 256;
/// How long an attachment is trusted without asking the metadata service again.
const GRANT_LIFETIME: Duration = Duration::from_secs(10);
/// Reads up to this length are an application's, and do not wait behind the background copies.
const SMALL_READ: u64 = 1 << 20;
const MAX_SMALL_READS: usize = 64;
const MAX_LARGE_READS: usize = 16;

#[derive(Clone)]
struct Client {
    peer: Arc<Peer>,
    is_loopback: bool,
}

struct Connection(Stream, Client);

/// The backup of an attachment, and the principal that has it.
struct Grant {
    checked: Instant,
    source: BackupSource,
    principal: String,
}

struct Service {
    worker: Arc<Worker>,
    /// By volume and generation.
    grants: Mutex<BTreeMap<(u64, u64), Arc<Grant>>>,
    small_reads: Semaphore,
    large_reads: Semaphore,
}

pub(crate) async fn serve(worker: Arc<Worker>, listener: TcpListener) -> Result<(), Error> {
    let credentials = worker.meta.credentials();
    let accept = move |tcp: io::Result<TcpStream>| {
        let identity = credentials.as_ref().and_then(|own| own.current().ok().flatten());
        async move {
            let tcp = tcp.ok()?;
            let is_loopback = tcp.peer_addr().ok()?.ip().to_canonical().is_loopback();
            let (stream, peer) = cairn_identity::grpc::accept(tcp, identity.as_deref()).await.ok()?;
            Some(io::Result::Ok(Connection(stream, Client { peer: Arc::new(peer), is_loopback })))
        }
    };
    let sockets = TcpIncoming::from(listener).with_nodelay(Some(true));
    let incoming = sockets.map(accept).buffer_unordered(MAX_HANDSHAKES).filter_map(std::future::ready);
    let (small_reads, large_reads) = (Semaphore::new(MAX_SMALL_READS), Semaphore::new(MAX_LARGE_READS));
    let service = BackupReaderServer::new(Service { worker, grants: Mutex::default(), small_reads, large_reads });
    let served = tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming).await;
    served.map_err(Error::while_("the backup worker stopped serving nodes"))
}

impl Service {
    /// The caller's principal; `None` for a plaintext caller that the cluster's mode allows.
    fn authenticate(&self, client: &Client) -> Result<Option<String>, Status> {
        let (map, own) = (self.worker.maps.borrow(), self.worker.meta.credentials());
        let mode = map.security.mode.max(own.map_or(SecurityMode::Off, |own| own.mode()));
        match &*client.peer {
            Peer::Plain
                if mode != SecurityMode::Enforced && (client.is_loopback || self.worker.config.insecure_listen) =>
            {
                Ok(None)
            }
            Peer::Plain | Peer::Anonymous => {
                Err(Status::unauthenticated("the backup worker requires TLS with a client certificate"))
            }
            Peer::Verified(certificate) if map.security.admits(&certificate.caller) => {
                Ok(Some(certificate.caller.principal.to_string()))
            }
            Peer::Verified(_) => {
                Err(Status::unauthenticated("the certificate is revoked, or from a CA that has been replaced"))
            }
            Peer::Expired(_, cause) | Peer::Rejected(cause) => Err(Status::unauthenticated(cause)),
        }
    }

    async fn grant(&self, range: &RangeRequest) -> Result<Arc<Grant>, Status> {
        let key = (range.volume, range.generation);
        if let Some(grant) = lock(&self.grants).get(&key).filter(|grant| grant.checked.elapsed() < GRANT_LIFETIME) {
            return Ok(Arc::clone(grant));
        }
        let volume = self
            .worker
            .meta
            .volume(VolumeId(range.volume))
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let held = volume.attachments.into_iter().find(|held| held.generation == range.generation);
        let (held, source) = held.zip(volume.backup_source).ok_or_else(not_attached)?;
        // An attachment that a node made in plaintext belongs to that node.
        let principal = if held.principal.is_empty() { format!("node:{}", held.node) } else { held.principal };
        let (grant, mut grants) = (Arc::new(Grant { checked: Instant::now(), source, principal }), lock(&self.grants));
        grants.retain(|_, grant| grant.checked.elapsed() < GRANT_LIFETIME);
        grants.insert(key, Arc::clone(&grant));
        Ok(grant)
    }

    async fn authorize(&self, request: &Request<RangeRequest>, limit: u64) -> Result<Direct, Status> {
        let (range, client) = (request.get_ref(), request.extensions().get::<Client>().ok_or_else(not_attached)?);
        let (caller, grant) = (self.authenticate(client)?, self.grant(range).await?);
        if caller.is_some_and(|caller| caller != grant.principal) {
            return Err(not_attached());
        }
        if range.len > limit || range.offset.checked_add(range.len).is_none_or(|end| end > grant.source.size) {
            return Err(Status::out_of_range(format!("a range has at most {limit} bytes, and lies within the backup")));
        }
        Ok(Direct { worker: Arc::clone(&self.worker), source: grant.source.clone() })
    }
}

fn not_attached() -> Status {
    Status::permission_denied("the caller has no such attachment of a volume that is being restored")
}

fn status(error: BackingError) -> Status {
    match error {
        BackingError::Lost(cause) => Status::data_loss(cause),
        other => Status::unavailable(other.to_string()),
    }
}

#[tonic::async_trait]
impl BackupReader for Service {
    async fn read(&self, request: Request<RangeRequest>) -> Result<Response<ReadReply>, Status> {
        let (backup, range) = (self.authorize(&request, MAX_READ).await?, request.get_ref());
        let _permit = if range.len <= SMALL_READ { &self.small_reads } else { &self.large_reads }.acquire().await;
        Ok(Response::new(ReadReply { data: backup.read(range.offset, range.len).await.map_err(status)? }))
    }

    async fn extents(&self, request: Request<RangeRequest>) -> Result<Response<ExtentsReply>, Status> {
        let (backup, range) = (self.authorize(&request, MAX_EXTENTS_RANGE).await?, request.get_ref());
        let extents = backup.extents(range.offset, range.len).await.map_err(status)?;
        let extents =
            extents.into_iter().map(|part| Extent { offset: part.start, len: part.end - part.start }).collect();
        Ok(Response::new(ExtentsReply { extents }))
    }
}

impl Connected for Connection {
    type ConnectInfo = Client;

    fn connect_info(&self) -> Client {
        self.1.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
