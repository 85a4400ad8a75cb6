//! `cairn operator`: turns its flags into the library's configuration.

use std::net::SocketAddr;

use clap::{ArgAction, Args};
use tokio_util::sync::CancellationToken;

use super::CommonArgs;

/// Flags of the operator. The cluster is that of KUBECONFIG, or the one that this pod runs in.
#[derive(Args)]
pub(crate) struct Operator {
    #[command(flatten)]
    pub(super) common: CommonArgs,
    /// The namespace that Cairn is installed in.
    #[arg(long)]
    namespace: String,
    /// This replica's name in the leader election, such as its pod's name.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    leader_elect: String,
    /// Metadata members as host:port, separated by commas.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(super) meta: Vec<String>,
    /// Serve /healthz and /readyz on this address:port.
    #[arg(long)]
    health: Option<SocketAddr>,
    /// Fence lost nodes and release their pods. With `false`, fences that the operator made are still lifted.
    #[arg(long, default_value_t = true, action = ArgAction::Set, value_name = "BOOL")]
    node_recovery: bool,
    /// Restart pods that have a controller when a volume of theirs has lost its device. With `false`, only report it.
    #[arg(long, default_value_t = true, action = ArgAction::Set, value_name = "BOOL")]
    restart_pods: bool,
}

pub(super) async fn run(flags: Operator, stop: CancellationToken) -> Result<(), cairn_operator::Error> {
    let config = cairn_operator::Config {
        namespace: flags.namespace,
        identity: flags.leader_elect,
        meta: flags.meta,
        health: flags.health,
        node_recovery: flags.node_recovery,
        restart_pods: flags.restart_pods,
    };
    cairn_operator::run(config, stop).await
}
