//! Reports failed and stalled volumes as events, and restarts pods whose volume has lost its device.
//!
//! A restarted container keeps the pod's mounts, so the pod is deleted, and its controller makes a new one.

mod report;
mod restarts;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use cairn_events::{Severity, reference};
use cairn_proto::meta;
use cairn_types::handle::Handle;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{DeleteParams, Preconditions};
use kube::{Api, ResourceExt};

use crate::Error;
use crate::context::Context;
use crate::error::unless_gone;
use crate::notices::Notices;
use crate::volumes::{Volumes, attached_volume, pods_on};
use report::Problem;
use restarts::{Tracker, has_controller};

/// How often the health checks are read.
const PERIOD: Duration = Duration::from_secs(5);

/// Without `restart_pods` it only records events.
pub(crate) async fn run(context: &Context, restart_pods: bool) -> Infallible {
    let mut controller = Controller { context, restart_pods, tracker: Tracker::default(), notices: Notices::default() };
    // Changes of the caches must not raise the rate of restarts.
    context.paced_loop("dead-volumes", PERIOD, PERIOD, async || controller.reconcile().await).await
}

struct Controller<'a> {
    context: &'a Context,
    restart_pods: bool,
    tracker: Tracker,
    notices: Notices,
}

impl Controller<'_> {
    async fn reconcile(&mut self) -> Result<(), Error> {
        let context = self.context;
        let problems = match context.attachments.find(|one| attached_volume(one).is_some()) {
            Some(_) => report::problems(&context.meta.health(meta::HealthRequest::default()).await?.checks),
            None => Vec::new(),
        };
        let dead_on = problems.iter().filter(|problem| problem.dead).map(|problem| &problem.node);
        let mut pods = BTreeMap::new();
        for node in dead_on.chain(self.tracker.nodes()).collect::<BTreeSet<_>>() {
            pods.insert(node.clone(), pods_on(&context.client, node).await?);
        }
        let volumes = if problems.is_empty() { Volumes::default() } else { Volumes::new(&context.volumes.state()) };
        for problem in &problems {
            let Some(name) = self.persistent_volume(problem, &volumes).await? else { continue };
            if let Some(claim) = volumes.get(&name).and_then(|volume| volume.claim.as_ref()) {
                let reason = if problem.dead { "VolumeDeviceFailed" } else { "VolumeConditionAbnormal" };
                let message = format!("On node {}: {}", problem.node, problem.detail);
                self.notices.warn(&context.events, claim, reason, &message).await;
            }
            if problem.dead {
                let users: Vec<&Pod> =
                    pods[&problem.node].iter().filter(|pod| volumes.of(pod).cairn.contains(&name)).collect();
                self.tracker.handle_report(problem, &users, Instant::now());
            }
        }
        self.tracker.retain(&problems, &pods.values().flatten().collect::<Vec<_>>(), Instant::now());
        for affected in self.tracker.affected() {
            let remedy = match (has_controller(&affected.pod), self.restart_pods) {
                (true, true) => "Cairn restarts the pod to mount the volume again",
                (true, false) => "Delete the pod to mount the volume again",
                (false, _) => "The pod has no controller: delete it and create it again",
            };
            let Problem { volume, detail, .. } = &affected.problem;
            let message = format!("Volume {volume}: {detail}. {remedy}. Acknowledged writes are safe.");
            self.notices.warn(&context.events, &reference(&affected.pod), "VolumeDeviceFailed", &message).await;
        }
        let mut result = Ok(());
        for (pod, volume) in self.tracker.due().into_iter().filter(|_| self.restart_pods) {
            result = result.and(restart(context, &pod, &volume).await);
            self.tracker.handle_restarted(volume, Instant::now());
        }
        result
    }

    /// The name of the problem's PersistentVolume, if Kubernetes has attached it to the problem's node.
    async fn persistent_volume(&self, problem: &Problem, volumes: &Volumes) -> Result<Option<String>, Error> {
        let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Name(problem.volume.clone())) });
        let id = match self.context.meta.get_volume(meta::GetVolumeRequest { volume }).await {
            Err(error) if error.is_not_found() => return Ok(None),
            reply => reply?.volume.unwrap_or_default().id,
        };
        // A handle of another cluster can have the same number, but is never attached.
        let is_attached = |one: &VolumeAttachment| one.status.as_ref().is_some_and(|status| status.attached);
        let attachments =
            self.context.attachments.state_filter(|one| one.spec.node_name == problem.node && is_attached(one));
        let number = |name: &str| Some(Handle::parse(&volumes.get(name)?.handle)?.number);
        Ok(attachments
            .iter()
            .filter_map(|one| attached_volume(one))
            .find(|name| number(name) == Some(id))
            .map(str::to_owned))
    }
}

/// A deletion and not an eviction: the pod looks Ready, so its disruption budget could keep it without a volume for ever.
async fn restart(context: &Context, pod: &Pod, volume: &str) -> Result<(), Error> {
    let api = Api::<Pod>::namespaced(context.client.clone(), &pod.namespace().unwrap_or_default());
    let same_pod = DeleteParams::default().preconditions(Preconditions { uid: pod.uid(), resource_version: None });
    if unless_gone(api.delete(&pod.name_any(), &same_pod).await)?.is_some() {
        tracing::warn!(
            namespace = pod.namespace(),
            pod = pod.name_any(),
            volume,
            "restarting pod with a dead volume (its mount has lost its block device)"
        );
        let message = format!("Deleted the pod so that its replacement gets a working mount of volume {volume}");
        context.events.record(&reference(pod), Severity::Warning, "PodRestarted", &message).await;
    }
    Ok(())
}
