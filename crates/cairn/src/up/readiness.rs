//! What `up`, `init` and `join` wait for in the storage layer and in the orchestrator.

use cairn_host::orchestrator::Orchestrator;
use cairn_host::{Cluster, roles};
use cairn_meta_client::renewal;
use cairn_proto::meta::HealthCheck;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use k8s_openapi::jiff::Timestamp;
use kube::Api;

use crate::admin::Metadata;
use crate::failure::{Code, Failure, Outcome};
use crate::kube::{self as verbs, Scope};
use crate::start::Start;
use crate::wait::{require, wait};

/// What `up` applies when the orchestrator serves: the driver and the default classes.
const MANIFESTS: &str = concat!(
    include_str!("../../../../deploy/csi-driver.yaml"),
    "---\n",
    include_str!("../../../../examples/storage-class.yaml"),
    "---\n",
    include_str!("../../../../examples/snapshot-class.yaml")
);

/// The health warnings that mean that the cluster has not finished starting.
const STARTUP_WARNINGS: [&str; 5] = ["NO_OSDS", "NO_POOLS", "META_DOWN", "OSD_DOWN", "PG_DEGRADED"];

/// Waits until each member of this host accepts connections.
pub(crate) async fn members(start: &Start, cluster: &Cluster) -> Outcome {
    for member in cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id)) {
        wait(&format!("metadata member {} to listen on {}", member.id, member.address), async || {
            let name = roles::member_name(member.id);
            if !start.awaits_replacement(&name) {
                start.runs(&name)?;
                tokio::net::TcpStream::connect(&member.address).await?;
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Renews this command's certificate if it has expired while the host was off.
pub(crate) async fn certificate(members: &[String]) -> Outcome {
    let Some(credentials) = cairn_identity::installed() else { return Ok(()) };
    let identity = || credentials.current().map_err(|error| Failure::new(Code::Failed, error.to_string()));
    // A damaged directory is not waited for.
    identity()?;
    wait("this host's expired certificate to be renewed", async || {
        if identity()?.is_some_and(|identity| identity.certificate.expires_at_s <= cairn_identity::now_s()) {
            renewal::renew(members, &credentials).await?;
        }
        Ok(())
    })
    .await
}

/// Waits until a single-host cluster serves volumes.
pub(super) async fn storage(start: &Start, cluster: &Cluster, say: &impl Fn(&str)) -> Outcome {
    let metadata = Metadata::of_cluster(cluster)?;
    members(start, cluster).await?;
    certificate(&cluster.meta_endpoints()).await?;
    let leader = wait("the metadata members to elect a leader", async || {
        let status = metadata.status().await?;
        require(status.leader_id != 0, || {
            format!("member {} knows no leader in term {}", status.member_id, status.term)
        })?;
        Ok(status.leader_id)
    })
    .await?;
    say(&format!("metadata: member {leader} leads {} members", cluster.members.len()));
    let osds = wait("the OSDs to come up", async || start.osds_up(&metadata.map().await?, None)).await?.len();
    say(&format!("storage: {osds} OSDs are up"));
    if metadata.create_default_pool(osds as u32).await? {
        say("storage: created pool `default`; its copies are on different OSDs of this host (failure domain osd)");
    }
    let health = wait("the cluster to become healthy", async || {
        let health = metadata.health().await?;
        let delaying: Vec<String> = health.checks.iter().filter(|check| delays_startup(check)).map(line).collect();
        require(delaying.is_empty(), || delaying.join("\n  "))?;
        Ok(health)
    })
    .await?;
    for check in health.checks.iter().filter(|check| check.severity == "WARN" && !check.muted) {
        eprintln!("warning: {}", line(check));
    }
    say("storage: every placement group is active and clean");
    start.node_daemons().await
}

fn line(check: &HealthCheck) -> String {
    format!("{}: {}; {}", check.code, check.summary, check.remedy)
}

fn delays_startup(check: &HealthCheck) -> bool {
    !check.muted && (check.severity == "ERROR" || STARTUP_WARNINGS.contains(&check.code.as_str()))
}

/// Waits until this host is a node that takes pods with volumes.
pub(crate) async fn orchestrator(
    start: &Start,
    cluster: &Cluster,
    part: &Orchestrator,
    say: &impl Fn(&str),
) -> Outcome {
    let layout = start.layout();
    let kubeconfig = if part.control_plane { layout.kubeconfig() } else { layout.pki().join("node.kubeconfig") };
    let scope = Scope { namespace: None, kubeconfig: Some(kubeconfig), dir: layout.root().into() };
    let (client, namespace) = verbs::client(&scope).await?;
    wait("the API server to answer", async || Ok(client.apiserver_version().await?)).await?;
    say(&format!("orchestrator: the API server answers on {}", part.api_endpoint()));
    let mut lines = Vec::new();
    if part.control_plane {
        verbs::apply_text(&client, &namespace, MANIFESTS, false, &mut |line| lines.push(line)).await?;
    }
    lines.iter().for_each(|line| say(&format!("orchestrator: {line}")));
    wait("the agent to serve", async || {
        start.runs("agent")?;
        Ok(tokio::net::TcpStream::connect(part.agent_address()).await?)
    })
    .await?;
    let (nodes, drivers) = (Api::<Node>::all(client.clone()), Api::<CSINode>::all(client));
    wait("the node to become Ready", async || {
        let conditions = nodes.get(&cluster.node).await?.status.and_then(|status| status.conditions);
        let ready = conditions.into_iter().flatten().find(|condition| condition.type_ == "Ready");
        let ready = ready.ok_or("the node has no Ready condition")?;
        // The agent reports as soon as it starts. The time is in whole seconds, and an earlier run's clock may be ahead.
        let age = ready.last_heartbeat_time.map(|time| Timestamp::now().as_second() - time.0.as_second());
        let is_fresh =
            age.and_then(|age| u64::try_from(age).ok()).is_some_and(|age| age <= start.elapsed().as_secs() + 1);
        require(is_fresh || start.is_adopted("agent"), || "the node's status is from before this start")?;
        require(ready.status == "True", || format!("Ready is {}: {}", ready.status, ready.message.unwrap_or_default()))
    })
    .await?;
    wait("the CSI driver to register on the node", async || {
        let drivers = drivers.get(&cluster.node).await?.spec.drivers;
        let is_registered = part.external_csi || drivers.iter().any(|driver| driver.name == "csi.cairn.dev");
        require(is_registered, || "the CSINode does not list csi.cairn.dev")
    })
    .await?;
    say(&format!("orchestrator: node {} is Ready", cluster.node));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_and_startup_warnings_are_waited_for() {
        let check = |code: &str, severity: &str| HealthCheck {
            code: code.into(),
            severity: severity.into(),
            ..HealthCheck::default()
        };
        assert!(delays_startup(&check("PG_DEGRADED", "WARN")) && delays_startup(&check("PG_AVAILABILITY", "ERROR")));
        assert!(
            !delays_startup(&check("UPGRADE_NOT_FINALIZED", "WARN")) && !delays_startup(&check("OSDMAP_FLAGS", "WARN"))
        );
        assert!(!delays_startup(&HealthCheck { muted: true, ..check("OSD_DOWN", "WARN") }));
    }
}
