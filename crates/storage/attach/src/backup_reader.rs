//! Reads the backup of a volume that is being restored, through the worker that has the lease of its target.

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_client::{Backing, BackingError};
use cairn_meta_client::MetaClient;
use cairn_proto::backup::RangeRequest;
use cairn_proto::backup::backup_reader_client::BackupReaderClient;
use cairn_proto::backups::MAX_READ;
use cairn_proto::meta::BackupSource;
use cairn_types::security::Role;
use cairn_types::{Generation, VolumeId};
use tokio::sync::Mutex;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Finds a worker that has hung or whose host is gone.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Longer than the worker retries its bucket, so that its error arrives.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

type Client = BackupReaderClient<Channel>;

pub(crate) struct BackupReader {
    meta: MetaClient,
    volume: VolumeId,
    generation: Generation,
    source: BackupSource,
    /// The worker's address and client, until a call to it fails.
    worker: Mutex<Option<(String, Client)>>,
}

impl BackupReader {
    pub(crate) fn new(meta: MetaClient, volume: VolumeId, generation: Generation, source: BackupSource) -> Self {
        Self { meta, volume, generation, source, worker: Mutex::default() }
    }

    async fn worker(&self) -> Result<(String, Client), BackingError> {
        let mut known = self.worker.lock().await;
        if let Some(worker) = &*known {
            return Ok(worker.clone());
        }
        let state = self.meta.backup_state().await.map_err(|error| BackingError::Unavailable(error.to_string()))?;
        let absent =
            || BackingError::Unavailable(format!("no backup worker runs for the target `{}`", self.source.target));
        let address = state.live_lease(&self.source.target).ok_or_else(absent)?.address.clone();
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| BackingError::Unavailable(format!("the backup worker has the invalid address `{address}`")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(CALL_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(2 * PING_INTERVAL);
        let channel = cairn_identity::grpc::channel_to(Role::BackupWorker, &endpoint, self.meta.credentials());
        let client = Client::new(channel).max_decoding_message_size(2 * MAX_READ as usize);
        Ok(known.insert((address, client)).clone())
    }

    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        (offset, len): (u64, u64),
        call: impl FnOnce(Client, RangeRequest) -> F,
    ) -> Result<T, BackingError> {
        let (address, client) = self.worker().await?;
        match call(client, RangeRequest { volume: self.volume.0, generation: self.generation.0, offset, len }).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) if status.code() == Code::DataLoss => Err(BackingError::Lost(status.message().to_owned())),
            Err(status) => {
                *self.worker.lock().await = None;
                let cause =
                    cairn_identity::grpc::Untrusted::cause_of(&status).unwrap_or_else(|| status.message().to_owned());
                Err(BackingError::Unavailable(format!("the backup worker at {address}: {cause}")))
            }
        }
    }
}

#[async_trait]
impl Backing for BackupReader {
    fn size(&self) -> u64 {
        self.source.size
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, BackingError> {
        let data =
            self.call((offset, len), |mut client, request| async move { client.read(request).await }).await?.data;
        let short = || BackingError::Unavailable("the backup worker answered with another length".to_owned());
        Some(data).filter(|data| data.len() as u64 == len).ok_or_else(short)
    }

    async fn extents(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BackingError> {
        let reply =
            self.call((offset, len), |mut client, request| async move { client.extents(request).await }).await?;
        let within = |at: u64| at.clamp(offset, offset + len);
        Ok(reply.extents.iter().map(|part| within(part.offset)..within(part.offset.saturating_add(part.len))).collect())
    }
}
