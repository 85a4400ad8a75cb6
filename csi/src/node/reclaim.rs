//! Space that a mounted filesystem has no use for, given back while it is in use: `fstrim` tells the device what is free.
//!
//! What a raw device holds is its user's to discard. Nobody else can: a block that is zero when it is read may have been
//! written before it is discarded.
//!
//! It may take hours, and holds the filesystem so that nobody can unmount it. So it goes slice by slice, each in a turn
//! of its own: who stages, publishes or unstages the volume waits for one slice at most.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use cairn_proto::csi_addons::reclaimspace::reclaim_space_node_server::ReclaimSpaceNode;
use cairn_proto::csi_addons::reclaimspace::{NodeReclaimSpaceRequest, NodeReclaimSpaceResponse, StorageConsumption};
use cairn_types::VolumeId;
use cairn_types::handle::Handle;
use rustix::fs::statvfs;
use tonic::{Request, Response, Status};

use super::calls::{Calls, Outcome, blocking, device_of};
use super::{NodeError, NodeService, mounts};
use crate::fields::present;
use crate::filesystem::Filesystem;
use crate::handles::volume_handle;
use crate::{call, space};

/// A turn that is not free within so long is that of a call which is still at work.
const MOMENT: Duration = Duration::from_millis(100);
/// Of a filesystem, trimmed at once.
const SLICE: u64 = 4 << 30;
/// How long that may take.
const PATIENCE: Duration = Duration::from_secs(30);

#[tonic::async_trait]
impl ReclaimSpaceNode for NodeService {
    async fn node_reclaim_space(
        &self,
        request: Request<NodeReclaimSpaceRequest>,
    ) -> Result<Response<NodeReclaimSpaceResponse>, Status> {
        let id = call::request_id(&request);
        let (calls, request) = (self.calls(&id), request.into_inner());
        let subject = request.volume_id.clone();
        // Callers who gave up and ask again would stand in a queue that only grows.
        let key =
            Handle::parse(&subject).map_or_else(|| subject.clone(), |handle| format!("reclaim {}", handle.number));
        let Ok(turn) = tokio::time::timeout(MOMENT, self.turns.take(&key)).await else {
            return Err(Status::aborted("the volume's unused space is being given back already; ask again later"));
        };
        let reclaim = async move {
            let _turn = turn;
            calls.reclaim(&request).await
        };
        call::run("reclaim", &id, &subject, reclaim).await
    }
}

impl Calls {
    async fn reclaim(&self, request: &NodeReclaimSpaceRequest) -> Outcome<NodeReclaimSpaceResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let volume = self.staged(volume_handle(text)?).await?;
        let pre_usage = self.usage(volume).await;
        let mut next = Some(0);
        while let Some(start) = next {
            let _turn = self.turns.volume(volume.0).await;
            let staged = request.staging_target_path.clone().into();
            // Asked each time: it may have been staged anew, on another device.
            let exported = self.attach.find(volume).await?.ok_or(NodeError::NotStaged(staged))?;
            if exported.read_only {
                return Err(NodeError::NothingToReclaim("it is attached read-only").into());
            }
            let device = device_of(&exported)?;
            next = blocking(move || trim(&mounted(&device)?, start)).await?;
        }
        Ok(NodeReclaimSpaceResponse { pre_usage, post_usage: self.usage(volume).await })
    }

    async fn usage(&self, volume: VolumeId) -> Option<StorageConsumption> {
        let client = self.meta.as_ref()?;
        space::usage(client, &client.volume(volume).await.ok()?).await
    }
}

/// Where the device's filesystem can be written. Which path the caller has it at does not matter: the mount table knows
/// all.
fn mounted(device: &Path) -> Result<PathBuf, NodeError> {
    let all = mounts::table().map_err(NodeError::system("reading the mount table", device))?;
    let mut ours = all.into_iter().filter(|mount| mount.source == device && !mount.read_only);
    let mount = ours.find(|mount| Filesystem::named(&mount.filesystem).is_some());
    let raw = "no filesystem of it is mounted for writing; who uses a raw device discards what it does not need";
    Ok(mount.ok_or(NodeError::NothingToReclaim(raw))?.point)
}

/// Trims a slice of a filesystem. Returns where the next one starts, if there is one.
fn trim(point: &Path, start: u64) -> Result<Option<u64>, NodeError> {
    let found = statvfs(point).map_err(NodeError::system("measuring the filesystem", point))?;
    // What a filesystem keeps for itself is not counted: so the last slice has no end.
    let next = Some(start + SLICE).filter(|next| *next < found.f_blocks * found.f_frsize);
    let mut command = Command::new("fstrim");
    command.arg(point).args(["--offset", &start.to_string()]);
    if next.is_some() {
        command.args(["--length", &SLICE.to_string()]);
    }
    let tool = |output: &str| NodeError::Tool { tool: "fstrim".into(), output: output.to_owned() };
    let ended = run_within(PATIENCE, command.env("LC_ALL", "C")).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => NodeError::NoTool { tool: "fstrim".into(), package: "util-linux" },
        _ => NodeError::system("running fstrim on", point)(error),
    });
    match ended? {
        Some((true, _)) => Ok(next),
        Some((false, words)) if words.contains("not supported") => {
            Err(NodeError::NothingToReclaim("its device takes no discards"))
        }
        Some((false, words)) => Err(tool(words.trim())),
        None => Err(tool("it was stopped, so that others get at the volume; is the cluster slow? see `cairn health`")),
    }
}

/// Whether a program succeeded, and its complaints; nothing for one that was killed because it took too long.
fn run_within(patience: Duration, command: &mut Command) -> io::Result<Option<(bool, String)>> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let deadline = Instant::now() + patience;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            return child.wait().map(|_| None);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let ended = child.wait_with_output()?;
    Ok(Some((ended.status.success(), String::from_utf8_lossy(&ended.stderr).into_owned())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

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
        mounts::mount(&device, &point, Filesystem::Ext4, &[], false).unwrap();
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
        let service = NodeService::new("node-1".into(), "/no/such/socket".into(), None);
        let ask = async || {
            let request = NodeReclaimSpaceRequest { volume_id: "7".into(), ..Default::default() };
            service.node_reclaim_space(Request::new(request)).await.unwrap_err().code()
        };
        let first = service.turns.take("reclaim 7").await;
        assert_eq!(ask().await, tonic::Code::Aborted);
        drop(first);
        assert_eq!(ask().await, tonic::Code::Unavailable, "it goes on to ask the attach daemon");
    }

    #[test]
    fn a_program_that_takes_too_long_is_ended() {
        assert_eq!(run_within(Duration::ZERO, Command::new("sleep").arg("600")).unwrap(), None);
        let failed = run_within(PATIENCE, Command::new("sh").args(["-c", "echo why >&2; false"])).unwrap();
        assert_eq!(failed, Some((false, "why\n".into())));
    }
}
