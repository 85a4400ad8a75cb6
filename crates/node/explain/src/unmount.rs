//! Links of pods whose containers have stopped, and whose volumes are not unmounted yet.

use serde_json::Value;

use crate::chain::Link;
use crate::input::{Input, Kind};
use crate::object::{claims_of, full_name, has_ended, list, text};
use crate::start::{Part, start};
use crate::terminating::{pods_of, terminating, users};
use crate::{node, volume};

/// What follows the path in the CSI driver's error for a busy mount.
const BUSY: &str = " is still in use";

/// The link for a pod whose volumes fail to unmount, or else `None`.
pub(crate) fn failure(input: &Input, pod: &Value) -> Option<Link> {
    let message = text(input.objects.newest(pod, &["FailedUnMount"])?, "/message");
    // The event outlasts a later success. That deletes a terminating pod, but one that has only ended stays.
    if !(is_deleted(pod) || has_ended(pod) && is_still_attached(input, pod)) {
        return None;
    }
    let cause = format!("they cannot be unmounted on node {}: {message}", text(pod, "/spec/nodeName"));
    Some(Link::broken(format!("volumes of pod {}", full_name(pod)), cause, remedy(input, pod, message)))
}

/// The links of a pod that has stopped and still holds its volumes, or else `None`. Kubelet records no event for a failed
/// unmount, so a pod that is still terminating after its containers have exited counts too.
pub(crate) fn links(input: &Input, pod: &Value) -> Option<Vec<Link>> {
    let statuses = || list(pod, "/status/initContainerStatuses").iter().chain(list(pod, "/status/containerStatuses"));
    let runs = statuses().any(|status| status.pointer("/state/running").is_some());
    let what = format!("pod {}", full_name(pod));
    let stuck = failure(input, pod).or_else(|| terminating(input, &what, "pod", pod).filter(|_| !runs))?;
    let place = Some(text(pod, "/spec/nodeName")).filter(|place| !place.is_empty());
    Some(place.and_then(|place| node::own(input, place)).into_iter().chain([stuck]).collect())
}

/// A failed unmount of one of the claim's pods.
pub(crate) fn failure_of_claim(input: &Input, claim: &Value) -> Option<Link> {
    pods_of(input, claim).into_iter().find_map(|pod| failure(input, pod))
}

fn is_deleted(pod: &Value) -> bool {
    !text(pod, "/metadata/deletionTimestamp").is_empty()
}

/// Whether the pod's node has one of its volumes attached, although no running pod there uses it.
fn is_still_attached(input: &Input, pod: &Value) -> bool {
    let (namespace, place) = (text(pod, "/metadata/namespace"), text(pod, "/spec/nodeName"));
    let is_attached = |name: &String| {
        let claim = input.objects.within(Kind::Claim, namespace, name)?;
        let id = volume::handle(input, input.objects.named(Kind::Volume, text(claim, "/spec/volumeName"))?)?;
        let stored = input.metadata()?.volumes.iter().find(|volume| volume.id == id)?;
        let is_used = users(input, claim).iter().any(|user| text(user, "/spec/nodeName") == place);
        Some(!is_used && stored.attachments.iter().any(|one| one.node == node::storage_name(input, place)))
    };
    claims_of(pod).iter().filter_map(is_attached).any(|is_attached| is_attached)
}

/// For a busy mount, the command that lists the processes which use it. Other failures come from the node's CSI plugin.
fn remedy(input: &Input, pod: &Value, message: &str) -> String {
    let place = text(pod, "/spec/nodeName");
    let Some((before, _)) = message.split_once(BUSY) else { return start(input, Part::Driver, place) };
    // The path goes into a shell command, so it must need no quoting.
    let is_plain =
        |path: &&str| path.starts_with('/') && path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-~".contains(c));
    match before.rsplit(' ').next().filter(is_plain) {
        Some(path) if crate::start::is_here(input, place) => format!("fuser -vm {path}"),
        Some(path) => format!("ssh {place} fuser -vm {path}"),
        None => format!("kubectl -n {} describe pod {}", text(pod, "/metadata/namespace"), text(pod, "/metadata/name")),
    }
}
