//! `csi.v1.SnapshotMetadata`: streams the allocated ranges of a snapshot, or the changed ranges between two snapshots.
//!
//! Each call reads block status directly from the OSDs, in its own session. Snapshots are immutable, so the session needs no
//! attachment and has no generation. A stream ends successfully only after all ranges were sent.

mod calls;
mod error;
mod pages;
mod ranges;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use cairn_meta_client::MetaClient;
use cairn_proto::csi::snapshot_metadata_server::SnapshotMetadata;
use cairn_proto::csi::{
    GetMetadataAllocatedRequest, GetMetadataAllocatedResponse, GetMetadataDeltaRequest, GetMetadataDeltaResponse,
};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

pub(crate) use error::MetadataError;

use crate::call;
use crate::handles::Handles;
use calls::Calls;
use pages::Pages;

/// Maximum concurrent streams. Each has its own connections to the OSDs.
const MAX_STREAMS: usize = 32;

/// Serves `csi.v1.SnapshotMetadata`.
pub(crate) struct SnapshotMetadataService {
    meta: MetaClient,
    streams: Arc<Semaphore>,
}

impl SnapshotMetadataService {
    pub(crate) fn new(meta: MetaClient) -> Self {
        Self { meta, streams: Arc::new(Semaphore::new(MAX_STREAMS)) }
    }

    fn calls(&self, request_id: &str) -> Calls {
        let meta = self.meta.with_request_id(request_id);
        Calls { handles: Handles::new(meta.clone()), meta, streams: Arc::clone(&self.streams) }
    }
}

#[tonic::async_trait]
impl SnapshotMetadata for SnapshotMetadataService {
    type GetMetadataAllocatedStream = Pages<GetMetadataAllocatedResponse>;
    type GetMetadataDeltaStream = Pages<GetMetadataDeltaResponse>;

    async fn get_metadata_allocated(
        &self,
        request: Request<GetMetadataAllocatedRequest>,
    ) -> Result<Response<Self::GetMetadataAllocatedStream>, Status> {
        let id = call::request_id(&request);
        let (calls, request) = (self.calls(&id), request.into_inner());
        let subject = request.snapshot_id.clone();
        call::run("metadata_allocated", &id, &subject, async move { calls.allocated(&request).await }).await
    }

    async fn get_metadata_delta(
        &self,
        request: Request<GetMetadataDeltaRequest>,
    ) -> Result<Response<Self::GetMetadataDeltaStream>, Status> {
        let id = call::request_id(&request);
        let (calls, request) = (self.calls(&id), request.into_inner());
        let subject = format!("{}..{}", request.base_snapshot_id, request.target_snapshot_id);
        call::run("metadata_delta", &id, &subject, async move { calls.delta(&request).await }).await
    }
}
