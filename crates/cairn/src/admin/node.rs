//! `cairn node ls|fence|unfence|fences`: the nodes that attach volumes, and network fences.

use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use clap::Subcommand;
use serde_json::{Value, json};

use super::Target;
use crate::failure::Outcome;
use crate::output::{self, Format};

/// Subcommands of `cairn node`.
#[derive(Subcommand)]
pub(crate) enum NodeVerb {
    /// List the nodes that can attach volumes.
    Ls,
    /// Fence networks: every node with an address in them loses its attachments and cannot attach volumes. The OSDs refuse
    /// its writes; OSDs on that node keep running.
    Fence {
        /// CIDR blocks or addresses: 10.0.0.0/24, 10.0.0.7, fd00::/64.
        #[arg(required = true)]
        networks: Vec<String>,
    },
    /// Remove network fences, so that nodes in these networks can attach volumes again.
    Unfence {
        /// Networks, as shown by `cairn node fences`.
        #[arg(required = true)]
        networks: Vec<String>,
    },
    /// List the fenced networks.
    Fences,
}

pub(crate) async fn run(verb: NodeVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    let change = match verb {
        NodeVerb::Ls => return list(&client, target.output).await,
        NodeVerb::Fences => {
            let reply = client.list_network_fences(meta::ListNetworkFencesRequest {}).await?;
            return fences(&reply.fences, target.output);
        }
        NodeVerb::Fence { networks } => meta::ChangeNetworkFencesRequest { fence: networks, ..Default::default() },
        NodeVerb::Unfence { networks } => meta::ChangeNetworkFencesRequest { lift: networks, ..Default::default() },
    };
    fences(&client.change_network_fences(change).await?.fences, target.output)
}

fn fences(fences: &[meta::NetworkFence], format: Format) -> Outcome {
    if format.is_structured() {
        let one =
            |fence: &meta::NetworkFence| json!({"network": fence.cidr, "since_s": fence.since_s, "nodes": fence.nodes});
        format.print(&fences.iter().map(one).collect::<Vec<_>>());
        return Ok(());
    }
    let rows = fences.iter().map(|fence| vec![fence.cidr.clone(), fence.nodes.join(" "), output::time(fence.since_s)]);
    format.table(&["FENCED NETWORK", "NODES"], &["SINCE"], rows);
    Ok(())
}

async fn list(client: &MetaClient, format: Format) -> Outcome {
    let nodes = client.list_nodes(meta::ListNodesRequest {}).await?.nodes;
    if format.is_structured() {
        format.print(&nodes.iter().map(to_json).collect::<Vec<_>>());
        return Ok(());
    }
    let rows = nodes.iter().map(|node| {
        let osds: Vec<String> = node.osds.iter().map(|id| format!("osd-{id}")).collect();
        let attached = format!("{} of {}", node.attached_volumes, node.max_volumes);
        let place = node.location.clone().unwrap_or_default();
        let wide = [place.zone, place.rack, node.addresses.join(" ")].map(output::or_dash);
        [node.name.clone(), attached, osds.join(" "), node.fenced_by.clone()].into_iter().chain(wide).collect()
    });
    format.table(&["NODE", "ATTACHED VOLUMES", "OSDS", "FENCED BY"], &["ZONE", "RACK", "ADDRESSES"], rows);
    Ok(())
}

fn to_json(node: &meta::Node) -> Value {
    let place = node.location.clone().unwrap_or_default();
    json!({
        "name": node.name, "attached_volumes": node.attached_volumes, "max_volumes": node.max_volumes,
        "osds": node.osds, "zone": place.zone, "rack": place.rack, "host": place.host, "addresses": node.addresses,
        "fenced_by": (!node.fenced_by.is_empty()).then_some(&node.fenced_by),
    })
}
