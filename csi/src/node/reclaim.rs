//! Online space reclaim: runs `fstrim` on a mounted filesystem to discard its free space.
//!
//! Only the user of a raw device can discard its blocks safely: a block that reads as zeros may be written before it is
//! discarded.
//!
//! A trim may take hours, and prevents unmounting. So it runs slice by slice, taking the volume's lock for each: a stage,
//! publish or unstage waits for at most one slice.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cairn_proto::csi_addons::reclaimspace::reclaim_space_node_server::ReclaimSpaceNode;
use cairn_proto::csi_addons::reclaimspace::{NodeReclaimSpaceRequest, NodeReclaimSpaceResponse, StorageConsumption};
use cairn_types::VolumeId;
use cairn_types::handle::Handle;
use rustix::fs::statvfs;
use tonic::{Request, Response, Status};

use super::calls::{Calls, Outcome, blocking, device_of};
use super::mounts::{self, Mount};
use super::tool::{self, ToolError};
use super::{NodeError, NodeService};
use crate::fields::present;
use crate::filesystem::Filesystem;
use crate::handles::volume_handle;
use crate::{call, space};

/// If the lock is not free within this time, another reclaim is still running.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// Bytes of a filesystem that one `fstrim` covers.
const SLICE: u64 = 4 << 30;
/// Timeout for trimming one slice.
const SLICE_TIMEOUT: Duration = Duration::from_secs(30);

#[tonic::async_trait]
impl ReclaimSpaceNode for NodeService {
    async fn node_reclaim_space(
        &self,
        request: Request<NodeReclaimSpaceRequest>,
    ) -> Result<Response<NodeReclaimSpaceResponse>, Status> {
        let id = call::request_id(&request);
        let (calls, request) = (self.calls(&id), request.into_inner());
        let subject = request.volume_id.clone();
        // Callers that time out and retry would otherwise form an ever longer queue.
        let key = Handle::parse(&subject).map_or_else(|| subject.clone(), |handle| lock_key(handle.number));
        let Ok(guard) = tokio::time::timeout(LOCK_TIMEOUT, self.locks.lock(&key)).await else {
            return Err(Status::aborted("space reclaim of the volume is already in progress; retry later"));
        };
        let reclaim = async move {
            let _guard = guard;
            calls.reclaim(&request).await
        };
        call::run("reclaim", &id, &subject, reclaim).await
    }
}

/// The lock that is held for the whole trim of a volume.
pub(super) fn lock_key(volume: u64) -> String {
    format!("reclaim {volume}")
}

impl Calls {
    async fn reclaim(&self, request: &NodeReclaimSpaceRequest) -> Outcome<NodeReclaimSpaceResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let volume = self.staged(volume_handle(text)?).await?;
        let pre_usage = self.usage(volume).await;
        self.trim_volume(volume, Path::new(&request.staging_target_path)).await?;
        Ok(NodeReclaimSpaceResponse { pre_usage, post_usage: self.usage(volume).await })
    }

    /// Trims the volume's mounted filesystem. `staged` is for the error if the volume is not staged.
    pub(super) async fn trim_volume(&self, volume: VolumeId, staged: &Path) -> Result<(), NodeError> {
        let mut next = Some(0);
        while let Some(start) = next {
            let _guard = self.locks.volume(volume.0).await;
            // Looked up for each slice: the volume may have been staged again, on another device.
            let exported = self.attach.find(volume).await?.ok_or_else(|| NodeError::NotStaged(staged.to_owned()))?;
            if exported.read_only {
                return Err(NodeError::NothingToReclaim("it is attached read-only"));
            }
            let device = device_of(&exported)?;
            next = blocking(move || trim(&mounted(&device)?, start)).await?;
        }
        Ok(())
    }

    async fn usage(&self, volume: VolumeId) -> Option<StorageConsumption> {
        let client = self.meta.as_ref()?;
        space::usage(client, &client.volume(volume).await.ok()?).await
    }
}

/// A writable mount point of the device's filesystem. It comes from the mount table, so the caller's path does not matter.
fn mounted(device: &Path) -> Result<PathBuf, NodeError> {
    let all = mounts::table().map_err(NodeError::system("reading the mount table", device))?;
    let raw = "it has no filesystem that is mounted for writing; on a raw block volume the application must discard \
        unused blocks";
    writable_point(&all, device).map(Path::to_owned).ok_or(NodeError::NothingToReclaim(raw))
}

pub(super) fn writable_point<'a>(table: &'a [Mount], device: &Path) -> Option<&'a Path> {
    let mut ours = table.iter().filter(|mount| mount.source == device && !mount.read_only);
    Some(&ours.find(|mount| Filesystem::named(&mount.filesystem).is_some())?.point)
}

/// Trims a slice of a filesystem. Returns where the next one starts, if there is one.
fn trim(point: &Path, start: u64) -> Result<Option<u64>, NodeError> {
    let found = statvfs(point).map_err(NodeError::system("measuring the filesystem", point))?;
    // The size excludes the filesystem's own overhead, so the last slice is open-ended.
    let next = Some(start + SLICE).filter(|next| *next < found.f_blocks * found.f_frsize);
    let mut command = Command::new("fstrim");
    command.arg(point).args(["--offset", &start.to_string()]);
    if next.is_some() {
        command.args(["--length", &SLICE.to_string()]);
    }
    match tool::run_within(SLICE_TIMEOUT, &mut command) {
        Ok(_) => Ok(next),
        // fstrim has no exit code for this.
        Err(ToolError::Failed { output, .. }) if output.contains("not supported") => {
            Err(NodeError::NothingToReclaim("its device does not support discard"))
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::node::mount_options::MountOptions;

    fn sh(command: &str) -> String {
        let output = Command::new("sh").args(["-c", command]).output().unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    #[test]
    fn a_large_filesystem_is_trimmed_in_slices() {
        let dir = tempfile::tempdir().unwrap();
        let (image, point) = (dir.path().join("image"), dir.path().join("point"));
        std::fs::File::create(&image).unwrap().set_len(2 * SLICE + (1 << 30)).unwrap();
        std::fs::create_dir(&point).unwrap();
        let device = PathBuf::from(sh(&format!("mkfs.ext4 -q {0} && losetup -f --show {0}", image.display())));
        mounts::mount(&device, &point, Filesystem::Ext4, &MountOptions::parse(&[]).unwrap(), false).unwrap();
        let sync = format!("sync -f {}", point.display());
        std::fs::write(point.join("large"), vec![7; 33 << 20]).unwrap();
        sh(&sync);
        let full = std::fs::metadata(&image).unwrap().blocks() * 512;
        std::fs::remove_file(point.join("large")).unwrap();
        sh(&sync);

        assert_eq!(mounted(&device).unwrap(), std::fs::canonicalize(&point).unwrap());
        let slices = std::iter::successors(Some(0), |start| trim(&point, *start).unwrap());
        assert_eq!(slices.collect::<Vec<_>>(), [0, SLICE, 2 * SLICE]);
        let left = std::fs::metadata(&image).unwrap().blocks() * 512;
        assert!(left + (32 << 20) <= full, "{left} of {full} bytes are left");
        mounts::unmount_all(&point).unwrap();
        assert!(mounted(&device).is_err());
        sh(&format!("losetup -d {}", device.display()));
    }

    #[tokio::test]
    async fn whoever_asks_again_does_not_stand_in_a_queue() {
        let service = NodeService::new("node-1".into(), "/no/such/socket".into(), None, Default::default());
        let ask = async || {
            let request = NodeReclaimSpaceRequest { volume_id: "7".into(), ..Default::default() };
            service.node_reclaim_space(Request::new(request)).await.unwrap_err().code()
        };
        let first = service.locks.lock("reclaim 7").await;
        assert_eq!(ask().await, tonic::Code::Aborted);
        drop(first);
        assert_eq!(ask().await, tonic::Code::Unavailable, "it goes on to ask the attach daemon");
    }
}
