//! Links of a node: its readiness, its CSI driver and attach daemon, and its attachments and devices.

use cairn_types::map::Osd;
use cairn_types::{OsdId, PoolId};
use serde_json::Value;

use crate::chain::Link;
use crate::input::{Input, Kind, Storage};
use crate::object::{condition, full_name, list, text};
use crate::start::{Part, restart_osds, start, start_controllers};
use crate::storage::{groups_of, is_up};
use crate::terminating::{terminating, users};
use crate::volume::{attachments_of, handle};

/// A node, and every volume that is attached to it.
pub(crate) fn with_volumes(input: &Input, name: &str) -> Vec<Link> {
    let mut links = links(input, name);
    links.extend(input.metadata().and_then(|storage| osds(input, storage, name)));
    let here = |one: &&Value| text(one, "/spec/nodeName") == name;
    for attachment in input.objects.of(Kind::Attachment).iter().filter(here) {
        let volume = text(attachment, "/spec/source/persistentVolumeName");
        let volume = input.objects.named(Kind::Volume, volume);
        links.extend(volume.and_then(|volume| self::attachment(input, volume, name)));
    }
    links
}

/// The links of a node and of the daemons that volumes need on it.
pub(crate) fn links(input: &Input, name: &str) -> Vec<Link> {
    [own(input, name), driver(input, name), registered(input, name)].into_iter().flatten().collect()
}

/// The link for the node's Ready condition.
pub(crate) fn own(input: &Input, name: &str) -> Option<Link> {
    let what = format!("node {name}");
    let Some(node) = input.objects.named(Kind::Node, name) else {
        let missing = !input.objects.is_silent(Kind::Node);
        return missing.then(|| Link::broken(what, "Kubernetes has no such node", start(input, Part::Agent, name)));
    };
    if let Some(terminating) = terminating(input, &what, "node", node) {
        return Some(terminating);
    }
    let ready = condition(node, "Ready");
    let message = ready.map_or("its agent has not reported yet", |ready| text(ready, "/message"));
    Some(match ready.map_or("", |ready| text(ready, "/status")) {
        "True" => {
            let cordoned = if node["spec"]["unschedulable"] == true { "; it is cordoned" } else { "" };
            let pressed = ["MemoryPressure", "DiskPressure", "PIDPressure"].into_iter();
            let pressed = pressed.filter(|one| condition(node, one).is_some_and(|one| text(one, "/status") == "True"));
            let pressed: String = pressed.map(|one| format!("; {one}")).collect();
            Link::healthy(what, format!("ready{cordoned}{pressed}"))
        }
        "False" => Link::broken(what, format!("it is not ready: {message}"), start(input, Part::Agent, name)),
        _ => Link::broken(what, format!("it is not responding: {message}"), start(input, Part::Agent, name)),
    })
}

/// The driver's entry in the node's CSINode.
fn registration<'a>(input: &'a Input, node: &str) -> Option<&'a Value> {
    let known = input.objects.named(Kind::CsiNode, node)?;
    list(known, "/spec/drivers").iter().find(|driver| text(driver, "/name") == input.driver)
}

/// The node's name in Cairn.
pub(crate) fn storage_name<'a>(input: &'a Input, node: &'a str) -> &'a str {
    registration(input, node).map_or(node, |driver| text(driver, "/nodeID"))
}

fn driver(input: &Input, node: &str) -> Option<Link> {
    if input.objects.is_silent(Kind::CsiNode) {
        return None;
    }
    let what = format!("driver {} on node {node}", input.driver);
    Some(match registration(input, node) {
        Some(_) => Link::healthy(what, "registered"),
        None => {
            let cause = "it is not registered there: its node plugin does not run, or the agent has not found it";
            Link::broken(what, cause, start(input, Part::Driver, node))
        }
    })
}

/// The node as the metadata service knows it.
fn registered(input: &Input, node: &str) -> Option<Link> {
    let storage = input.metadata()?;
    let name = storage_name(input, node);
    let what = format!("attach daemon on node {node}");
    let Some(known) = storage.nodes.iter().find(|one| one.name == name) else {
        let cause = "the metadata service does not know it: it has never run there";
        return Some(Link::broken(what, cause, start(input, Part::Attach, node)));
    };
    if !known.fenced_by.is_empty() {
        let cause = format!("the network {} is fenced off: its nodes cannot attach volumes", known.fenced_by);
        return Some(Link::broken(what, cause, format!("cairn node unfence {}", known.fenced_by)));
    }
    Some(Link::healthy(what, format!("the metadata service knows it; it has {} volumes", known.attached_volumes)))
}

/// The OSDs of a host. Those that were taken out may be down.
fn osds(input: &Input, storage: &Storage, node: &str) -> Option<Link> {
    let host = storage_name(input, node);
    let there: Vec<&Osd> = storage.map.osds.values().filter(|osd| osd.location.host == host).collect();
    let what = format!("OSDs on node {node}");
    let down = there.iter().find(|osd| osd.placed && !is_up(&storage.map, osd.id));
    if let Some(osd) = down {
        return Some(Link::broken(what, format!("{} is down", osd.id), start(input, Part::Osd, host)));
    }
    (!there.is_empty()).then(|| Link::healthy(what, format!("{} are up", there.len())))
}

/// The link for a Cairn volume's attachment to a node. Other drivers may not need an attachment.
pub(crate) fn attachment(input: &Input, volume: &Value, node: &str) -> Option<Link> {
    handle(input, volume)?;
    if input.objects.is_silent(Kind::Attachment) {
        return None;
    }
    let what = format!("attachment of {} to node {node}", text(volume, "/metadata/name"));
    let Some(own) = attachments_of(input, volume).find(|one| text(one, "/spec/nodeName") == node) else {
        let shared =
            list(volume, "/spec/accessModes").iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
        return Some(match attachments_of(input, volume).next().filter(|_| !shared) {
            Some(other) => elsewhere(input, what, volume, other),
            None => Link::broken(what, "it has not been requested yet", start_controllers(input)),
        });
    };
    let error = text(own, "/status/attachError/message");
    Some(match own["status"]["attached"] == true {
        true => Link::healthy(what, "the driver has published the volume to the node"),
        false if error.is_empty() => Link::broken(what, "the driver has not answered yet", start_controllers(input)),
        false => {
            let name = text(own, "/metadata/name");
            Link::broken(what, error, format!("kubectl describe volumeattachment {name}"))
        }
    })
}

/// The link for a single-node volume that is still attached to another node.
fn elsewhere(input: &Input, what: String, volume: &Value, attachment: &Value) -> Link {
    let (name, holder) = (text(attachment, "/metadata/name"), text(attachment, "/spec/nodeName"));
    let node = input.objects.named(Kind::Node, holder);
    let silent = node.is_some_and(|node| condition(node, "Ready").is_some_and(|one| text(one, "/status") == "Unknown"));
    if silent {
        let cause = format!(
            "the volume is still attached to node {holder}, which is not responding; it is detached once the pods \
             there are deleted"
        );
        // The taint deletes those pods immediately, and the node's further writes are fenced.
        let remedy = format!("kubectl taint nodes {holder} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute");
        return Link::broken(what, cause, remedy);
    }
    let (namespace, claim) = (text(volume, "/spec/claimRef/namespace"), text(volume, "/spec/claimRef/name"));
    let claim = input.objects.within(Kind::Claim, namespace, claim);
    let users = claim.map(|claim| users(input, claim)).unwrap_or_default();
    let user = users.into_iter().find(|pod| text(pod, "/spec/nodeName") == holder);
    let at = format!("the volume is attached to node {holder}, and can be attached to one node at a time");
    match user {
        Some(pod) => {
            let remedy = format!("kubectl -n {namespace} delete pod {}", text(pod, "/metadata/name"));
            Link::broken(what, format!("{at}; pod {} uses it there", full_name(pod)), remedy)
        }
        None => {
            let remedy = format!("kubectl wait --for=delete volumeattachment {name}");
            Link::broken(what, format!("{at}; no pod uses it there any more, and it is being detached"), remedy)
        }
    }
}

/// The link for a volume's device on its pod's node: whether the node has the attachment, or what blocks it.
pub(crate) fn device(input: &Input, volume: &Value, node: &str, pod: &Value, started: bool) -> Option<Link> {
    let (id, storage) = (handle(input, volume)?, input.metadata()?);
    let stored = storage.volumes.iter().find(|one| one.id == id)?;
    let name = storage_name(input, node);
    let what = format!("device of volume id:{id} on node {node}");
    let recreate_pod = || {
        let (namespace, name) = (text(pod, "/metadata/namespace"), text(pod, "/metadata/name"));
        format!("kubectl -n {namespace} delete pod {name}")
    };
    let here = input.here.as_ref().filter(|here| here.node == name);
    let export = here.and_then(|here| here.exports.iter().find(|export| export.volume == id));
    if let Some(export) = export.filter(|export| matches!(export.state.as_str(), "fenced" | "failed")) {
        let cause = format!("{} is {}: its pod gets I/O errors until it is recreated", export.device, export.state);
        return Some(Link::broken(what, cause, recreate_pod()));
    }
    if let Some(holder) = stored.attachments.iter().find(|holder| holder.node == name) {
        let device = export.map(|export| format!("{} is {}, ", export.device, export.state)).unwrap_or_default();
        return Some(Link::healthy(what, format!("{device}holds the volume under generation {}", holder.generation)));
    }
    if started {
        let cause = "the node has lost the volume while its pod runs: its writes are refused";
        return Some(Link::broken(what, cause, recreate_pod()));
    }
    let groups = groups_of(&storage.map, PoolId(stored.pool));
    let members = groups.flat_map(|(_, pg)| pg.acting.iter().chain(&pg.backfill)).copied();
    let mut late = members.filter(|osd| is_up(&storage.map, *osd) && !knows(storage, *osd));
    late.next().map(|osd| {
        let host = storage.map.osds.get(&osd).map_or("", |osd| osd.location.host.as_str());
        let cause = format!(
            "{osd} on host {host} has not acknowledged the fence of earlier attachments yet; a new attachment \
                 waits for that"
        );
        Link::broken(what, cause, restart_osds(input, host))
    })
}

/// Whether an OSD has acknowledged the newest map.
fn knows(storage: &Storage, osd: OsdId) -> bool {
    storage.map.osds.get(&osd).is_some_and(|osd| osd.acked_epoch >= storage.map.epoch)
}
