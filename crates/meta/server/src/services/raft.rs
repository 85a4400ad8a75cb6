//! The gRPC service for other members: handshakes, Raft message streams, and calls forwarded to the leader.

use std::sync::Arc;

use cairn_meta_core::upgrade;
use cairn_proto::meta::{ChangeMemberReply, ChangeMemberRequest, ReportOsdReply, ReportOsdRequest};
use cairn_proto::meta_raft::raft_server::Raft;
use cairn_proto::meta_raft::{
    GetConditionsReply, GetConditionsRequest, Hello, LeaseQuestion, LeaseTimes, PeerFrame, RequireVersionReply,
    RequireVersionRequest, SendReply, Welcome,
};
use cairn_types::ClusterVersion;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::errors;
use crate::disk::DiskSpace;
use crate::driver::FromPeer;
use crate::gateway::Gateway;
use crate::leader::Leader;
use crate::peers::{Exclusion, Peers, Refused};

pub(crate) struct RaftService {
    pub(crate) disk_space: DiskSpace,
    pub(crate) peers: Arc<Peers>,
    pub(crate) gateway: Gateway,
    pub(crate) leader: Leader,
    pub(crate) driver: mpsc::Sender<FromPeer>,
    /// The newest cluster version that this build supports.
    pub(crate) supported: ClusterVersion,
    pub(crate) stop: CancellationToken,
}

impl RaftService {
    async fn admit(&self, hello: &Hello) -> Result<(), Refused> {
        let admitted = self.peers.admit_caller(hello, &self.gateway).await;
        if let Err(refused) = &admitted {
            tracing::warn!(member = hello.from, reason = %refused.words, "rejecting connection from another metadata member");
        }
        admitted
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn greet(&self, request: Request<Hello>) -> Result<Response<Welcome>, Status> {
        let hello = request.into_inner();
        let (refused, end) = self.admit(&hello).await.err().map_or_else(Default::default, |r| (r.words, r.end));
        let own = self.peers.hello(hello.from, &self.gateway);
        let (removed, lost_memory, remembered) = match end {
            None => (false, false, 0),
            Some(Exclusion::Removed) => (true, false, 0),
            Some(Exclusion::LostMemory) => (false, true, 0),
            Some(Exclusion::OlderCopy { synced }) => (false, true, synced),
        };
        Ok(Response::new(Welcome { hello: Some(own), refused, removed, lost_memory, remembered }))
    }

    async fn get_conditions(&self, _: Request<GetConditionsRequest>) -> Result<Response<GetConditionsReply>, Status> {
        Ok(Response::new(GetConditionsReply { conditions: self.disk_space.condition().await.into_iter().collect() }))
    }

    async fn send(&self, request: Request<Streaming<PeerFrame>>) -> Result<Response<SendReply>, Status> {
        let mut frames = request.into_inner();
        let first = frames.message().await?.unwrap_or_default();
        let hello = first
            .hello
            .clone()
            .ok_or_else(|| Status::invalid_argument("the first frame of a Raft stream must identify the caller"))?;
        self.admit(&hello).await.map_err(|refused| Status::failed_precondition(refused.words))?;
        let from = hello.from;
        self.peers.hear(from, &first);
        while let Some(Some(frame)) = self.stop.run_until_cancelled(frames.message()).await.transpose()? {
            if self.peers.is_removed(from) {
                return Err(Status::failed_precondition(format!("member {from} was removed from this cluster")));
            }
            self.peers.hear(from, &frame);
            if !frame.messages.is_empty() {
                let input = FromPeer::Messages { from, messages: frame.messages };
                self.driver
                    .send(input)
                    .await
                    .map_err(|_| Status::unavailable("this metadata member is shutting down"))?;
            }
        }
        Ok(Response::new(SendReply {}))
    }

    async fn require_version(
        &self,
        request: Request<RequireVersionRequest>,
    ) -> Result<Response<RequireVersionReply>, Status> {
        let RequireVersionRequest { hello, version } = request.into_inner();
        // Skip the older-copy check of `admit_caller`: the peer's frames may have overtaken this hello.
        let admitted = self.peers.admit(&hello.unwrap_or_default(), &self.gateway).await;
        admitted.map_err(|refused| Status::failed_precondition(refused.words))?;
        let version = ClusterVersion::from_wire(version);
        upgrade::admit("this member", self.supported, version).map_err(|refusal| errors::status(refusal.into()))?;
        let required = self.gateway.require_version(version).await.map_err(errors::status)?;
        Ok(Response::new(RequireVersionReply { version: required.0 }))
    }

    async fn ask_leases(&self, request: Request<LeaseQuestion>) -> Result<Response<LeaseTimes>, Status> {
        let question = request.into_inner();
        let times = self.leader.lease_times_here(question).await.map_err(errors::status)?;
        times.map(Response::new).ok_or_else(not_leading)
    }

    async fn report_osd(&self, request: Request<ReportOsdRequest>) -> Result<Response<ReportOsdReply>, Status> {
        let reply = self.leader.handle_osd_report_here(request.into_inner()).await.map_err(errors::status)?;
        reply.map(Response::new).ok_or_else(not_leading)
    }

    async fn change_member(
        &self,
        request: Request<ChangeMemberRequest>,
    ) -> Result<Response<ChangeMemberReply>, Status> {
        let reply = self.leader.change_member_here(&request.into_inner()).await.map_err(errors::status)?;
        reply.map(Response::new).ok_or_else(not_leading)
    }
}

fn not_leading() -> Status {
    Status::failed_precondition("this metadata member is not the leader")
}
