//! `cairn init` and `cairn token`: sets up the first host, and manages the tokens with which other hosts join.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cairn_host::cluster::{Member, Network};
use cairn_host::join::{Invitations, JoiningHost, Moment, Token};
use cairn_host::orchestrator::{Networks, Orchestrator};
use cairn_host::security::Trust;
use cairn_host::{Cluster, Layout, pki};
use cairn_types::security::SecurityMode;
use clap::{Args, Subcommand, ValueEnum};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;

use super::{
    HostArgs, Security, address_towards, check_exposure, check_node, check_ports, create_credentials, roles_line,
    security_mode, settle, use_own_credentials, warn_if_exposed,
};
use crate::admin::Metadata;
use crate::failure::{Code, Failure, Outcome};
use crate::kube::Scope;
use crate::start::Start;
use crate::up;

/// A documentation address (RFC 5737), used to find the source address of the default route.
const ROUTE_PROBE: (std::net::Ipv4Addr, u16) = (std::net::Ipv4Addr::new(198, 51, 100, 1), 9);

/// Default lifetime of a join token.
pub(crate) const VALID_HOURS: u64 = 24;

/// Flags of `cairn init`.
#[derive(Args)]
pub(crate) struct Init {
    #[command(flatten)]
    host: HostArgs,
    /// Addresses of all metadata members, including this host: 1, 3 or 5, each IP or IP:PORT, separated by commas. By default
    /// only this host.
    #[arg(long, value_delimiter = ',')]
    members: Vec<String>,
    /// Whether the daemons use mutual TLS.
    #[arg(long, value_enum, default_value_t)]
    security: Security,
    /// Also run the orchestrator: every host is a node, and the metadata members' hosts run the control plane.
    #[arg(long)]
    orchestrator: bool,
    /// Pod network; each node gets a /24 of it.
    #[arg(long, requires = "orchestrator", default_value = "10.244.0.0/16")]
    pod_cidr: Ipv4Net,
    /// Network for Service cluster IPs.
    #[arg(long, requires = "orchestrator", default_value = "10.96.0.0/16")]
    service_cidr: Ipv4Net,
    /// Addresses for LoadBalancer Services: FIRST-LAST or ADDRESS/BITS, separated by commas. They must be unused addresses of
    /// the hosts' network.
    #[arg(long, requires = "orchestrator")]
    load_balancer_pool: Option<cairn_controllers::Pool>,
}

/// Values of `cairn token create --role`.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum TokenRole {
    /// The host may administer the cluster, and be a metadata member and a control plane.
    Admin,
    /// The host may run OSDs, which are trusted with all data, and attach volumes.
    Osd,
    /// The host may only attach the volumes that are published or granted to it.
    Node,
}

/// Subcommands of `cairn token`.
#[derive(Subcommand)]
pub(crate) enum TokenVerb {
    /// Print a new join token. Run it on the first host.
    Create {
        /// The cluster's directory on this host.
        #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
        dir: PathBuf,
        /// Lifetime of the token in whole hours, such as 12 or 7d; at most a year.
        #[arg(long, default_value_t = VALID_HOURS, value_parser = |text: &str| crate::duration::hours_up_to(24 * 365, text))]
        valid_hours: u64,
        /// What the hosts that join with the token may do.
        #[arg(long, value_enum, default_value = "admin")]
        role: TokenRole,
    },
    /// Forget a permanently removed host, so that its name and address can join again. Run it on the first host.
    Forget {
        /// Name of the host.
        host: String,
        /// The cluster's directory on this host.
        #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
        dir: PathBuf,
    },
}

/// Creates a cluster on this host that other hosts can join.
pub(crate) async fn init(options: Init) -> Outcome {
    let host = &options.host;
    let address = host.address.or_else(|| address_towards(ROUTE_PROBE.into())).ok_or_else(|| {
        let message =
            "this host has no default route, so its address is unknown; pass --address (127.0.0.1 for a single-host \
             cluster)";
        Failure::new(Code::Failed, message)
    })?;
    host.check_fresh()?;
    let mode = SecurityMode::from(options.security);
    check_exposure(address, host.insecure_listen, mode)?;
    let network = Network { address, base_port: host.base_port(), insecure_listen: host.insecure_listen, door: true };
    let members = members(&options.members, &network)?;
    JoiningHost { node: host.node(), address, control_plane: true }.check().map_err(|error| failed(&error))?;
    check_ports(&network, &members)?;
    let metrics_listen = host.metrics.resolve(None, mode)?;
    let node = options.orchestrator.then(|| first_node(&options, &network)).transpose()?;
    let layout = host.layout()?;
    warn_if_exposed(address, mode);
    create_credentials(&layout, &host.node(), options.orchestrator, Some(options.security))?;
    use_own_credentials(&layout);
    pki::create_multi_host_ca(&layout).map_err(|error| failed(&error))?;
    let place = (host.zone.clone(), host.rack.clone());
    let mut cluster = Cluster::of_host(host.node(), place, members, network);
    cluster.restart_delay_ms = host.restart_delay_ms;
    cluster.metrics_listen = metrics_listen;
    if let Some(node) = &node {
        pki::ensure(&layout, &cluster.node, node).map_err(|error| failed(&error))?;
    }
    cluster.orchestrator = node;
    let mut list = Invitations::default();
    list.add_first_host(&cluster.node, address);
    list.save(&layout).map_err(|error| failed(&error))?;
    cluster.save(&layout).map_err(|error| failed(&error))?;
    let token = invite(&layout, &cluster, VALID_HOURS, Trust::Admin)?;
    settle(&Start::supervisor(&layout, &cluster)?, &cluster, false).await?;
    println!("host `{}` runs: {}", cluster.node, roles_line(&cluster));
    let flag = if address.is_loopback() || mode == SecurityMode::Enforced { "" } else { " --insecure-listen" };
    println!("\nOn each other host, within {VALID_HOURS} hours:\n  cairn join {token}{flag}");
    println!("\n`cairn token create` prints another token; `cairn osd create PATH|DEVICE` adds an OSD on a host.");
    if options.orchestrator {
        println!("For kubectl, on any host of the control plane: export KUBECONFIG={}", layout.kubeconfig().display());
    }
    Ok(())
}

fn first_node(options: &Init, network: &Network) -> Result<Orchestrator, Failure> {
    let networks = Networks { pods: options.pod_cidr, services: options.service_cidr };
    networks.check(&options.host.node(), network.address).map_err(|why| failed(&why))?;
    let node = Orchestrator::first(network, networks, options.load_balancer_pool.as_ref().map(ToString::to_string));
    check_node(&node)?;
    Ok(node)
}

/// `cairn token ...`.
pub(crate) async fn token(verb: TokenVerb) -> Outcome {
    match verb {
        TokenVerb::Create { dir, valid_hours, role } => {
            let layout = up::existing(&dir)?;
            let cluster = up::described(&layout)?;
            let trust = match role {
                TokenRole::Admin => Trust::Admin,
                TokenRole::Osd => Trust::Osd,
                TokenRole::Node => Trust::Node,
            };
            println!("{}", invite(&layout, &cluster, valid_hours, trust)?);
            Ok(())
        }
        TokenVerb::Forget { host, dir } => forget(&up::existing(&dir)?, &host).await,
    }
}

/// Refuses a host that still serves: a second host with its name would share its failure domain.
async fn forget(layout: &Layout, host: &str) -> Outcome {
    let cluster = up::described(layout)?;
    use_own_credentials(layout);
    let map = Metadata::of_cluster(&cluster)?.map().await?;
    let serving = map.osds.values().filter(|osd| osd.up && osd.location.host == host);
    let serving: Vec<String> = serving.map(|osd| osd.id.to_string()).collect();
    if !serving.is_empty() || host == cluster.node {
        let what = if serving.is_empty() { "this command".to_owned() } else { serving.join(", ") };
        let remedy = match host == cluster.node {
            true => "the first host keeps the list of hosts, and stays in it",
            false => "move its data away with `cairn osd drain` and `cairn osd remove`, then `cairn down` on it",
        };
        let message = format!("host `{host}` is still in use: it runs {what}; {remedy}");
        return Err(Failure::new(Code::Failed, message));
    }
    if cluster.orchestrator.is_some() {
        let (client, _) =
            crate::kube::client(&Scope { namespace: None, kubeconfig: None, dir: layout.root().into() }).await?;
        if kube::Api::<Node>::all(client).get_opt(host).await?.is_some() {
            let message = format!(
                "the host is still a node, and its pod network would be reassigned; run `kubectl delete node \
                     {host}` first"
            );
            return Err(Failure::new(Code::Failed, message));
        }
    }
    let known = Invitations::change(layout, |list| Ok(list.forget(host))).map_err(|error| failed(&error))?;
    if !known {
        return Err(Failure::new(Code::NotFound, format!("no host named `{host}` has joined")));
    }
    println!("host `{host}` is forgotten: its name and its address can join again");
    Ok(())
}

fn failed(error: &dyn std::fmt::Display) -> Failure {
    Failure::new(Code::Failed, error.to_string())
}

/// Creates a join token.
pub(crate) fn invite(layout: &Layout, cluster: &Cluster, valid_hours: u64, trust: Trust) -> Result<Token, Failure> {
    let Some(network) = cluster.network.as_ref().filter(|network| network.door) else {
        let message = "tokens are created on the first host, where `cairn init` ran, because it has the CA key";
        return Err(Failure::new(Code::Failed, message));
    };
    if !trust.is_admin() && security_mode(layout)? == SecurityMode::Off {
        let message = "--role limits nothing while the cluster's security is off; run `cairn security enable` first";
        return Err(Failure::new(Code::Failed, message));
    }
    let token = Token {
        endpoint: network.join_address(),
        authority: pki::authority_hash(layout).map_err(|error| failed(&error))?,
        secret: uuid::Uuid::new_v4().into_bytes(),
    };
    let invite = |list: &mut Invitations| {
        list.invite(&token.secret, valid_hours.saturating_mul(3600), &Moment::now());
        list.limit(&token.secret, trust);
        Ok(())
    };
    Invitations::change(layout, invite).map_err(|error| failed(&error))?;
    Ok(token)
}

/// The members in the order they are named, numbered from 1.
fn members(named: &[String], network: &Network) -> Result<Vec<Member>, Failure> {
    let refuse = |message: String| Err(Failure::new(Code::Failed, message));
    let own = network.meta_address();
    if named.is_empty() {
        return Ok(vec![Member { id: 1, address: own.to_string() }]);
    }
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for text in named {
        let parsed = text.parse().or_else(|_| text.parse().map(|ip: IpAddr| SocketAddr::new(ip, network.base_port)));
        match parsed {
            Ok(address) if addresses.contains(&address) => return refuse(format!("--members names {address} twice")),
            Ok(address) => addresses.push(address),
            Err(_) => return refuse(format!("`{text}` is not a member address; write IP or IP:PORT")),
        }
    }
    if ![1, 3, 5].contains(&addresses.len()) {
        return refuse(format!("{} is not a supported number of metadata members; name 1, 3 or 5", addresses.len()));
    }
    if !addresses.contains(&own) {
        return refuse(format!("this host is {own}, which is not among --members; add it, or pass --address"));
    }
    Ok(addresses.into_iter().zip(1..).map(|(address, id)| Member { id, address: address.to_string() }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_numbered_in_their_order_and_mistakes_named() {
        let network = Network { address: [10, 0, 0, 1].into(), base_port: 7400, insecure_listen: true, door: true };
        let of = |text: &str| {
            let named: Vec<String> = text.split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect();
            members(&named, &network).map_err(|failure| failure.to_string())
        };
        assert_eq!(of("").unwrap(), vec![Member { id: 1, address: "10.0.0.1:7400".into() }]);
        let three = of("10.0.0.2,10.0.0.1,10.0.0.3:9").unwrap();
        assert_eq!(three[1], Member { id: 2, address: "10.0.0.1:7400".into() });
        assert_eq!(three[2].address, "10.0.0.3:9");
        assert!(of("10.0.0.1,10.0.0.2").unwrap_err().contains("name 1, 3 or 5"));
        assert!(of("10.0.0.4,10.0.0.2,10.0.0.3").unwrap_err().contains("not among --members"));
        assert!(of("10.0.0.1,10.0.0.1,10.0.0.3").unwrap_err().contains("twice"));
        assert!(of("a.example").unwrap_err().contains("IP or IP:PORT"));
    }
}
