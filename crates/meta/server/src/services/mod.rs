//! The gRPC services. Each converts a request into a command, a query or a call to the leader, and converts the result into a
//! response. They make no decisions. `errors` maps every error to a status.

pub(crate) mod activity;
mod backup;
mod backups;
pub(crate) mod cluster;
pub(crate) mod errors;
mod extensions;
mod health;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod meta;
mod origin;
mod preempt;
pub(crate) mod raft;
pub(crate) mod security;
mod snapshots;
mod tenants;
mod trash;
pub(crate) mod upgrade;
pub(crate) mod watch;
mod wording;

use cairn_proto::etcdserverpb::ResponseHeader;
use tokio::sync::watch::Receiver;
use tonic::Request;
use uuid::Uuid;

pub(crate) use self::origin::Origin;
use crate::gateway::Gateway;

/// The metadata key that carries a request's id from service to service.
const REQUEST_ID: &str = "x-request-id";

/// Builds the header of every etcd API response.
#[derive(Clone)]
pub(crate) struct Headers {
    pub(crate) member: u64,
    pub(crate) cluster: Receiver<Uuid>,
    pub(crate) gateway: Gateway,
}

impl Headers {
    /// etcd numbers clusters with 64 bits: the first half of the uuid.
    pub(crate) fn at(&self, revision: i64) -> Option<ResponseHeader> {
        let (cluster_id, _) = self.cluster.borrow().as_u64_pair();
        let raft_term = self.gateway.leadership().role.term;
        Some(ResponseHeader { cluster_id, member_id: self.member, revision, raft_term })
    }
}

/// The request's id, or a new id if it has none.
pub(crate) fn request_id<T>(request: &Request<T>) -> String {
    let given = request.metadata().get(REQUEST_ID).and_then(|value| value.to_str().ok());
    // The id is untrusted and is logged, so bound its length. Its type allows only printable characters.
    given.filter(|id| !id.is_empty() && id.len() <= 128).map_or_else(|| Uuid::new_v4().to_string(), str::to_owned)
}
