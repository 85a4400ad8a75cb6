//! Safety snapshots: a tool that rewrites an unmounted filesystem runs between a snapshot and its deletion.
//!
//! The snapshot is the only record of the operation, so any node can finish what a killed plugin left. It is deleted before
//! the filesystem is mounted; while it exists, the operation counts as failed. Its labels tell whether the volume has been
//! used since by other means, and such a volume is never rolled back.
//!
//! A rollback reads the snapshot from the OSDs and writes through the node's device, so the attachment stays as it is.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use bytes::Bytes;
use cairn_client::{Holding, IoError, Keyring, Keys, Options, Volume, VolumeError};
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::attach::Exported;
use cairn_proto::meta;
use cairn_transfer::Blocks;
use cairn_types::{SnapId, VolumeId};
use rustix::fs::{FallocateFlags, fallocate};

use super::calls::{blocking, device_of};
use super::ext::{self, MountStamp, Superblock};
use super::probe::{DeviceContent, probe};
use super::tool::ToolError;
use super::{NodeError, mounts};
use crate::keys::KeySource;

const PURPOSE_LABEL: &str = "cairn.io/temporary";
const PURPOSE: &str = "fs-maintenance";
/// `GENERATION UUID MOUNT-TIME MOUNT-COUNT`, all in hexadecimal.
const ORIGIN_LABEL: &str = "cairn.io/fs-state";
/// How long an OSD may take for one answer during a rollback.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The kernel takes mount times from a clock that advances once per tick.
const KERNEL_CLOCK_LAG: Duration = Duration::from_millis(50);

/// The safety snapshots of a volume, oldest first. A volume that does not exist has none.
pub(crate) async fn safety_snapshots(client: &MetaClient, volume: VolumeId) -> Result<Vec<meta::Snapshot>, MetaError> {
    let (mut found, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = meta::ListSnapshotsRequest { page_size: 0, page_token, volume: Some(volume_ref(volume)) };
        let page = match client.list_snapshots(request).await {
            Err(error) if error.is_not_found() => return Ok(Vec::new()),
            page => page?,
        };
        found.extend(page.snapshots.into_iter().filter(|snapshot| {
            snapshot.phase() != meta::SnapshotPhase::Going
                && snapshot.labels.get(PURPOSE_LABEL).is_some_and(|purpose| purpose == PURPOSE)
        }));
        if page.next_page_token.is_empty() {
            return Ok(found);
        }
        page_token = page.next_page_token;
    }
}

/// Succeeds also if the snapshot is gone already.
pub(crate) async fn delete_safety_snapshot(client: &MetaClient, id: u64) -> Result<(), MetaError> {
    client
        .delete_snapshot(meta::DeleteSnapshotRequest { mutation: None, snapshot: Some(snapshot_ref(id)) })
        .await
        .map(drop)
}

fn volume_ref(volume: VolumeId) -> meta::VolumeRef {
    meta::VolumeRef { by: Some(meta::volume_ref::By::Id(volume.0)) }
}

fn snapshot_ref(id: u64) -> meta::SnapshotRef {
    meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(id)) }
}

/// Runs `work` on the unmounted ext filesystem of an export, and undoes it if it fails ([`NodeError::RolledBack`]).
pub(super) async fn protect<F>(
    client: &MetaClient,
    keyring: &Keyring,
    exported: &Exported,
    work: F,
) -> Result<(), NodeError>
where
    F: FnOnce(&Path) -> Result<(), NodeError> + Send + 'static,
{
    let device = device_of(exported)?;
    let stamp = on_device(&device, |device| {
        flush(device)?;
        Ok(Superblock::of(device)?.stamp())
    });
    let origin = Origin { generation: exported.generation, stamp: stamp.await? };
    tokio::time::sleep(until_stamp_is_past(origin.stamp, SystemTime::now())).await;
    let snapshot = meta::CreateSnapshotRequest {
        mutation: None,
        name: format!("{PURPOSE}-{}-{}", exported.volume, uuid::Uuid::new_v4().simple()),
        volume: Some(volume_ref(VolumeId(exported.volume))),
        labels: [(PURPOSE_LABEL.to_owned(), PURPOSE.to_owned()), (ORIGIN_LABEL.to_owned(), origin.to_label())].into(),
    };
    let request = meta::CreateSnapshotV2Request { snapshot: Some(snapshot), ..Default::default() };
    let reply = client.create_snapshot_v2(request).await.map_err(NodeError::NoSafetySnapshot)?;
    let snapshot = reply.snapshot.ok_or(NodeError::Unreadable("snapshot"))?;
    tracing::info!(snapshot = snapshot.name, "took a safety snapshot before resizing or repairing the filesystem");

    let done = on_device(&device, |device| work(device).and_then(|()| flush(device))).await;
    if let Err(error) = &done {
        tracing::warn!(
            %error, snapshot = snapshot.name,
            "filesystem repair or resize failed; rolling back to the safety snapshot taken before it"
        );
        roll_back(client, keyring, &device, &snapshot).await?;
    }
    delete(client, &snapshot).await?;
    done.map_err(|cause| NodeError::RolledBack(Box::new(cause)))
}

/// How long to wait so that any later mount has another stamp. Mount times are whole seconds and e2fsck resets the count, so
/// a mount in the same second could repeat `stamp`, and what it wrote would be rolled back.
fn until_stamp_is_past(stamp: MountStamp, now: SystemTime) -> Duration {
    let past = UNIX_EPOCH + Duration::from_secs(u64::from(stamp.time) + 1) + KERNEL_CLOCK_LAG;
    past.duration_since(now).unwrap_or_default().min(Duration::from_secs(1) + KERNEL_CLOCK_LAG)
}

/// Finishes what a killed plugin left of an operation on this volume. `raw` is set for a block volume.
pub(super) async fn recover(
    client: &MetaClient,
    keys: &KeySource,
    exported: &Exported,
    raw: bool,
) -> Result<(), NodeError> {
    let listed = safety_snapshots(client, VolumeId(exported.volume)).await;
    let leftovers = listed.map_err(|source| NodeError::SafetySnapshot { step: "look for a", source })?;
    for snapshot in leftovers.iter().rev() {
        let device = device_of(exported)?;
        let origin = snapshot.labels.get(ORIGIN_LABEL).and_then(|label| Origin::parse(label));
        let action = match origin {
            // No tool starts before the snapshot is ready.
            _ if snapshot.phase() != meta::SnapshotPhase::Ready => Action::Delete,
            None => Action::Ask,
            Some(origin) => {
                let generation = exported.generation;
                on_device(&device, move |device| inspect(device, origin, generation, raw)).await?
            }
        };
        tracing::warn!(
            snapshot = snapshot.name,
            ?action,
            "found the safety snapshot of an interrupted filesystem repair or resize"
        );
        match action {
            Action::Delete => {}
            Action::RollBack if !exported.read_only => {
                let keyring = keys.keyring(client, snapshot.data_id(), snapshot.key_id).await?;
                roll_back(client, &keyring, &device, snapshot).await?;
            }
            Action::RollBack | Action::Ask => {
                return Err(NodeError::Interrupted {
                    volume: snapshot.volume_name.clone(),
                    snapshot: snapshot.name.clone(),
                });
            }
        }
        delete(client, snapshot).await?;
    }
    Ok(())
}

async fn delete(client: &MetaClient, snapshot: &meta::Snapshot) -> Result<(), NodeError> {
    let deleted = delete_safety_snapshot(client, snapshot.id).await;
    deleted.map_err(|source| NodeError::SafetySnapshot { step: "delete the", source })
}

async fn on_device<T, F>(device: &Path, work: F) -> Result<T, NodeError>
where
    T: Send + 'static,
    F: FnOnce(&Path) -> Result<T, NodeError> + Send + 'static,
{
    let device = device.to_owned();
    blocking(move || work(&device)).await
}

fn flush(device: &Path) -> Result<(), NodeError> {
    File::open(device).and_then(|file| file.sync_all()).map_err(NodeError::system("flushing the device", device))
}

/// The attachment and the filesystem at the time of the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Origin {
    generation: u64,
    stamp: MountStamp,
}

impl Origin {
    fn to_label(self) -> String {
        format!("{:x} {:x} {:x} {:x}", self.generation, self.stamp.uuid, self.stamp.time, self.stamp.count)
    }

    fn parse(label: &str) -> Option<Self> {
        let fields: Option<Vec<u128>> = label.split(' ').map(|field| u128::from_str_radix(field, 16).ok()).collect();
        let [generation, uuid, time, count] = fields?.try_into().ok()?;
        let stamp = MountStamp { uuid, time: time.try_into().ok()?, count: count.try_into().ok()? };
        Some(Self { generation: generation.try_into().ok()?, stamp })
    }
}

/// What the device holds now.
#[derive(Clone, Copy, Debug)]
enum Content {
    Ext(MountStamp),
    OtherFilesystem,
    Unrecognized,
}

/// What to do about a leftover snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    RollBack,
    /// Keep the volume as it is.
    Delete,
    /// Either choice may lose data, so an administrator makes it.
    Ask,
}

/// The actions for a filesystem that passes a full check, and for one that does not.
/// `attached_between`: the volume had another attachment after that of `before` and before the present one.
fn decide(before: MountStamp, now: Content, attached_between: bool, raw: bool) -> (Action, Action) {
    let always = |action| (action, action);
    match now {
        Content::OtherFilesystem => always(Action::Delete),
        Content::Unrecognized if attached_between || raw => always(Action::Ask),
        Content::Unrecognized => always(Action::RollBack),
        Content::Ext(now) if now.uuid != before.uuid => always(Action::Delete),
        Content::Ext(now) if now.time == before.time && [0, before.count].contains(&now.count) => {
            (if attached_between { Action::Delete } else { Action::RollBack }, Action::RollBack)
        }
        // Mounted and then checked, or e2fsck has reset a mount time that was in the future.
        Content::Ext(now) if now.count == 0 => (Action::Delete, Action::Ask),
        Content::Ext(_) => always(Action::Delete),
    }
}

fn inspect(device: &Path, origin: Origin, generation: u64, raw: bool) -> Result<Action, NodeError> {
    let now = match (Superblock::read(device)?, probe(device)?) {
        (Some(superblock), _) => Content::Ext(superblock.stamp()),
        (None, DeviceContent::Filesystem { .. }) => Content::OtherFilesystem,
        (None, _) => Content::Unrecognized,
    };
    let (if_clean, if_damaged) = decide(origin.stamp, now, generation > origin.generation.saturating_add(1), raw);
    if if_clean == if_damaged {
        return Ok(if_clean);
    }
    // A tool that outlived the plugin may still be writing.
    drop(mounts::claim(device, false).map_err(NodeError::system("waiting for the device's other user", device))?);
    match ext::verify(device) {
        Ok(()) => Ok(if_clean),
        Err(ToolError::Uncorrected { .. } | ToolError::Failed { .. }) => Ok(if_damaged),
        Err(error) => Err(error.into()),
    }
}

async fn roll_back(
    client: &MetaClient,
    keyring: &Keyring,
    device: &Path,
    snapshot: &meta::Snapshot,
) -> Result<(), NodeError> {
    let restored = restore(client, keyring, device, snapshot).await;
    restored.map_err(|error| NodeError::RollbackFailed { snapshot: snapshot.name.clone(), reason: error.to_string() })
}

async fn restore(
    client: &MetaClient,
    keyring: &Keyring,
    device: &Path,
    snapshot: &meta::Snapshot,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // The claim fails while a tool that outlived the plugin is running. The flush puts all its writes among the changes.
    let file = on_device(device, |device| {
        let claimed = mounts::claim(device, true).and_then(|file| file.sync_all().map(|()| file));
        claimed.map_err(NodeError::system("opening the device exclusively", device))
    });
    let file = Arc::new(file.await?);
    let taken = client.get_snapshot(meta::GetSnapshotRequest { snapshot: Some(snapshot_ref(snapshot.id)) }).await?;
    let volume = client.volume(VolumeId(snapshot.volume)).await?;
    let present = Holding { epoch: client.map_once().await?.epoch, ..Holding::of_onlooker(&volume)? };
    let maps = client.watch_map();
    let open = |holding, keys| {
        Volume::open_with_keys(&holding, &keys, maps.clone(), None, Options::default()).with_deadline(READ_TIMEOUT)
    };
    let view = open(Holding::of_snapshot(&taken)?, Keys::of_snapshot(&taken, keyring)?);
    // Block status needs no keys.
    let index = open(present, Keys::default());
    let target = DeviceBlocks { file, index, failure: OnceLock::new() };
    let restored = cairn_transfer::restore(&target, &view, SnapId(snapshot.id), &mut |_| ()).await;
    let flushed = target.on_file(File::sync_all).await;
    match target.failure.into_inner() {
        Some(error) => Err(error.into()),
        None => Ok(restored.map(|()| flushed)??),
    }
}

/// A volume that is written through its device. Block status comes from the OSDs.
struct DeviceBlocks {
    file: Arc<File>,
    index: Volume,
    /// The device's first error, which a [`VolumeError`] cannot carry.
    failure: OnceLock<io::Error>,
}

impl DeviceBlocks {
    async fn on_file(&self, work: impl FnOnce(&File) -> io::Result<()> + Send + 'static) -> Result<(), VolumeError> {
        let file = self.file.clone();
        let done = tokio::task::spawn_blocking(move || work(&file)).await.expect("file I/O does not panic");
        done.map_err(|error| {
            drop(self.failure.set(error));
            VolumeError::Io(IoError::ReadOnly)
        })
    }
}

#[async_trait]
impl Blocks for DeviceBlocks {
    fn size(&self) -> u64 {
        self.index.size()
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, VolumeError> {
        Blocks::read(&self.index, offset, len).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        self.on_file(move |file| file.write_all_at(&data, offset)).await
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        // Both leave zeros; the first frees the space too, and needs the driver's support.
        self.on_file(move |file| {
            let zero = |how| fallocate(file, how | FallocateFlags::KEEP_SIZE, offset, len);
            Ok(zero(FallocateFlags::PUNCH_HOLE).or_else(|_| zero(FallocateFlags::ZERO_RANGE))?)
        })
        .await
    }

    async fn status(&self, offset: u64, len: u64, since: SnapId, parents: bool) -> Result<Bytes, VolumeError> {
        Blocks::status(&self.index, offset, len, since, parents).await
    }

    async fn copy_up(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        Blocks::copy_up(&self.index, offset, len).await
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Ask, Delete, RollBack};
    use super::*;

    const BEFORE: MountStamp = MountStamp { uuid: u128::MAX - 1, time: 1000, count: 3 };

    #[test]
    fn a_volume_that_was_used_since_is_never_rolled_back() {
        let mounted = [(1001, 4), (1001, 1), (1001, 3), (1000, 4), (1000, 1), (5, 4), (1001, 0)];
        let mounted = mounted.map(|(time, count)| Content::Ext(MountStamp { time, count, ..BEFORE }));
        let replaced = [Content::OtherFilesystem, Content::Ext(MountStamp { uuid: 7, ..BEFORE })];
        for now in mounted.into_iter().chain(replaced) {
            for attached_between in [false, true] {
                let (if_clean, if_damaged) = decide(BEFORE, now, attached_between, false);
                assert!(if_clean == Delete && if_damaged != RollBack, "{now:?}");
            }
        }
        assert_eq!(decide(BEFORE, Content::Unrecognized, true, false), (Ask, Ask));
        assert_eq!(decide(BEFORE, Content::Unrecognized, false, true), (Ask, Ask));
    }

    #[test]
    fn a_volume_that_only_the_tools_have_touched_is_rolled_back() {
        for now in [BEFORE, MountStamp { count: 0, ..BEFORE }].map(Content::Ext) {
            assert_eq!(decide(BEFORE, now, false, false), (RollBack, RollBack));
            assert_eq!(decide(BEFORE, now, true, false), (Delete, RollBack));
        }
        assert_eq!(decide(BEFORE, Content::Unrecognized, false, false), (RollBack, RollBack));
    }

    #[test]
    fn no_tool_starts_in_the_second_of_the_last_mount() {
        let wait = |millis| until_stamp_is_past(BEFORE, UNIX_EPOCH + Duration::from_millis(millis)).as_millis();
        assert_eq!([1_000_000, 1_000_900, 1_001_050, 2_000_000].map(wait), [1050, 150, 0, 0]);
        assert_eq!(wait(5000), 1050, "a mount time in the future must not stall the stage");
    }

    #[test]
    fn the_label_is_read_back() {
        let origin = Origin { generation: 17, stamp: BEFORE };
        assert_eq!(Origin::parse(&origin.to_label()), Some(origin));
        for wrong in ["", "1 2 3", "1 2 3 10000", "1 2 3 x", "1 2 3 4 5"] {
            assert_eq!(Origin::parse(wrong), None, "{wrong}");
        }
    }
}
