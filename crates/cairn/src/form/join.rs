//! `cairn join TOKEN`: adds this host to a cluster. It runs OSDs and attaches volumes. It also runs a metadata member if its
//! address is in the member list, and pods if the cluster has the orchestrator.

use cairn_host::Cluster;
use cairn_host::cluster::Network;
use cairn_host::join::{EnrolmentRequest, JoiningHost, Token, keep_only, not_enforced, request_join};
use cairn_types::security::SecurityMode;
use clap::Args;

use super::{
    HostArgs, address_towards, check_exposure, check_node, check_ports, roles_line, settle, use_own_credentials,
    warn_if_exposed,
};
use crate::failure::{Code, Failure, Outcome};
use crate::start::Start;

/// Flags of `cairn join`.
#[derive(Args)]
pub(crate) struct Join {
    /// Join token from `cairn init` or `cairn token create`. `-` reads it from standard input, which keeps it out of the
    /// process list.
    token: String,
    #[command(flatten)]
    host: HostArgs,
    /// Run the control plane on a host that is not a metadata member yet, but will become one.
    #[arg(long)]
    control_plane: bool,
}

/// Joins the cluster and starts this host's daemons.
pub(crate) async fn join(options: Join) -> Outcome {
    let host = &options.host;
    let failed = |error: &dyn std::fmt::Display| Failure::new(Code::Failed, error.to_string());
    let token = read_token(&options.token)?;
    let address = host.address.or_else(|| address_towards(token.endpoint)).ok_or_else(|| {
        let message =
            format!("this host has no route to {}, the token's join endpoint; check its network", token.endpoint);
        Failure::new(Code::Unreachable, message)
    })?;
    host.check_fresh()?;
    // Only the reply says which mode the cluster has.
    check_exposure(address, host.insecure_listen, SecurityMode::Enforced)?;
    host.metrics.resolve(None, SecurityMode::Enforced)?;
    if address.is_loopback() && !token.endpoint.ip().is_loopback() {
        let message = format!("the other hosts cannot reach {address}; name an address that they reach with --address");
        return Err(Failure::new(Code::Failed, message));
    }
    let joining = JoiningHost { node: host.node(), address, control_plane: options.control_plane };
    joining.check().map_err(|error| failed(&error))?;
    // The keys stay after a failure, because the first host may have recorded them.
    let layout = host.layout()?;
    let needs_enforced = !address.is_loopback() && !host.insecure_listen;
    let keys = EnrolmentRequest::joining(&layout, needs_enforced).map_err(|error| failed(&error))?;
    let reply = request_join(&token, &joining, keys).await.map_err(|error| failed(&error))?;
    let mode = reply.enrolment.as_ref().map_or(SecurityMode::Off, |enrolment| enrolment.mode);
    // Release 0.1.0 does not check this.
    if needs_enforced && mode != SecurityMode::Enforced {
        return Err(failed(&not_enforced(mode)));
    }
    let base_port = own_port(&reply.members, &joining).unwrap_or(host.base_port());
    if let Some(wanted) = host.base_port.filter(|wanted| *wanted != base_port) {
        let message = format!(
            "--base-port {wanted}: the cluster expects this host's metadata member on port {base_port}; leave the flag \
             out, and join again"
        );
        return Err(Failure::new(Code::Failed, message));
    }
    let network = Network { address, base_port, insecure_listen: host.insecure_listen, door: false };
    check_ports(&network, &reply.members)?;
    let metrics_listen = host.metrics.resolve(None, mode)?;
    let node = reply.seat.as_ref().map(|seat| seat.orchestrator(&network));
    node.iter().try_for_each(check_node)?;
    warn_if_exposed(address, mode);
    keep_only(&layout, reply.enrolment.as_ref()).map_err(|error| failed(&error))?;
    use_own_credentials(&layout);
    let authority = layout.pki().join("ca.crt");
    std::fs::write(&authority, &reply.authority)
        .map_err(Failure::while_(format!("cannot write {}", authority.display())))?;
    let place = (host.zone.clone(), host.rack.clone());
    let mut cluster = Cluster::of_host(joining.node, place, reply.members, network);
    cluster.restart_delay_ms = host.restart_delay_ms;
    cluster.metrics_listen = metrics_listen;
    cluster.trust = reply.enrolment.as_ref().map(|enrolment| enrolment.trust).unwrap_or_default();
    if let (Some(seat), Some(node)) = (&reply.seat, &node) {
        seat.credentials.install(&layout, node).map_err(|error| failed(&error))?;
    }
    cluster.orchestrator = node;
    cluster.save(&layout).map_err(|error| failed(&error))?;
    settle(&Start::supervisor(&layout, &cluster)?, &cluster, false).await?;
    println!("host `{}` has joined: {}", cluster.node, roles_line(&cluster));
    Ok(())
}

/// Parses a token, or for `-` the first line of standard input.
pub(crate) fn read_token(token: &str) -> Result<Token, Failure> {
    let mut line = String::new();
    if token == "-" {
        std::io::stdin().read_line(&mut line).map_err(Failure::while_("cannot read the token".to_owned()))?;
    }
    let text = if token == "-" { &line } else { token };
    text.parse::<Token>().map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

/// The port that the cluster expects the member at our address on.
fn own_port(members: &[cairn_host::cluster::Member], joining: &JoiningHost) -> Option<u16> {
    let addresses = members.iter().filter_map(|member| member.address.parse::<std::net::SocketAddr>().ok());
    addresses.filter(|address| address.ip() == joining.address).map(|address| address.port()).next()
}
