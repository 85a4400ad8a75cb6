//! Links of a PersistentVolume and of the Cairn volume behind it.

use cairn_proto::meta::{SnapshotPhase, Volume};
use cairn_types::handle::{ForeignHandle, Handle};
use cairn_types::{PgId, VolumeId};
use serde_json::Value;

use crate::chain::Link;
use crate::input::{Input, Kind, Storage};
use crate::object::text;
use crate::provision::human;
use crate::start::start_controllers;
use crate::terminating::terminating;
use crate::{claim, node};

/// The links of a volume, its claim and its attachments.
pub(crate) fn links(input: &Input, name: &str) -> Vec<Link> {
    let Some(volume) = input.objects.named(Kind::Volume, name) else { return Vec::new() };
    let (namespace, user) = (text(volume, "/spec/claimRef/namespace"), text(volume, "/spec/claimRef/name"));
    let mut links = match input.objects.within(Kind::Claim, namespace, user) {
        Some(_) => claim::links(input, namespace, user),
        None => of_name(input, name),
    };
    for attachment in attachments_of(input, volume) {
        let place = text(attachment, "/spec/nodeName");
        links.extend(node::links(input, place));
        links.extend(node::attachment(input, volume, place));
    }
    links
}

/// The links of a PersistentVolume and its Cairn volume.
pub(crate) fn of_name(input: &Input, name: &str) -> Vec<Link> {
    let what = format!("persistent volume {name}");
    let Some(volume) = input.objects.named(Kind::Volume, name) else {
        let missing = !input.objects.is_silent(Kind::Volume);
        let cause = "it no longer exists; the Cairn volume with its data may still exist";
        return missing.then(|| Link::broken(what, cause, "cairn volume ls")).into_iter().collect();
    };
    if let Some(foreign) = foreign(input, volume) {
        let cause = format!("{foreign}, so it is neither mounted nor deleted here; the remedy removes only the object");
        let retain = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
        let remedy = format!("kubectl patch pv {name} -p '{retain}' && kubectl delete pv {name} --wait=false");
        return vec![Link::broken(what, cause, remedy)];
    }
    let stored = handle(input, volume).and_then(|id| stored(input, id, Some(volume)));
    [Some(own(input, what, volume)), stored].into_iter().flatten().collect()
}

/// The VolumeAttachments of a PersistentVolume.
pub(crate) fn attachments_of<'a>(input: &'a Input, volume: &'a Value) -> impl Iterator<Item = &'a Value> {
    let name = text(volume, "/metadata/name");
    let attachments = input.objects.of(Kind::Attachment).iter();
    attachments.filter(move |one| text(one, "/spec/source/persistentVolumeName") == name)
}

/// The Cairn volume id of a PersistentVolume, if it belongs to this cluster.
pub(crate) fn handle(input: &Input, volume: &Value) -> Option<u64> {
    parsed_handle(input, volume).filter(|_| foreign(input, volume).is_none()).map(|handle| handle.number)
}

fn parsed_handle(input: &Input, volume: &Value) -> Option<Handle> {
    let ours = text(volume, "/spec/csi/driver") == input.driver;
    Handle::parse(text(volume, "/spec/csi/volumeHandle")).filter(|_| ours)
}

/// `None` also when the metadata service did not answer.
fn foreign(input: &Input, volume: &Value) -> Option<ForeignHandle> {
    parsed_handle(input, volume)?.number_in(input.metadata()?.map.cluster).err()
}

fn own(input: &Input, what: String, volume: &Value) -> Link {
    if let Some(terminating) = terminating(input, &what, "pv", volume) {
        return terminating;
    }
    let describe = || format!("kubectl describe pv {}", text(volume, "/metadata/name"));
    let is_kept = text(volume, "/spec/persistentVolumeReclaimPolicy") != "Delete";
    let failed = input.objects.newest(volume, &["VolumeFailedDelete"]);
    match (text(volume, "/status/phase"), failed) {
        ("Released" | "Failed", Some(event)) => Link::broken(what, text(event, "/message"), describe()),
        ("Released", None) if is_kept => {
            Link::healthy(what, "its claim was deleted, and its reclaim policy retains it")
        }
        ("Released", None) => {
            let cause = "its claim was deleted, and its controller has not deleted it yet";
            Link::broken(what, cause, start_controllers(input))
        }
        ("Failed", None) => Link::broken(what, text(volume, "/status/message"), describe()),
        (phase, _) => {
            let (driver, handle) = (text(volume, "/spec/csi/driver"), text(volume, "/spec/csi/volumeHandle"));
            let behind = if driver.is_empty() { String::new() } else { format!(", volume {handle} of {driver}") };
            Link::healthy(what, format!("{phase}{behind}"))
        }
    }
}

/// The link of a volume in the metadata service; `None` if the service did not answer.
pub(crate) fn stored(input: &Input, id: u64, object: Option<&Value>) -> Option<Link> {
    let storage = input.metadata()?;
    let what = format!("volume id:{id}");
    let Some(volume) = storage.volumes.iter().find(|volume| volume.id == id) else {
        return Some(absent(storage, what, id, object));
    };
    if volume.trashed.is_some() {
        let cause = format!("{} was deleted; it is in the trash with its data intact", volume.name);
        return Some(Link::broken(what, cause, format!("cairn volume undelete id:{id}")));
    }
    if volume.restoring != 0 {
        let cause = "it is being rolled back to a snapshot, and cannot be attached until that is done";
        let remedy = format!("cairn volume rollback id:{id} --to id:{}", volume.restoring);
        return Some(Link::broken(what, cause, remedy));
    }
    if let Some((pg, object)) = damaged(storage, id) {
        let cause = format!("a block of its object {object} has no good copy: reading it is an I/O error");
        return Some(Link::broken(what, cause, format!("cairn pg scrub {pg} --deep --wait")));
    }
    Some(Link::healthy(what, described(storage, volume)))
}

fn absent(storage: &Storage, what: String, id: u64, object: Option<&Value>) -> Link {
    let goes = storage.map.volumes.get(&VolumeId(id)).is_some_and(|fence| fence.purging);
    let cause = match goes {
        true => "it was deleted in Cairn, and its data is being removed",
        false => "it no longer exists in Cairn",
    };
    let claim = object.map_or("", |object| text(object, "/spec/claimRef/name"));
    let remedy = match object {
        None => "cairn volume ls".to_owned(),
        Some(object) if claim.is_empty() => format!("kubectl delete pv {}", text(object, "/metadata/name")),
        Some(object) => format!("kubectl -n {} delete pvc {claim}", text(object, "/spec/claimRef/namespace")),
    };
    Link::broken(what, cause, remedy)
}

/// A placement group with a block of the volume that no scrub could repair, and the block's object.
fn damaged(storage: &Storage, id: u64) -> Option<(PgId, u64)> {
    storage.scrubs.iter().find_map(|scrub| {
        let mut blocks = scrub.light.iter().chain(&scrub.deep).flat_map(|found| &found.damaged_blocks);
        let block = blocks.find(|block| block.volume == id)?;
        Some((scrub.pg.unwrap_or_default().into(), block.object))
    })
}

fn described(storage: &Storage, volume: &Volume) -> String {
    let holders = volume.attachments.iter().map(|one| format!("{} under generation {}", one.node, one.generation));
    let holders: Vec<String> = holders.collect();
    let held = if holders.is_empty() { "no node".to_owned() } else { holders.join(", ") };
    let is_taken = |phase: SnapshotPhase| matches!(phase, SnapshotPhase::Taking | SnapshotPhase::Halting);
    let own = storage.snapshots.iter().filter(|one| one.volume == volume.id && is_taken(one.phase()));
    let under_way: Vec<&str> = own.map(|one| one.name.as_str()).collect();
    let waits = match under_way.is_empty() {
        true => String::new(),
        false => format!("; writes may wait for {}, which is being taken", under_way.join(", ")),
    };
    let (name, size, snapshots) = (&volume.name, human(volume.size), volume.snapshots);
    format!("{name}, {size} in pool {}, {snapshots} snapshots, attached to {held}{waits}", volume.pool_name)
}
