//! Cluster discovery for members that are all started with the same peer list, as in a Kubernetes StatefulSet. A new
//! directory finds out here whether to join a cluster or to bootstrap one.
//!
//! Only the first peer in the list bootstraps, as a cluster of one; the others then join one at a time. It bootstraps only
//! after every other peer has reported that it is new too: an unreachable peer may hold the cluster's data, and a second
//! cluster must not start. Until the decision is made, a new member rejects every call with the reason `NEW_MEMBER`.
//!
//! Members may be scheduled away from their directories, and then all look new although nothing is lost. So a member neither
//! bootstraps nor reports itself as new if a sibling of its directory shows that a cluster exists: another member's
//! directory, or a marker file from the deployment. An administrator removes that to confirm that the cluster is gone.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use cairn_meta_raft::StoreError;
use cairn_proto::meta::meta_client::MetaClient;
use cairn_proto::meta::{StatusReply, StatusRequest};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server};

use crate::access::Access;
use crate::config::Config;
use crate::disk::MemberFile;
use crate::services::errors::REASON;

/// Pause between two rounds of queries.
const PAUSE: Duration = Duration::from_millis(200);
/// Timeout of a query to one peer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long open calls may take to finish after the decision.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// The reason that a new member gives for refusing every call.
const NEW: &str = "NEW_MEMBER";
/// A marker file in a sibling of the member's directory. It shows that a cluster exists, wherever its members' directories
/// are. Its first line says how to remove it.
const MARK: &str = "CLUSTER";

/// What a new member does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Startup {
    /// Bootstrap a cluster.
    Begin,
    /// Join a cluster, replacing this member; 0: replacing none.
    Join { replace: u64 },
}

/// A peer's response.
#[derive(Clone, Debug)]
enum PeerStatus {
    /// It is new too.
    New,
    /// It is a member, and a quorum confirmed its status.
    Member(Box<StatusReply>),
    /// No reliable response.
    Nothing,
}

/// Waits until it is known whether to bootstrap or to join, and updates `config` accordingly.
///
/// # Errors
/// When the listener cannot be used.
pub(crate) async fn discover(config: &mut Config, listener: &TcpListener) -> std::io::Result<()> {
    let own = if config.advertise.is_empty() { config.listen.clone() } else { config.advertise.clone() };
    let others: Vec<String> = config.peers.iter().filter(|peer| **peer != own).cloned().collect();
    let is_first = config.peers.first() == Some(&own);
    let decided = CancellationToken::new();
    let deciding = async {
        let startup = decide(config, &own, is_first, &others).await;
        decided.cancel();
        startup
    };
    let (startup, answered) = tokio::join!(deciding, answer(config, listener, decided.clone()));
    answered?;
    match startup {
        Startup::Begin => (config.id, config.members) = (1, vec![(1, own)]),
        Startup::Join { replace } => (config.join, config.replace) = (others, replace),
    }
    Ok(())
}

async fn decide(config: &Config, own: &str, is_first: bool, others: &[String]) -> Startup {
    let mut complained = (Vec::new(), None);
    loop {
        let said = futures::future::join_all(others.iter().map(|other| ask(other, config))).await;
        let trace = find_cluster_evidence(&config.dir);
        if let Some(startup) = decide_startup(own, is_first && trace.is_none(), &said) {
            return startup;
        }
        let silent = others.iter().zip(&said).filter(|(_, said)| matches!(said, PeerStatus::Nothing));
        let complaint = (silent.map(|(other, _)| other).collect(), trace);
        if complaint != complained {
            log_waiting(&complaint.0, complaint.1.as_deref());
            complained = complaint;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn log_waiting(silent: &[&String], trace: Option<&str>) {
    match trace {
        Some(trace) => {
            tracing::warn!(?silent, reason = %trace, "new metadata member is waiting for an existing cluster")
        }
        None => tracing::info!(
            ?silent,
            "new metadata member is waiting for a quorum of an existing cluster, or for all peers to report that they are new"
        ),
    }
}

/// Searches the siblings of `dir` for evidence of an existing cluster, and returns it with a remedy. A directory that cannot
/// be read is ignored: it does not belong to this deployment.
fn find_cluster_evidence(dir: &Path) -> Option<String> {
    let folder = std::path::absolute(dir).ok()?.parent()?.to_owned();
    let mut others: Vec<_> = std::fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path()).collect();
    others.sort();
    others.iter().find_map(|other| cluster_evidence_in(other))
}

fn cluster_evidence_in(other: &Path) -> Option<String> {
    let place = other.display();
    if other.join(MARK).exists() {
        let text = std::fs::read_to_string(other.join(MARK)).unwrap_or_default();
        let how = text.lines().next().unwrap_or_default();
        return Some(format!(
            "{place}/{MARK} shows that a cluster exists; start its members on the hosts that have their directories, or \
             restore a backup; if that cluster is permanently gone, remove the file: {how}"
        ));
    }
    let whose = match MemberFile::load(other) {
        Ok(Some(file)) if !file.is_over() => format!("member {}", file.member),
        Err(StoreError::Corrupt { .. } | StoreError::NewerFormat { .. }) => "a member".to_owned(),
        _ => return None,
    };
    Some(format!(
        "{place} is the directory of {whose} of an existing cluster; start that member here, and this one on the host that has \
         its own directory; if that cluster is permanently gone, delete the directory"
    ))
}

/// Decides from the peers' responses. `None`: ask them again.
fn decide_startup(own: &str, may_begin: bool, said: &[PeerStatus]) -> Option<Startup> {
    let lives = said.iter().find_map(|said| match said {
        PeerStatus::Member(status) if !status.cluster_id.is_empty() => Some(status),
        _ => None,
    });
    if let Some(status) = lives {
        return Some(Startup::Join { replace: predecessor(own, status) });
    }
    (may_begin && said.iter().all(|said| matches!(said, PeerStatus::New))).then_some(Startup::Begin)
}

/// The member that had this address and lost its directory. A learner at this address is this member itself, from an earlier
/// join request.
fn predecessor(own: &str, status: &StatusReply) -> u64 {
    let mut here = status.members.iter().filter(|member| member.address == own);
    match here.clone().any(|member| member.learner) {
        true => 0,
        false => here.next().map_or(0, |member| member.id),
    }
}

async fn ask(other: &str, config: &Config) -> PeerStatus {
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{other}")) else { return PeerStatus::Nothing };
    let endpoint = endpoint.connect_timeout(QUERY_TIMEOUT).timeout(QUERY_TIMEOUT);
    let mut client = MetaClient::new(cairn_identity::grpc::channel(&endpoint, config.credentials.clone()));
    match client.status(StatusRequest { confirmed: true }).await {
        Ok(status) => PeerStatus::Member(Box::new(status.into_inner())),
        Err(status) if status.metadata().get(REASON).is_some_and(|reason| reason == NEW) => PeerStatus::New,
        Err(_) => PeerStatus::Nothing,
    }
}

/// Tells every caller that this member is new, until the decision is made. Clients treat it as unavailable.
async fn answer(config: &Config, listener: &TcpListener, decided: CancellationToken) -> std::io::Result<()> {
    let twin = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
    let access = Access::new(config.credentials.clone(), tokio::sync::watch::channel(Default::default()).1);
    let incoming = access.incoming(TcpListener::from_std(twin)?);
    let mut routes = Routes::default();
    let router = routes.axum_router_mut();
    let dir = config.dir.clone();
    *router = std::mem::take(router).fallback(async move || refusal(&dir).into_http::<Body>());
    let over = decided.clone().cancelled_owned();
    let serving = Server::builder().add_routes(routes).serve_with_incoming_shutdown(incoming, over);
    let stop_timeout = async {
        decided.cancelled().await;
        tokio::time::sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        served = serving => served.map_err(std::io::Error::other),
        () = stop_timeout => Ok(()),
    }
}

/// Without the reason trailer, peers do not count this member as new, and so do not bootstrap.
fn refusal(dir: &Path) -> Status {
    if let Some(trace) = find_cluster_evidence(dir) {
        return Status::unavailable(format!("this metadata member is new, and waits for a cluster: {trace}"));
    }
    let mut status = Status::unavailable("this metadata member is new, and waits for its peers; use another member");
    status.metadata_mut().insert(REASON, MetadataValue::from_static(NEW));
    status
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta::Member;

    use super::*;

    fn member(of: &str, members: &[(u64, &str, bool)]) -> PeerStatus {
        let member = |(id, address, learner): &(u64, &str, bool)| Member {
            id: *id,
            address: (*address).to_owned(),
            learner: *learner,
            ..Member::default()
        };
        let members = members.iter().map(member).collect();
        PeerStatus::Member(Box::new(StatusReply { cluster_id: of.to_owned(), members, ..StatusReply::default() }))
    }

    #[test]
    fn a_cluster_begins_once_and_only_where_nobody_can_have_one() {
        let begins = |is_first, said: &[PeerStatus]| decide_startup("a:1", is_first, said) == Some(Startup::Begin);
        assert!(begins(true, &[PeerStatus::New, PeerStatus::New]) && begins(true, &[]));
        assert!(!begins(false, &[PeerStatus::New, PeerStatus::New]), "the first one does");
        assert!(!begins(true, &[PeerStatus::New, PeerStatus::Nothing]), "who is away may have one");
        assert!(!begins(true, &[PeerStatus::New, member("", &[])]), "somebody is about to");
    }

    #[test]
    fn a_new_directory_takes_the_place_of_the_lost_one() {
        let joins = |members| match decide_startup(
            "a:1",
            true,
            &[PeerStatus::New, PeerStatus::Nothing, member("c", members)],
        ) {
            Some(Startup::Join { replace }) => replace,
            other => panic!("{other:?}"),
        };
        assert_eq!(joins(&[(1, "a:1", false), (2, "b:1", false)]), 1);
        assert_eq!(joins(&[(2, "b:1", false)]), 0, "the cluster grows");
        assert_eq!(joins(&[(1, "a:1", false), (4, "a:1", true)]), 0, "it had begun to");
    }
}
