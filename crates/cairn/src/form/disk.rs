//! `cairn osd create`: formats a disk of this host as an OSD. The OSD's daemon then registers it.

use std::cmp::Ordering;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use cairn_disk::{Disk, FileDisk, OpenOptions};
use cairn_host::cluster::{DEFAULT_CLASS, OsdDisk, check_osd_size};
use cairn_host::disks::{Contents, Search, identify, numbering};
use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout};
use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::{AddOsd, Location};
use cairn_store::FormatOptions;
use cairn_types::ClusterVersion;
use cairn_types::map::{ClusterMap, Osd};
use cairn_types::security::Role;
use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use uuid::Uuid;

use crate::admin::Target;
use crate::admin::moving::{self, MoveArgs, PlacementChange};
use crate::failure::{Code, Failure, Outcome};
use crate::start::Start;
use crate::wait::wait;
use crate::{size, up};

/// Bytes that `--wipe` zeroes at each end of the device.
const WIPE_LEN: u64 = 1 << 20;

/// Flags of `cairn osd create`.
#[derive(Args)]
pub(crate) struct OsdCreate {
    /// Block device or file. A file that does not exist is created.
    device: PathBuf,
    /// Size of a new sparse file, such as 100Gi. For an existing OSD, a larger size grows its file.
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// Device class, such as ssd, hdd or nvme; by default ssd.
    #[arg(long)]
    device_class: Option<String>,
    /// Erase an existing filesystem, partition table or OSD of another cluster. Refused while the device is in use.
    #[arg(long)]
    wipe: bool,
    /// Show what would move to the new OSD without creating it.
    #[arg(long, conflicts_with = "wipe")]
    dry_run: bool,
    /// Tests only: a file that lists disk faults to inject.
    #[arg(long, hide = true)]
    inject_disk_faults: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
}

impl OsdCreate {
    fn class(&self) -> String {
        self.device_class.clone().unwrap_or_else(|| DEFAULT_CLASS.to_owned())
    }
}

/// Formats the disk, adds it to `cluster.json`, and waits until the OSD is up.
pub(crate) async fn create(options: OsdCreate) -> Outcome {
    if options.dry_run {
        return plan(options).await;
    }
    let layout = up::existing(&options.target.dir)?;
    let lock = Cluster::lock(&layout)?;
    let mut cluster = up::described(&layout)?;
    if !cluster.trust.allows(Role::Osd) {
        let message = "this host joined with a token of `--role node`, which allows no OSDs; use another host, or reset \
                       this one and join with a token of `--role osd`";
        return Err(Failure::new(Code::Failed, message));
    }
    let supervisor = State::running_supervisor(&layout)?;
    let supervisor = supervisor.ok_or_else(|| {
        Failure::new(Code::Unreachable, "the cluster does not run on this host; `cairn up` starts it")
    })?;
    let metadata = options.target.connect()?;
    let (status, map) = (metadata.status().await?, metadata.map().await?);
    cluster.cluster_version = Some(ClusterVersion::from_wire(status.cluster_version).0);
    let device = std::path::absolute(&options.device)
        .map_err(Failure::while_(format!("cannot resolve {}", options.device.display())))?;
    numbering::survey(&layout, &mut cluster);
    // A repeated command resumes the wait.
    let (uuid, returning) = match known(&layout, &cluster, &device)? {
        Some(index) => (keep(&layout, &mut cluster, index, &options, &device)?, true),
        None => add(&mut cluster, &layout, &options, &device, (&status.cluster_id, &map))?,
    };
    let start = Start::observe(&layout, &cluster, false)?;
    cluster.save(&layout)?;
    supervisor.signal(Signal::HUP);
    // The supervisor needs the lock if the OSD gets another number than expected.
    drop(lock);
    let name = || Some(up::described(&layout).ok()?.disks.iter().find(|disk| disk.uuid == Some(uuid))?.role_name());
    let what = format!("the OSD on {} to come up", device.display());
    let up = wait(&what, async || {
        Ok(start.osds_up(&metadata.map().await?, Some(uuid))?.pop().ok_or("it was removed from this host")?)
    });
    let osd = start.watch(|role| name().is_some_and(|name| name == role), up).await.map_err(|failure| {
        Failure::new(failure.code, format!("{failure} The same command waits for the OSD again."))
    })?;
    let (bytes, process) = (measure(&device)?, name().unwrap_or_default());
    if options.target.output.is_structured() {
        options.target.output.print(&json!({
            "id": osd.id.0, "uuid": uuid, "host": cluster.node, "device": device.to_string_lossy(), "size": bytes,
            "process": process, "returned": returning,
        }));
        return Ok(());
    }
    let verb = if returning { "is back" } else { "is up" };
    let alias =
        if process == osd.id.to_string() { String::new() } else { format!(" (process {process} of this host)") };
    println!("{} {verb} on host {}: {} on {}{alias}", osd.id, cluster.node, size::show(bytes), device.display());
    Ok(())
}

/// Which of the host's disks is at `device`, by what is on it. A disk that cannot be read is taken for the one that was
/// last there.
fn known(layout: &Layout, cluster: &Cluster, device: &Path) -> Result<Option<usize>, Failure> {
    let position = |is_it: &dyn Fn(&OsdDisk) -> bool| cluster.disks.iter().position(is_it);
    let index = match identify(device) {
        Contents::Osd(identity) => position(&|disk| disk.uuid == Some(identity.osd_uuid)),
        Contents::Unreadable(_) => position(&|disk| disk.device == device),
        Contents::Other | Contents::Missing => position(&|disk| disk.device == device && disk.uuid.is_none()),
    };
    let Some(disk) = index.map(|index| &cluster.disks[index]) else { return Ok(None) };
    let is_device = |path: &Path| std::fs::canonicalize(path).ok() == std::fs::canonicalize(device).ok();
    match Search::new(layout, cluster, disk).locate() {
        Ok((original, _)) if !is_device(&original) => {
            let message = format!(
                "{} is a copy of {}, which is on {}; wipe the copy's first MiB to make it a new OSD, or take the \
                 original away to use the copy in its place",
                device.display(),
                disk.role_name(),
                original.display()
            );
            Err(Failure::new(Code::Failed, message))
        }
        _ => Ok(index),
    }
}

/// Applies or rejects the flags for a disk that this host has already, and records its path.
fn keep(
    layout: &Layout,
    cluster: &mut Cluster,
    index: usize,
    options: &OsdCreate,
    device: &Path,
) -> Result<Uuid, Failure> {
    device.clone_into(&mut cluster.disks[index].device);
    let disk = &cluster.disks[index];
    let refuse = |rest: String| {
        Failure::new(Code::Failed, format!("{} is {} of this host already, {rest}", device.display(), disk.role_name()))
    };
    if options.wipe {
        return Err(refuse("and is not wiped".to_owned()));
    }
    if options.device_class.as_ref().is_some_and(|class| *class != disk.device_class) {
        return Err(refuse(format!("with device class {}; leave --device-class out", disk.device_class)));
    }
    let uuid = disk.uuid.ok_or_else(|| refuse("and is not formatted; `cairn health` shows why".to_owned()))?;
    if let Some(size) = options.size {
        grow_file(layout, cluster, disk, size)?;
    }
    Ok(uuid)
}

/// Extends an OSD's file, wherever it is now. The OSD finds the new space by itself.
pub(crate) fn grow_file(layout: &Layout, cluster: &Cluster, disk: &OsdDisk, size: u64) -> Outcome {
    let refuse = |why: String| {
        Failure::new(Code::Failed, format!("cannot resize {} to {}: {why}", disk.role_name(), size::show(size)))
    };
    let (path, contents) = Search::new(layout, cluster, disk).locate().map_err(refuse)?;
    if contents == Contents::Missing {
        // The OSD creates the file.
        return Ok(());
    }
    let len = measure(&path)?;
    match len.cmp(&size) {
        Ordering::Equal => Ok(()),
        _ if !path.is_file() => {
            Err(refuse("it is a block device; grow the device, and the OSD uses the new space".to_owned()))
        }
        Ordering::Greater => Err(refuse(format!("it has {}, and cannot shrink; leave the size out", size::show(len)))),
        Ordering::Less => {
            let file = std::fs::File::options().write(true).open(&path);
            file.and_then(|file| file.set_len(size).and_then(|()| file.sync_all())).map_err(|e| refuse(e.to_string()))
        }
    }
}

fn measure(device: &Path) -> Result<u64, Failure> {
    let end = std::fs::File::open(device).and_then(|mut file| file.seek(SeekFrom::End(0)));
    end.map_err(Failure::while_(format!("cannot measure {}", device.display())))
}

/// Prints what would move to the new OSD.
async fn plan(options: OsdCreate) -> Outcome {
    let cluster = up::described(&up::existing(&options.target.dir)?)?;
    let (device_class, device) = (options.class(), options.device);
    let is_new = check(&device, options.size)?;
    let capacity = match options.size.filter(|_| is_new) {
        Some(size) => size,
        None => measure(&device)?,
    };
    let location = Location { zone: cluster.zone, rack: cluster.rack, host: cluster.node.clone() };
    let add = AddOsd { location: Some(location), device_class, capacity };
    let would = format!("{} would become an OSD of host {}: {}", device.display(), cluster.node, size::show(capacity));
    let placement_change =
        PlacementChange { change: Some(Change::Add(add)), done: String::new(), would, empties: None };
    let move_args = MoveArgs { dry_run: true, wait: false, timeout: None, force: false, target: options.target };
    moving::apply_change(placement_change, &move_args).await
}

/// Checks and formats a new disk, and adds it to `cluster.json`. Returns its uuid, and whether it was an OSD of this cluster
/// before.
fn add(
    cluster: &mut Cluster,
    layout: &Layout,
    options: &OsdCreate,
    device: &Path,
    (cluster_id, map): (&str, &ClusterMap),
) -> Result<(Uuid, bool), Failure> {
    let own = identify(device).identity().filter(|_| !options.wipe).and_then(|identity| identity.osd);
    let next = map.osds.keys().next_back().map_or(0, |last| last.0 + 1);
    let id = own.map_or(next, |osd| osd.0);
    let disk = cluster.add_disk(layout, device.to_owned(), options.class(), Some(id))?;
    if let Some(address) = disk.listen.strip_prefix("tcp:").and_then(|address| address.parse().ok()) {
        super::check_port(address)?;
    }
    let (uuid, returning) = prepare(device, options.size, options.wipe, cluster_id)?;
    disk.uuid = Some(uuid);
    disk.inject_disk_faults.clone_from(&options.inject_disk_faults);
    Ok((uuid, returning))
}

/// Formats a blank disk; a former OSD of this cluster keeps its identity. Returns the uuid, and whether it is a former OSD.
fn prepare(device: &Path, size: Option<u64>, wipe: bool, cluster: &str) -> Result<(Uuid, bool), Failure> {
    let is_new = check(device, size)?;
    let outcome = format(device, size, wipe, cluster);
    if outcome.is_err() && is_new {
        // Remove a file that this command created and could not use.
        let _ = std::fs::remove_file(device);
    }
    outcome
}

/// Checks the path without opening it. Returns whether it is a new file.
fn check(device: &Path, size: Option<u64>) -> Result<bool, Failure> {
    let refuse = |message: String| Err(Failure::new(Code::Failed, message));
    let shown = device.display();
    let kind = match std::fs::metadata(device) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            // The parent of a bare file name is the empty path.
            let folder = device.parent().filter(|folder| folder.as_os_str().is_empty() || folder.is_dir());
            let Some(size) = size.filter(|_| folder.is_some()) else {
                return match folder {
                    Some(_) => refuse(format!("{shown} does not exist; give --size to create a file of that size")),
                    None => refuse(format!("{shown} cannot be created: its directory does not exist")),
                };
            };
            check_osd_size(size).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
            return Ok(true);
        }
        Err(error) => return refuse(format!("cannot access {shown}: {error}")),
    };
    if kind.is_dir() {
        return refuse(format!("{shown} is a directory; name a file in it and give --size"));
    }
    if !kind.is_file() && !kind.file_type().is_block_device() {
        return refuse(format!("{shown} is neither a block device nor a file"));
    }
    if size.is_some() {
        return refuse(format!("{shown} exists already, so its size is fixed; leave --size out"));
    }
    if kind.is_file() {
        check_osd_size(kind.len()).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
    }
    Ok(false)
}

fn format(device: &Path, size: Option<u64>, wiped: bool, cluster: &str) -> Result<(Uuid, bool), Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(Code::Failed, format!("{} cannot become an OSD: {error}", device.display()))
    };
    let options = OpenOptions { path: device.into(), create_len: size, read_only: false };
    let disk = FileDisk::open(&options).map_err(|error| failed(&error))?;
    match cairn_store::read_superblock(&disk) {
        Ok(Some(found)) if found.identity.cluster.to_string() == cluster && wiped => {
            return Err(failed(
                &"it is an OSD of this cluster already, and rejoins with its data without --wipe; if its data is \
                     not needed, wipe its first MiB by hand",
            ));
        }
        Ok(Some(found)) if !wiped => {
            let theirs = found.identity.cluster;
            if !theirs.is_nil() && theirs.to_string() != cluster {
                return Err(failed(&format!("it is an OSD of another cluster ({theirs}); --wipe erases it")));
            }
            return Ok((found.identity.osd_uuid, found.identity.osd.is_some()));
        }
        Err(error) if !wiped => return Err(failed(&error)),
        // `--wipe` erases any content.
        Ok(_) | Err(_) if wiped => wipe(&disk).map_err(|error| failed(&error))?,
        Ok(_) | Err(_) => {}
    }
    let format = FormatOptions { osd_uuid: Uuid::new_v4(), ring_len: None, force: false };
    cairn_store::format(&disk, &format).map_err(|error| match error {
        cairn_store::Error::NotBlank { .. } => failed(&format!("{error}: --wipe does that")),
        error => failed(&error),
    })?;
    Ok((format.osd_uuid, false))
}

/// Zeroes both ends of the device, where filesystems and partition tables keep their signatures.
fn wipe(disk: &FileDisk) -> Result<(), cairn_disk::Error> {
    let len = WIPE_LEN.min(disk.len());
    let zeros = cairn_disk::AlignedBuf::zeroed(len as usize).freeze();
    disk.write_at(disk.len() - len, std::slice::from_ref(&zeros))?;
    disk.write_at(0, &[zeros])?;
    disk.sync()
}

/// Removes a removed OSD's disk from `cluster.json` if it is on this host, which stops its daemon.
pub(crate) fn forget(dir: &Path, osd: &Osd) -> Result<Option<OsdDisk>, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(Code::Failed, error.to_string());
    // This machine is not a host of the cluster.
    let Ok(layout) = up::existing(dir) else { return Ok(None) };
    let _alone = Cluster::lock(&layout).map_err(|error| failed(&error))?;
    let mut cluster = up::described(&layout)?;
    // Release 0.1.0 does not record the uuids of the files that `up` makes.
    let was = |disk: &OsdDisk| disk.uuid.map_or(osd.addresses.contains(&disk.listen), |uuid| uuid == osd.uuid);
    let Some(at) = cluster.disks.iter().position(was) else { return Ok(None) };
    let disk = cluster.disks.remove(at);
    let supervisor = State::running_supervisor(&layout)?;
    cluster.save(&layout).map_err(|error| failed(&error))?;
    if let Some(supervisor) = supervisor {
        supervisor.signal(Signal::HUP);
    }
    Ok(Some(disk))
}

/// The disks outside the cluster's directory, which `reset` does not delete.
pub(crate) fn outside(layout: &Layout, cluster: &Cluster) -> Vec<PathBuf> {
    let devices = cluster.disks.iter().map(|disk| disk.device.clone());
    devices.filter(|device| !device.starts_with(layout.root())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "6f6f6f6f-0000-4000-8000-000000000001";

    fn refused(device: &Path, size: Option<u64>) -> String {
        prepare(device, size, false, CLUSTER).unwrap_err().to_string()
    }

    #[test]
    fn a_new_file_is_formatted_and_known_again() {
        let folder = tempfile::tempdir().unwrap();
        let device = folder.path().join("disk");
        let made = prepare(&device, Some(1 << 30), false, CLUSTER).unwrap();
        assert!(!made.1);
        assert_eq!(prepare(&device, None, false, CLUSTER).unwrap(), made, "formatted, and never registered");
    }

    #[test]
    fn what_cannot_be_an_osd_is_refused_in_words_and_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let device = folder.path().join("disk");
        assert!(refused(&device, None).contains("give --size"));
        assert!(refused(&device, Some(4096)).contains("at least 1024 MiB"));
        assert!(!device.exists());
        assert!(refused(&folder.path().join("no/disk"), Some(1 << 30)).contains("its directory does not exist"));
        assert!(check(Path::new("new.img"), Some(1 << 30)).unwrap(), "a bare name is in the current directory");
        assert!(refused(folder.path(), None).contains("is a directory"));
        assert!(refused(Path::new("/dev/null"), None).contains("neither a block device nor a file"));

        let filled = std::fs::File::create(&device).unwrap();
        filled.set_len(1 << 30).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&filled, b"somebody's", 1024).unwrap();
        assert!(refused(&device, Some(1 << 30)).contains("leave --size out"));
        assert!(refused(&device, None).contains("not blank"));
        assert!(device.exists(), "what was there stays");
        assert!(!prepare(&device, None, true, CLUSTER).unwrap().1, "unless it is to be wiped");
    }

    #[test]
    fn a_disk_in_use_is_not_touched() {
        let folder = tempfile::tempdir().unwrap();
        let device = folder.path().join("disk");
        let options = OpenOptions { path: device.clone(), create_len: Some(1 << 30), read_only: false };
        let _holder = FileDisk::open(&options).unwrap();
        assert!(refused(&device, None).contains("in use by another process"));
    }
}
