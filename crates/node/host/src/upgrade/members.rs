//! Calls to one particular metadata member. `MetaClient` would fail over to another.

use std::error::Error;
use std::time::Duration;

use cairn_identity::grpc::{Untrusted, channel};
use cairn_proto::etcdserverpb::MoveLeaderRequest;
use cairn_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn_proto::meta::meta_client::MetaClient;
use cairn_proto::meta::{Member, StatusReply, StatusRequest};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// For a connection and the calls on it.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects to `address` and makes a call.
pub(super) async fn call<T>(address: &str, call: impl AsyncFnOnce(Channel) -> Result<T, Status>) -> Result<T, String> {
    let work = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
        call(channel(&endpoint, cairn_identity::installed())).await.map_err(|status| {
            match Untrusted::cause_of(&status) {
                Some(cause) => format!("{address}: {cause}"),
                // A status that the member sent has no source.
                None if status.source().is_some() => format!("cannot connect to {address}"),
                None => format!("{address}: {}", status.message()),
            }
        })
    };
    tokio::time::timeout(CALL_TIMEOUT, work).await.unwrap_or_else(|_| Err(format!("{address} does not answer")))
}

/// Succeeds only if the member follows a leader that has a quorum, and has applied all that is committed.
pub(super) async fn confirmed_status(address: &str) -> Result<StatusReply, String> {
    let status = async |channel| MetaClient::new(channel).status(StatusRequest { confirmed: true }).await;
    call(address, status).await.map(tonic::Response::into_inner)
}

/// The voters that are up to date now. `Member::healthy` stays true for seconds after a member has stopped.
pub(super) async fn answering_voters(members: &[Member]) -> Vec<u64> {
    let mut probes = JoinSet::new();
    for Member { id, address, .. } in members.iter().filter(|member| !member.learner).cloned() {
        probes.spawn(async move { confirmed_status(&address).await.is_ok_and(|s| s.member_id == id).then_some(id) });
    }
    let mut answering: Vec<u64> = probes.join_all().await.into_iter().flatten().collect();
    answering.sort_unstable();
    answering
}

/// Transfers the leadership and returns when `target` leads. A leader that just stops costs an election timeout.
pub(super) async fn move_leader(leader: &str, target: u64) -> Result<(), String> {
    let request = MoveLeaderRequest { target_id: target };
    call(leader, async |channel| MaintenanceClient::new(channel).move_leader(request).await).await.map(drop)
}
