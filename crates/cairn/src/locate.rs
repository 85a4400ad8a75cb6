//! `cairn locate`: writes a Kubernetes node's zone and rack labels to files, for the daemons of a pod on that node.
//!
//! It runs before them as an init container, so that a daemon that is started again needs no API server.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt};

use crate::failure::{Failure, Outcome};

/// Each output file and its source label.
const LABELS: [(&str, &str); 2] = [("zone", "topology.kubernetes.io/zone"), ("rack", "topology.cairn.dev/rack")];

/// A request through a Service that is not routed yet gets no answer at all.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Flags of `cairn locate`.
#[derive(Args)]
pub(crate) struct Locate {
    /// Node name. The cluster is that of KUBECONFIG, or the one that this pod runs in.
    node: String,
    /// Directory for the files `zone` and `rack`, which daemons read with --zone=@FILE and --rack=@FILE.
    #[arg(long)]
    into: PathBuf,
    /// Wait while the API server cannot be reached or refuses the request.
    #[arg(long)]
    wait: bool,
}

pub(crate) async fn run(flags: Locate) -> Outcome {
    let nodes = Api::<Node>::all(Client::try_default().await?);
    let node = if flags.wait { wait_for_node(&nodes, &flags.node).await } else { nodes.get(&flags.node).await? };
    for (name, label) in LABELS {
        let (file, place) = (flags.into.join(name), node.labels().get(label).map_or("default", String::as_str));
        std::fs::write(&file, place).map_err(Failure::while_(format!("writing {}", file.display())))?;
        println!("{name} {place}");
    }
    Ok(())
}

/// Every error may be transient: during install the role may not be bound yet, and a node may be registering again.
async fn wait_for_node(nodes: &Api<Node>, name: &str) -> Node {
    let mut reported = String::new();
    loop {
        let problem = match tokio::time::timeout(REQUEST_TIMEOUT, nodes.get(name)).await {
            Ok(Ok(node)) => return node,
            Ok(Err(error)) => Failure::from(error).message,
            Err(_) => "the API server does not answer".to_owned(),
        };
        if problem != reported {
            eprintln!("waiting for node {name}: {problem}");
            reported = problem;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Parses `--zone` or `--rack`: a name, `@FILE` for a file with the name, or empty if it is unknown.
pub(crate) fn place(text: &str) -> std::io::Result<String> {
    let text = text.strip_prefix('@').map_or(Ok(text.to_owned()), std::fs::read_to_string)?;
    Ok(Some(text.trim()).filter(|name| !name.is_empty()).unwrap_or("default").to_owned())
}

#[cfg(test)]
mod tests {
    use super::place;

    #[test]
    fn a_place_is_named_or_read() {
        assert_eq!(["west", "@/proc/sys/kernel/ostype"].map(|text| place(text).unwrap()), ["west", "Linux"]);
        assert!(place("@/no/such/file").is_err());
    }
}
