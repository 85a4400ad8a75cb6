//! The `Upgrade` gRPC service.

use std::collections::BTreeMap;

use cairn_proto::meta::upgrade_server::Upgrade;
use cairn_proto::meta::{
    AbortFinalizeReply, AbortFinalizeRequest, AnnounceReply, AnnounceRequest, FinalizeReply, FinalizeRequest,
    UpgradeStatusReply, UpgradeStatusRequest,
};
use cairn_types::ClusterVersion;
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::Origin;
use super::errors::status;
use crate::upgrade::Upgrader;

pub(crate) struct UpgradeService {
    pub(crate) upgrader: Upgrader,
    /// The members' addresses, by id.
    pub(crate) addresses: watch::Receiver<BTreeMap<u64, String>>,
    pub(crate) stop: CancellationToken,
}

/// The newest cluster version that the caller's build supports.
pub(crate) fn supported_by<T>(request: &Request<T>) -> ClusterVersion {
    let header = request.metadata().get(cairn_proto::VERSION_HEADER);
    ClusterVersion::from_wire(header.and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0))
}

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    type AnnounceStream = BoxStream<'static, Result<AnnounceReply, Status>>;

    async fn announce(&self, request: Request<AnnounceRequest>) -> Result<Response<Self::AnnounceStream>, Status> {
        let announced =
            self.upgrader.announcements.add(request.into_inner()).map_err(|refusal| status(refusal.into()))?;
        let mut addresses = self.addresses.clone();
        addresses.mark_changed();
        // The stream owns the announcement, and is dropped when the daemon's connection closes.
        let replies = futures::stream::unfold((addresses, announced), async |(mut addresses, announced)| {
            addresses.changed().await.ok()?;
            let members = addresses.borrow_and_update().values().cloned().collect();
            Some((Ok(AnnounceReply { members }), (addresses, announced)))
        });
        Ok(Response::new(replies.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn get_upgrade_status(
        &self,
        _: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatusReply>, Status> {
        self.upgrader.status().await.map(Response::new).map_err(status)
    }

    async fn finalize(&self, request: Request<FinalizeRequest>) -> Result<Response<FinalizeReply>, Status> {
        let origin = Origin::of(&request);
        let finalized = self.upgrader.finalize(request.into_inner()).await.map_err(status);
        origin.audit(&self.upgrader.gateway, "finalize-upgrade", "", &finalized).await;
        finalized.map(Response::new)
    }

    async fn abort_finalize(&self, _: Request<AbortFinalizeRequest>) -> Result<Response<AbortFinalizeReply>, Status> {
        self.upgrader.abort().await.map(Response::new).map_err(status)
    }
}
