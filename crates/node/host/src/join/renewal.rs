//! New certificates for a readdressed host, from the first host. The request is a join request without a secret, sent
//! with a client certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cairn_proto::meta::ListNodesRequest;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::task::JoinSet;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::client::{JoinError, ask, client_config};
use super::invitations::{InvitationError, Invitations};
use super::protocol::{JoiningHost, NodeAssignment};
use crate::orchestrator::Orchestrator;
use crate::pki::{self, CONTROLLERS_USER, Credentials};
use crate::{Cluster, Layout, security};

/// For the metadata service to list the hosts. One silent member costs 2 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// Each host's addresses as its OSDs and its attach daemon have registered them. Empty if the cluster does not answer.
pub(crate) async fn registered_addresses(layout: &Layout, cluster: &Cluster) -> BTreeMap<String, Vec<IpAddr>> {
    let lookup = async {
        let client = security::client(layout, &cluster.meta_endpoints()).ok()?;
        let mut hosts: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for osd in client.map_once().await.ok()?.osds.values().filter(|osd| osd.up) {
            let addresses = osd.addresses.iter().filter_map(|address| address.strip_prefix("tcp:")?.parse().ok());
            hosts.entry(osd.location.host.clone()).or_default().extend(addresses.map(|at: SocketAddr| at.ip()));
        }
        for node in client.list_nodes(ListNodesRequest {}).await.ok()?.nodes {
            let addresses = node.addresses.iter().filter_map(|address| address.parse::<IpAddr>().ok());
            hosts.entry(node.name).or_default().extend(addresses);
        }
        Some(hosts)
    };
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok().flatten().unwrap_or_default()
}

/// Asks the first host. No host stores which one that is, so the members' hosts are tried, and then all others.
pub(crate) async fn request_certificates(
    layout: &Layout,
    cluster: &Cluster,
    host: &JoiningHost,
) -> Result<Credentials, String> {
    let authority = pki::authority_hash(layout).map_err(|error| error.to_string())?;
    let identity = layout.pki().join(if host.control_plane { "controllers" } else { "node" });
    let unusable = |error: &dyn std::fmt::Display| format!("cannot use {}.crt and .key: {error}", identity.display());
    let certificate = CertificateDer::from_pem_file(identity.with_extension("crt")).map_err(|e| unusable(&e))?;
    let key = PrivateKeyDer::from_pem_file(identity.with_extension("key")).map_err(|e| unusable(&e))?;
    let tls = client_config(authority).with_client_auth_cert(vec![certificate], key).map_err(|e| unusable(&e))?;

    let members = cluster.members.iter().filter(|member| !cluster.own_members.contains(&member.id));
    let endpoint_beside = |at: SocketAddr| Some(SocketAddr::new(at.ip(), at.port().checked_add(1)?));
    let endpoints: BTreeSet<SocketAddr> =
        members.filter_map(|member| endpoint_beside(member.address.parse().ok()?)).collect();
    if let Some(outcome) = ask_all(&endpoints, &tls, host).await {
        return outcome;
    }
    let port = cluster.network.as_ref().map_or(0, |network| network.join_address().port());
    let hosts = registered_addresses(layout, cluster).await.into_iter().filter(|(name, _)| *name != host.node);
    let others = hosts.flat_map(|(_, addresses)| addresses).map(|address| SocketAddr::new(address, port));
    let others = others.filter(|endpoint| !endpoints.contains(endpoint)).collect();
    ask_all(&others, &tls, host).await.unwrap_or_else(|| {
        let tried: Vec<String> = endpoints.union(&others).map(ToString::to_string).collect();
        Err(format!(
            "the new address needs new certificates, and the first host, where `cairn init` ran, does not answer (tried \
             {}); start it, then repeat this command",
            tried.join(", ")
        ))
    })
}

/// `None`: none of them is the first host.
async fn ask_all(
    endpoints: &BTreeSet<SocketAddr>,
    tls: &rustls::ClientConfig,
    host: &JoiningHost,
) -> Option<Result<Credentials, String>> {
    let mut requests = JoinSet::new();
    for endpoint in endpoints.iter().copied() {
        let (tls, host) = (tls.clone(), host.clone());
        requests.spawn(async move { ask(endpoint, tls, &[], &host, None).await });
    }
    while let Some(reply) = requests.join_next().await {
        return Some(match reply.ok()? {
            Ok(admission) => admission
                .seat
                .map(|assignment| assignment.credentials)
                .ok_or("the first host sent no certificates".into()),
            Err(JoinError::Unreachable { .. } | JoinError::WrongCluster(_)) => continue,
            // Release 0.1.0 ignores the client certificate, and finds no token.
            Err(JoinError::Refused(why)) if why.contains("did not make that token") => {
                Err("the first host's release cannot renew certificates; run `cairn upgrade host` there first".into())
            }
            Err(error) => Err(error.to_string()),
        });
    }
    None
}

/// The common name of a certificate that the TLS handshake has verified.
pub(super) fn user_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?.to_owned();
    Some(name)
}

/// On the first host. A worker gets only its own agent's certificate; an API server's goes only to the control plane.
pub(super) fn issue(
    layout: &Layout,
    cluster: &Cluster,
    list: &mut Invitations,
    host: &JoiningHost,
    user: &str,
) -> Result<NodeAssignment, InvitationError> {
    let refused = InvitationError::NotAssignable;
    host.check()?;
    let JoiningHost { node, address, control_plane } = host.clone();
    if user != CONTROLLERS_USER && (control_plane || user != format!("system:node:{node}")) {
        return Err(refused(format!("the certificate of `{user}` does not allow readdressing host `{node}`")));
    }
    let Some(Orchestrator { networks, load_balancer_pool, .. }) = cluster.orchestrator.clone() else {
        return Err(refused("it was created without --orchestrator, and issues no certificates".to_owned()));
    };
    let pods = list.has_host(&node).then(|| list.share(&node, &networks)).flatten();
    let pods = pods.ok_or_else(|| refused(format!("it has no host `{node}`; `cairn join` adds one")))?;
    networks.check(&node, address).map_err(refused)?;
    list.move_host(host)?;
    let credentials = Credentials::issue(layout, &node, address, &networks, control_plane);
    let credentials = credentials.map_err(|error| refused(error.to_string()))?.server_certificates();
    Ok(NodeAssignment { control_plane, pods, networks, load_balancer_pool, credentials })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Network;
    use crate::orchestrator::Networks;

    #[test]
    fn a_worker_renews_only_its_own_certificate() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let network = Network { address: [192, 0, 2, 1].into(), base_port: 7400, insecure_listen: true, door: true };
        let networks = Networks { pods: "10.244.0.0/16".parse().unwrap(), services: "10.96.0.0/16".parse().unwrap() };
        let orchestrator = Orchestrator::first(&network, networks, None);
        pki::create_multi_host_ca(&layout).unwrap();
        pki::ensure(&layout, "a", &orchestrator).unwrap();
        let mut cluster = Cluster::of_host("a".into(), ("z".into(), "r".into()), Vec::new(), network);
        cluster.orchestrator = Some(orchestrator);
        let mut list = Invitations::default();
        list.add_first_host("a", [192, 0, 2, 1].into());
        list.add_first_host("b", [192, 0, 2, 2].into());
        let mut request = |node: &str, last: u8, control_plane, user: &str| {
            let host = JoiningHost { node: node.into(), address: [192, 0, 2, last].into(), control_plane };
            let issued = issue(&layout, &cluster, &mut list, &host, user);
            issued.map_or_else(|error| error.to_string(), |assignment| format!("{:?}", assignment.credentials))
        };
        assert_eq!(request("b", 9, false, "system:node:b"), r#"{"agent.crt", "agent.key"}"#);
        assert!(request("b", 9, true, "system:node:b").contains("does not allow"));
        assert!(request("a", 8, false, "system:node:b").contains("does not allow"));
        assert!(request("b", 1, false, "system:node:b").contains("the host `a` has joined"));
        assert!(request("c", 7, false, "system:node:c").contains("no host `c`"));
        let controllers = CertificateDer::from_pem_file(layout.pki().join("controllers.crt")).unwrap();
        assert!(request("b", 9, true, &user_of(&controllers).unwrap()).contains("apiserver.crt"));
    }
}
