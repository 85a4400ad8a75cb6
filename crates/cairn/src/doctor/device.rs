//! Checks whether a block device or file can become an OSD. It is opened only for reading.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use cairn_host::Cluster;
use cairn_host::cluster::check_osd_size;
use cairn_host::disks::slots::{self, State};
use cairn_view::text::quote;

use super::check::Check;
use super::setup::{Profile, Setup};
use crate::size;

const NAME: &str = "device";
/// An OSD reads and writes blocks of this size with direct I/O.
const MAX_SECTOR_SIZE: u64 = 4096;
/// Offset, magic bytes and name of common contents. They only improve the message: any data prevents formatting.
const SIGNATURES: [(usize, &[u8], &str); 9] = [
    (0, b"LUKS\xba\xbe", "a LUKS header"),
    (0, b"XFSB", "an xfs filesystem"),
    (512, b"LABELONE", "an LVM physical volume"),
    (512, b"EFI PART", "a GPT partition table"),
    (4096, b"EFI PART", "a GPT partition table"),
    (4086, b"SWAPSPACE2", "swap space"),
    (65_600, b"_BHRfS_M", "a btrfs filesystem"),
    (1080, b"\x53\xef", "an ext2, ext3 or ext4 filesystem"),
    (510, b"\x55\xaa", "a partition table or a boot sector"),
];
const SIGNATURE_BYTES: u64 = 68 << 10;

pub(super) struct Facts {
    path: PathBuf,
    found: Found,
}

enum Found {
    Missing,
    /// With the error.
    Inaccessible(String),
    WrongType,
    Disk(Disk),
}

#[derive(Clone)]
struct Disk {
    size: u64,
    state: State,
    /// What [`State::OtherData`] is.
    signature: Option<&'static str>,
    /// For an OSD, whether it is of this host's cluster; `None` if no cluster is known.
    is_own: Option<bool>,
    /// Mounted, or opened exclusively.
    busy: bool,
    mount_point: Option<PathBuf>,
    read_only: bool,
    rotational: bool,
    sector_size: Option<u64>,
    /// `write back` or `write through`.
    write_cache: Option<String>,
}

/// The devices are read in parallel, because one that does not answer takes 10 s.
pub(super) fn gather(setup: &Setup, paths: &[PathBuf]) -> Vec<Facts> {
    // Two probes of one device would find each other, and report it as in use.
    let mut seen = BTreeSet::new();
    let paths = paths.iter().filter(|path| seen.insert(path.canonicalize().unwrap_or_else(|_| (*path).clone())));
    let cluster = setup.cluster();
    std::thread::scope(|scope| {
        let start = |path: &PathBuf| {
            let path = path.clone();
            scope.spawn(move || Facts { found: find(&path, cluster), path })
        };
        let threads: Vec<_> = paths.map(start).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

fn find(path: &Path, cluster: Option<&Cluster>) -> Found {
    let (metadata, device) = match std::fs::metadata(path).and_then(|metadata| Ok((metadata, slots::inspect(path)?))) {
        Ok((metadata, _)) if !metadata.is_file() && !metadata.file_type().is_block_device() => return Found::WrongType,
        Ok(found) => found,
        Err(error) if error.kind() == ErrorKind::NotFound => return Found::Missing,
        Err(error) => return Found::Inaccessible(error.to_string()),
    };
    let number = (!metadata.is_file()).then(|| metadata.rdev());
    let sysfs = |file: &str| {
        let entry = format!("/sys/dev/block/{}:{}", rustix::fs::major(number?), rustix::fs::minor(number?));
        // A partition has no queue of its own.
        let text = std::fs::read_to_string(format!("{entry}/{file}"));
        Some(text.or_else(|_| std::fs::read_to_string(format!("{entry}/../{file}"))).ok()?.trim().to_owned())
    };
    let is_it =
        |source: &Path| source.starts_with("/dev") && source.metadata().is_ok_and(|it| Some(it.rdev()) == number);
    let mount = cairn_mountinfo::read().unwrap_or_default().into_iter().find(|mount| is_it(&mount.source));
    let is_own = match (&device.state, cluster) {
        (State::Osd { uuid, .. }, Some(own)) if own.disks.iter().any(|disk| disk.uuid == Some(*uuid)) => Some(true),
        (State::Osd { cluster, .. }, Some(own)) => own.formed.as_ref().map(|id| *id == cluster.to_string()),
        _ => None,
    };
    let mut start = Vec::new();
    if device.state == State::OtherData {
        // Without these bytes the message is only less specific.
        let _ = std::fs::File::open(path).and_then(|file| file.take(SIGNATURE_BYTES).read_to_end(&mut start));
    }
    Found::Disk(Disk {
        size: device.size,
        state: device.state,
        signature: signature(&start),
        is_own,
        busy: device.busy,
        mount_point: mount.map(|mount| mount.point),
        read_only: sysfs("ro").is_some_and(|flag| flag == "1"),
        rotational: device.rotational,
        sector_size: sysfs("queue/logical_block_size").and_then(|size| size.parse().ok()),
        write_cache: sysfs("queue/write_cache"),
    })
}

fn signature(start: &[u8]) -> Option<&'static str> {
    let found = SIGNATURES.iter().find(|(at, magic, _)| start.get(*at..).is_some_and(|rest| rest.starts_with(magic)));
    found.map(|(_, _, name)| *name)
}

pub(super) fn judge(facts: &Facts, profile: Profile) -> Check {
    let path = quote(&facts.path.to_string_lossy());
    let check = match &facts.found {
        Found::Missing => {
            let remedy =
                format!("find the disk with `lsblk`; `cairn osd create {path} --size SIZE` creates a new file");
            Check::failed(NAME, "does not exist", remedy)
        }
        Found::Inaccessible(error) => unreadable(error, profile),
        Found::WrongType => Check::failed(NAME, "is neither a block device nor a file", "find the disk with `lsblk`"),
        Found::Disk(disk) => judge_disk(disk, &path, profile),
    };
    check.about(facts.path.display())
}

fn unreadable(error: &str, profile: Profile) -> Check {
    let remedy =
        if profile.is_root { "check the path, and read `dmesg` for disk errors" } else { "run this again with sudo" };
    Check::problem(profile.is_root, NAME, format!("cannot be read: {error}"), remedy)
}

/// `path` is quoted for a shell.
fn judge_disk(disk: &Disk, path: &str, profile: Profile) -> Check {
    let erase = match profile.in_pod {
        true => "choose another disk; only if its data is not needed, zero its first MiB".to_owned(),
        false => {
            format!("choose another disk; only if its data is not needed, `cairn osd create {path} --wipe` erases it")
        }
    };
    let mut properties = size::show(disk.size);
    properties += if disk.rotational { ", rotational" } else { "" };
    properties.extend(disk.write_cache.as_ref().map(|cache| format!(", {cache} cache")));
    if let Some(point) = &disk.mount_point {
        return Check::failed(NAME, format!("is mounted at {}", point.display()), "choose another disk, or unmount it");
    }
    if disk.busy {
        let remedy = format!("choose another disk; `lsblk {path}` shows its partitions, and RAID or LVM devices on it");
        return Check::failed(NAME, "is in use by the kernel or by another program", remedy);
    }
    if let Err(error) = check_osd_size(disk.size) {
        return Check::failed(NAME, error.to_string(), "choose a larger disk, or grow this one");
    }
    if disk.read_only {
        return Check::failed(NAME, "is read-only", format!("attach it for writing, or run `blockdev --setrw {path}`"));
    }
    if let Some(sector) = disk.sector_size.filter(|sector| *sector > MAX_SECTOR_SIZE) {
        let remedy = format!("choose a disk with sectors of at most {MAX_SECTOR_SIZE} bytes");
        return Check::failed(NAME, format!("has sectors of {sector} bytes"), remedy);
    }
    match (&disk.state, disk.is_own) {
        (State::Unreadable(error), _) => unreadable(error, profile),
        (State::OtherData | State::Unread, _) => {
            Check::failed(NAME, format!("holds {} ({properties})", disk.signature.unwrap_or("data")), erase)
        }
        (State::Osd { .. }, Some(true)) => Check::ok(NAME, format!("is an OSD of this cluster ({properties})")),
        (State::Osd { cluster, .. }, _) if cluster.is_nil() => {
            Check::ok(NAME, format!("is formatted as an OSD, and in no cluster yet ({properties})"))
        }
        (State::Osd { cluster, .. }, Some(false)) => {
            Check::failed(NAME, format!("is an OSD of another cluster, {cluster} ({properties})"), erase)
        }
        (State::Osd { cluster, .. }, None) => {
            let remedy = format!("if `cairn status` shows this cluster, nothing; otherwise {erase}");
            Check::warning(NAME, format!("is an OSD of cluster {cluster} ({properties})"), remedy)
        }
        (State::Blank, _) if disk.rotational => Check::warning(
            NAME,
            format!("is blank ({properties}); the slowest disk of a pool sets its write latency"),
            "give spinning disks the device class hdd and their own pool; a virtual disk may only claim to be one",
        ),
        (State::Blank, _) => Check::ok(NAME, format!("is blank ({properties})")),
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::super::check::Status::{Failed, Ok, Warning};
    use super::*;

    fn blank() -> Disk {
        Disk {
            size: 1 << 30,
            state: State::Blank,
            signature: None,
            is_own: None,
            busy: false,
            mount_point: None,
            read_only: false,
            rotational: false,
            sector_size: Some(4096),
            write_cache: Some("write back".into()),
        }
    }

    fn verdict(found: Found, profile: Profile) -> Check {
        judge(&Facts { path: "/dev/a b".into(), found }, profile)
    }

    #[test]
    fn only_a_blank_disk_or_an_own_osd_passes() {
        let osd = |cluster, is_own| Disk { state: State::Osd { uuid: Uuid::max(), cluster }, is_own, ..blank() };
        let data = |signature| Disk { state: State::OtherData, signature, ..blank() };
        for (disk, status, words) in [
            (blank(), Ok, "is blank (1 GiB, write back cache)"),
            (Disk { rotational: true, ..blank() }, Warning, "hdd"),
            (Disk { size: (1 << 30) - 1, ..blank() }, Failed, "too small"),
            (Disk { read_only: true, ..blank() }, Failed, "--setrw '/dev/a b'"),
            (Disk { sector_size: Some(8192), ..blank() }, Failed, "sectors of 8192"),
            (Disk { busy: true, ..data(None) }, Failed, "in use"),
            (Disk { mount_point: Some("/mnt".into()), ..data(None) }, Failed, "mounted at /mnt"),
            (data(None), Failed, "holds data"),
            (data(signature(b"XFSB")), Failed, "an xfs filesystem"),
            (osd(Uuid::max(), Some(true)), Ok, "of this cluster"),
            (osd(Uuid::nil(), Some(false)), Ok, "no cluster yet"),
            (osd(Uuid::max(), Some(false)), Failed, "another cluster"),
            (osd(Uuid::max(), None), Warning, "cairn status"),
            (Disk { state: State::Unreadable("EIO".into()), ..blank() }, Failed, "dmesg"),
        ] {
            verdict(Found::Disk(disk), Profile::NODE).assert(status, words);
        }
        verdict(Found::Disk(data(None)), Profile::POD).assert(Failed, "first MiB");
    }

    #[test]
    fn a_path_that_is_no_disk_fails_unless_the_user_cannot_tell() {
        verdict(find(Path::new("/nonexistent/disk"), None), Profile::USER).assert(Failed, "does not exist");
        verdict(find(Path::new("/dev/null"), None), Profile::NODE).assert(Failed, "neither");
        verdict(Found::Inaccessible("denied".into()), Profile::USER).assert(Warning, "sudo");
    }
}
