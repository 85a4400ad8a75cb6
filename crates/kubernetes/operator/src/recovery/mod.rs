//! Node recovery: fences a node that both Kubernetes and Cairn have lost, releases its pods, and lifts the fence later.
//!
//! The order is: record the fence, fence and wait until the OSDs enforce it, delete the pods, detach their volumes. Each
//! reconcile derives the next step from the cluster, so the operator can stop between any two. This file makes the calls;
//! `nodes` and `pods` decide.

mod nodes;
mod pods;
mod records;
mod release;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_events::{Severity, reference};
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::{self, NetworkFence};
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::Api;
use kube::runtime::reflector::ObjectRef;

use crate::Error;
use crate::context::Context;
use crate::notices::Notices;
use crate::volumes::{Volumes, attached_volume, is_cairn_name, pods_on};
use nodes::{Lift, Nodes, Readiness, Timers, Verdict, readiness};
use records::RecordStore;

const PERIOD: Duration = Duration::from_secs(1);
/// The name under which the CSI controller attaches an unused volume to flatten or trim it.
const BACKGROUND_NODE: &str = "admin:csi-driver";

/// Without `enabled` it only lifts the fences that it made earlier.
pub(crate) async fn run(context: &Context, enabled: bool) -> Infallible {
    let mut controller = Controller {
        context,
        enabled,
        // A fence request that timed out must not take effect after a later request has lifted the fence.
        meta: context.meta.with_own_session(),
        store: RecordStore::new(Api::namespaced(context.client.clone(), &context.namespace)),
        timers: Timers::default(),
        notices: Notices::default(),
    };
    context.reconcile_loop("node-recovery", PERIOD, async || controller.reconcile().await).await
}

struct Controller<'a> {
    context: &'a Context,
    enabled: bool,
    meta: MetaClient,
    store: RecordStore,
    timers: Timers,
    notices: Notices,
}

/// What one reconcile knows.
struct Snapshot {
    nodes: Nodes,
    fences: Vec<NetworkFence>,
    volumes: Volumes,
}

impl Controller<'_> {
    async fn reconcile(&mut self) -> Result<(), Error> {
        self.timers.advance();
        // Cairn's VolumeAttachments on nodes that are not Ready.
        let mut affected = BTreeMap::<String, Vec<Arc<VolumeAttachment>>>::new();
        for attachment in self.context.attachments.state_filter(|one| self.enabled && attached_volume(one).is_some()) {
            if readiness(self.node(&attachment.spec.node_name).as_deref()) != Readiness::Ready {
                affected.entry(attachment.spec.node_name.clone()).or_default().push(attachment);
            }
        }
        let mut records = self.store.load().await?;
        if affected.is_empty() && records.0.is_empty() {
            return Ok(());
        }
        let snapshot = match self.snapshot().await {
            Ok(snapshot) => snapshot,
            Err(error) => {
                for name in affected.keys() {
                    self.warn(name, "NodeRecoveryNoQuorum", &paused(&error)).await;
                }
                return Err(error.into());
            }
        };
        records.sync(&snapshot.fences);
        self.store.save(&records).await?;

        // A failure on one node does not hold up the others.
        let mut result = Ok(());
        let mut lifted = false;
        for (name, record) in &records.0 {
            let stale_mounts = self.has_stale_mounts(name, &snapshot.volumes);
            match nodes::judge_lift(&snapshot.nodes, (name, record), stale_mounts, &mut self.timers, Instant::now()) {
                Lift::Keep => {}
                Lift::StaleMounts => {
                    let message = "The node stays fenced until its kubelet has unmounted the Cairn volumes of released \
                                   pods. If that does not happen, reboot the node.";
                    self.warn(name, "NodeStillFenced", message).await;
                }
                Lift::Now(reason) => {
                    let outcome = self.lift(name, record.networks(), &reason).await;
                    lifted |= outcome.is_ok();
                    result = result.and(outcome);
                }
            }
        }
        // The snapshot still shows the lifted fence, and `recover` would make it again.
        if lifted {
            return result;
        }
        for (name, attachments) in &affected {
            result = result.and(self.recover(name, attachments, &snapshot).await);
        }
        result
    }

    /// Each of these reads needs a quorum.
    async fn snapshot(&self) -> Result<Snapshot, MetaError> {
        let fences = self.meta.list_network_fences(meta::ListNetworkFencesRequest {}).await?.fences;
        let registered = self.meta.list_nodes(meta::ListNodesRequest {}).await?.nodes;
        let daemons = self.meta.upgrade_status().await?.daemons;
        let nodes = Nodes::new(self.context.nodes.state().iter().map(AsRef::as_ref), &registered, &daemons);
        Ok(Snapshot { nodes, fences, volumes: Volumes::new(&self.context.volumes.state()) })
    }

    async fn recover(
        &mut self,
        name: &str,
        attachments: &[Arc<VolumeAttachment>],
        snapshot: &Snapshot,
    ) -> Result<(), Error> {
        let networks = match nodes::judge(&snapshot.nodes, name, &mut self.timers, Instant::now()) {
            Verdict::Fence(networks) => Ok(networks),
            Verdict::Unfenceable(cause) => Err(cause),
            Verdict::Wait => return Ok(()),
            Verdict::Connected => {
                let message = "The node is not Ready, but Cairn's daemons on it still answer, so its pods keep their \
                               volumes. To release them anyway, run `cairn node fence` with the node's address.";
                self.warn(name, "NodeRecoveryWaiting", message).await;
                return Ok(());
            }
            Verdict::MassFailure { missing, all } => {
                let message = format!(
                    "Node recovery is paused: {missing} of {all} nodes are missing. Check the network and the control \
                     plane, and delete the Node objects of machines that are gone. To release this node's pods anyway, \
                     run `cairn node fence` with its address."
                );
                self.warn(name, "NodeRecoveryPaused", &message).await;
                return Ok(());
            }
        };
        let pods = pods_on(&self.context.client, name).await?;
        // The cache may lag behind the node's return.
        let node = Api::<Node>::all(self.context.client.clone()).get_opt(name).await?;
        if readiness(node.as_ref()) == Readiness::Ready {
            return Ok(());
        }
        let plan = pods::plan(node.as_ref(), &pods, &snapshot.volumes);
        let mut in_use = plan.kept_volumes;
        let mut result = Ok(());
        match networks {
            _ if plan.release.is_empty() => {}
            Ok(networks) => {
                if !self.fence(name, networks, snapshot).await? {
                    return Ok(());
                }
                // Also if the node has returned meanwhile: the volumes of these pods no longer work.
                result = release::delete_pods(self.context, name, &plan.release).await;
            }
            Err(cause) => {
                in_use.extend(plan.released_volumes);
                let message = format!(
                    "The node is lost but cannot be fenced, because {cause}. If the machine is gone, delete its Node object."
                );
                self.warn(name, "NodeFenceImpossible", &message).await;
            }
        }
        for (pod, reason) in plan.keep {
            let message = format!(
                "Node {name} is lost, but Cairn does not release this pod: {reason}. Once the machine is powered off, \
                 give the node the taint node.kubernetes.io/out-of-service=nodeshutdown:NoExecute."
            );
            self.notices.warn(&self.context.events, &reference(pod), "PodNotReleased", &message).await;
        }
        // Detaching needs no network fence: the driver ends the node's attachment before it publishes the volume again.
        let unused =
            attachments.iter().filter(|one| attached_volume(one).is_some_and(|volume| !in_use.contains(volume)));
        result.and(release::detach(self.context, name, &unused.cloned().collect::<Vec<_>>(), &snapshot.volumes).await)
    }

    /// Returns once every OSD refuses the node's I/O. For a fence that exists it only waits for that.
    /// `false`: these fences have changed since the snapshot, and nothing was done.
    async fn fence(&mut self, name: &str, networks: Vec<String>, snapshot: &Snapshot) -> Result<bool, Error> {
        let count = |fences: &[NetworkFence]| fences.iter().filter(|fence| networks.contains(&fence.cidr)).count();
        let existing = count(&self.meta.list_network_fences(meta::ListNetworkFencesRequest {}).await?.fences);
        if existing != count(&snapshot.fences) {
            return Ok(false);
        }
        let mut records = self.store.load().await?;
        records.claim(name, &snapshot.nodes.get(name).boot_id, &networks, &snapshot.fences);
        self.store.save(&records).await?;
        let request = meta::ChangeNetworkFencesRequest { fence: networks.clone(), ..Default::default() };
        let mut fenced = self.meta.change_network_fences(request.clone()).await;
        if fenced.as_ref().is_err_and(MetaError::is_decided) {
            self.preempt_background_work().await?;
            fenced = self.meta.change_network_fences(request).await;
        }
        if let Err(error) = fenced {
            self.warn(name, "NodeFenceFailed", &format!("The node's pods stay until it is fenced: {error}")).await;
            return Err(error.into());
        }
        if existing == 0 {
            tracing::warn!(node = name, ?networks, "lost node fenced; its I/O to Cairn volumes is refused");
            let message =
                format!("Cairn refuses I/O from {}; releasing the pods that use Cairn volumes", networks.join(", "));
            self.context.events.record(&self.reference(name), Severity::Warning, "NodeFenced", &message).await;
        }
        Ok(true)
    }

    /// A fence is refused while a client without a known address has a volume. The CSI controller is such a client, and
    /// resumes its work later.
    async fn preempt_background_work(&self) -> Result<(), MetaError> {
        let mut request = meta::ListVolumesRequest::default();
        loop {
            let page = self.meta.list_volumes(request.clone()).await?;
            for volume in
                page.volumes.iter().filter(|volume| volume.attachments.iter().any(|one| one.node == BACKGROUND_NODE))
            {
                let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(volume.id)) });
                let node = BACKGROUND_NODE.to_owned();
                self.meta.unpublish_volume(meta::UnpublishVolumeRequest { mutation: None, volume, node }).await?;
            }
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            request.page_token = page.next_page_token;
        }
    }

    /// The next reconcile finds the fence gone and removes its record.
    async fn lift(&self, name: &str, lift: Vec<String>, reason: &str) -> Result<(), Error> {
        let message = format!("Lifted the fence of {}: {reason}", lift.join(", "));
        self.meta.change_network_fences(meta::ChangeNetworkFencesRequest { lift, ..Default::default() }).await?;
        tracing::info!(node = name, reason, "node fence lifted; the node may attach volumes again");
        self.context.events.record(&self.reference(name), Severity::Normal, "NodeUnfenced", &message).await;
        Ok(())
    }

    /// Whether the node reports a Cairn volume in use that Kubernetes does not want attached to it.
    fn has_stale_mounts(&self, name: &str, volumes: &Volumes) -> bool {
        let here = |one: &VolumeAttachment| one.spec.node_name == name && one.metadata.deletion_timestamp.is_none();
        let attachments = self.context.attachments.state_filter(here);
        let wanted: BTreeSet<String> =
            attachments.iter().filter_map(|one| Some(volumes.get(attached_volume(one)?)?.unique_name())).collect();
        let in_use = self.node(name).and_then(|node| node.status.as_ref()?.volumes_in_use.clone());
        in_use.iter().flatten().any(|volume| is_cairn_name(volume) && !wanted.contains(volume))
    }

    fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.context.nodes.get(&ObjectRef::new(name))
    }

    fn reference(&self, name: &str) -> ObjectReference {
        let cached = self.node(name).map(|node| reference(node.as_ref()));
        cached.unwrap_or_else(|| ObjectReference { name: Some(name.to_owned()), ..reference(&Node::default()) })
    }

    async fn warn(&mut self, node: &str, reason: &'static str, message: &str) {
        let about = self.reference(node);
        self.notices.warn(&self.context.events, &about, reason, message).await;
    }
}

/// The event's text when the metadata service cannot be asked. A member's own advice about credentials is for CLI users.
fn paused(error: &MetaError) -> String {
    if error.code() == tonic::Code::Unauthenticated {
        return "Node recovery is paused: the operator has no valid certificate. It enrols by itself, which needs a \
                majority of the metadata members, and takes up to 90 s after a first install."
            .to_owned();
    }
    format!("Node recovery is paused: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_without_a_certificate_does_not_ask_for_a_cli_flag() {
        let event = paused(&tonic::Status::unauthenticated("pass --credentials").into());
        assert!(event.contains("enrols by itself") && !event.contains("--credentials"), "{event}");
        assert!(paused(&MetaError::Unreadable("short".to_owned())).ends_with("short"));
    }
}
