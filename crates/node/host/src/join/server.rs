//! The join endpoint: a TLS listener on the first host, which has the CA key. It sends the metadata members to a host with a
//! valid token, and the reason for the refusal to any other. It changes only the list of hosts, and has the host's storage
//! keys signed.
//!
//! A readdressed host asks here for new certificates. It has no token, and presents a client certificate instead.

use std::sync::Arc;
use std::time::Duration;

use cairn_types::security::Role;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::enrolment::{Duties, Enrolment, roles_to_sign};
use super::invitations::{InvitationError, Invitations, Moment};
use super::protocol::{self, Admission, FORMAT, JoinReply, JoinRequest, JoiningHost, NodeAssignment};
use super::renewal;
use crate::cluster::Network;
use crate::orchestrator::Orchestrator;
use crate::pki::Credentials;
use crate::{Cluster, Layout, security};

/// Timeout for one connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 16;

/// Why the join endpoint cannot start.
#[derive(Debug, thiserror::Error)]
pub enum JoinServerError {
    /// It cannot listen.
    #[error("no host can join: cannot listen on {0}: {1}")]
    Listen(std::net::SocketAddr, std::io::Error),
    /// Its certificate or key cannot be used.
    #[error("no host can join: the join endpoint's certificate cannot be used: {0}")]
    Tls(String),
}

/// Serves until `shutdown`.
///
/// # Errors
/// When it cannot listen or load its certificate.
pub async fn serve(layout: Layout, network: Network, shutdown: CancellationToken) -> Result<(), JoinServerError> {
    let acceptor = TlsAcceptor::from(Arc::new(server_config(&layout)?));
    let address = network.join_address();
    let listener = TcpListener::bind(address).await.map_err(|error| JoinServerError::Listen(address, error))?;
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // Serializes updates of the host list.
    let locked_layout = Arc::new(tokio::sync::Mutex::new(layout));
    loop {
        // At the connection limit, further clients wait in the listen queue.
        let next = async {
            let permit = Arc::clone(&permits).acquire_owned().await;
            (listener.accept().await, permit)
        };
        let accepted = tokio::select! {
            accepted = next => accepted,
            () = shutdown.cancelled() => return Ok(()),
        };
        let (Ok((stream, peer)), Ok(permit)) = accepted else {
            // Most likely out of file descriptors, which is transient.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let (acceptor, locked_layout) = (acceptor.clone(), Arc::clone(&locked_layout));
        tokio::spawn(async move {
            let outcome = tokio::time::timeout(REQUEST_TIMEOUT, receive(acceptor, stream, &locked_layout)).await;
            match outcome {
                Ok(Ok(result)) => tracing::info!(%peer, result, "host join request handled"),
                Ok(Err(error)) => tracing::warn!(%peer, %error, "host join request failed"),
                Err(_) => tracing::warn!(%peer, "host join request timed out"),
            }
            drop(permit);
        });
    }
}

async fn receive(
    acceptor: TlsAcceptor,
    stream: TcpStream,
    locked_layout: &tokio::sync::Mutex<Layout>,
) -> std::io::Result<String> {
    let mut stream = acceptor.accept(stream).await?;
    let request: JoinRequest = match protocol::read(&mut stream, "the join request").await? {
        Ok(request) => request,
        Err(unsupported) => {
            let refused =
                format!("on the first host: {unsupported}; or join with the release that the first host runs");
            protocol::write(&mut stream, &JoinReply { format: FORMAT, welcome: None, refused }).await?;
            return Err(std::io::Error::other(unsupported));
        }
    };
    let host = request.host.clone();
    let user = stream.get_ref().1.peer_certificates().and_then(|chain| renewal::user_of(chain.first()?));
    let outcome = answer(&*locked_layout.lock().await, &request, user.as_deref()).await;
    let result = match &outcome {
        Ok(_) => format!("`{}` at {} was admitted", host.node, host.address),
        Err(why) => format!("a host at {} was refused: {why}", host.address),
    };
    let (admission, refused) = match outcome {
        Ok(admission) => (Some(admission), String::new()),
        Err(why) => (None, why),
    };
    protocol::write(&mut stream, &JoinReply { format: FORMAT, welcome: admission, refused }).await?;
    Ok(result)
}

/// `user`: the name in the client's certificate, if it has presented one.
async fn answer(layout: &Layout, request: &JoinRequest, user: Option<&str>) -> Result<Admission, String> {
    let cluster = Cluster::load(layout).map_err(|error| error.to_string())?.ok_or("the cluster is being removed")?;
    let host = &request.host;
    let registered = match Invitations::load(layout).map_err(refusal_text)?.conflicts_with(host) {
        true => renewal::registered_addresses(layout, &cluster).await,
        false => [].into(),
    };
    let mode = security::mode(layout).map_err(|error| format!("on the first host: {error}"))?;
    let mut members = cluster.members.iter().filter_map(|member| member.address.parse::<std::net::SocketAddr>().ok());
    let member = members.any(|member| member.ip() == host.address);
    // The metadata members' hosts run the control plane.
    let duties = Duties { member, control_plane: cluster.orchestrator.is_some() && (member || host.control_plane) };
    let keys = request.enrolment.as_ref();
    let admit = |list: &mut Invitations| {
        list.follow_moves(host, &registered);
        if let Some(user) = user {
            return Ok((Some(renewal::issue(layout, &cluster, list, host, user)?), None));
        }
        let (known, trust) = (list.has_host(&host.node), list.trust(&request.secret));
        list.admit(&request.secret, host, &Moment::now())?;
        let roles = roles_to_sign(keys, mode, trust, duties).map_err(InvitationError::NotAssignable)?;
        let keys = keys.filter(|_| !roles.is_empty());
        if let Some(key) = keys.and_then(|keys| keys.key(Role::Node)) {
            list.bind_key(&host.node, key, trust, known)?;
        }
        let seat = match keys.is_some_and(|keys| keys.joined) {
            true => None,
            false => assign_node(layout, &cluster, list, host, duties).map_err(InvitationError::NotAssignable)?,
        };
        Ok((seat, keys.map(|keys| (keys, trust, roles))))
    };
    let (seat, to_sign) = Invitations::change(layout, admit).map_err(refusal_text)?;
    let enrolment = match to_sign {
        Some((keys, trust, roles)) => Some(Enrolment::sign(layout, &cluster, &host.node, keys, (trust, &roles)).await?),
        None => None,
    };
    let authority = std::fs::read_to_string(layout.pki().join("ca.crt")).map_err(|error| error.to_string())?;
    Ok(Admission { members: cluster.members, authority, seat, enrolment })
}

/// Assigns the host its part of the orchestrator.
fn assign_node(
    layout: &Layout,
    cluster: &Cluster,
    list: &mut Invitations,
    host: &JoiningHost,
    duties: Duties,
) -> Result<Option<NodeAssignment>, String> {
    let JoiningHost { node, address, control_plane } = host;
    let Some(Orchestrator { networks, load_balancer_pool, .. }) = cluster.orchestrator.clone() else {
        let refusal = "it was created without --orchestrator and has no control plane; join without --control-plane";
        return if *control_plane { Err(refusal.to_owned()) } else { Ok(None) };
    };
    networks.check(node, *address)?;
    let pods = list.share(node, &networks).ok_or_else(|| {
        format!(
            "every /24 of the pod network {} is assigned; free one with `cairn token forget` for a removed host",
            networks.pods
        )
    })?;
    let control_plane = duties.control_plane;
    let credentials =
        Credentials::issue(layout, node, *address, &networks, control_plane).map_err(|error| error.to_string())?;
    Ok(Some(NodeAssignment { control_plane, pods, networks, load_balancer_pool, credentials }))
}

fn refusal_text(error: InvitationError) -> String {
    error.to_string()
}

fn server_config(layout: &Layout) -> Result<ServerConfig, JoinServerError> {
    let wrong = |error: &dyn std::fmt::Display| JoinServerError::Tls(error.to_string());
    let pki = layout.pki();
    let mut chain = Vec::new();
    for file in ["door.crt", "ca.crt"] {
        chain.push(CertificateDer::from_pem_file(pki.join(file)).map_err(|error| wrong(&error))?);
    }
    let key = PrivateKeyDer::from_pem_file(pki.join("door.key")).map_err(|error| wrong(&error))?;
    let (provider, mut roots) = (Arc::new(rustls::crypto::ring::default_provider()), RootCertStore::empty());
    roots.add(chain[1].clone()).map_err(|error| wrong(&error))?;
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
    let clients = clients.allow_unauthenticated().build().map_err(|error| wrong(&error))?;
    ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| wrong(&error))?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)
        .map_err(|error| wrong(&error))
}
