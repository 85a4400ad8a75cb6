//! Finds an OSD's disk by the uuid in its superblock. The stored path is only the first place to look.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use cairn_disk::{FileDisk, OpenOptions};
use cairn_store::FormatOptions;
use uuid::Uuid;

use super::identify::{Contents, identify, identify_all};
use crate::cluster::OsdDisk;
use crate::process::FileId;
use crate::{Cluster, Layout};

/// The most block devices that one search reads.
const MAX_DEVICES: usize = 1024;
/// Block devices that are never searched. nbd and ublk devices may be Cairn's own volumes, whose data can imitate a
/// superblock and whose reads block while the cluster is down. The others are not disks.
const SKIPPED: [&str; 6] = ["nbd", "ublk", "ram", "zram", "sr", "fd"];
/// The deepest stack of block devices that is followed down to a volume.
const MAX_STACK: usize = 16;

/// What is needed to find one OSD's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Search {
    disk: OsdDisk,
    /// The host's other disks, with which this one may have changed names.
    others: Vec<OsdDisk>,
    cluster: Option<String>,
    root: PathBuf,
}

impl Search {
    /// For one of the cluster's disks.
    #[must_use]
    pub fn new(layout: &Layout, cluster: &Cluster, disk: &OsdDisk) -> Self {
        let others = cluster.disks.iter().filter(|other| other.slot != disk.slot).cloned().collect();
        Self { disk: disk.clone(), others, cluster: cluster.formed.clone(), root: layout.root().to_owned() }
    }

    /// The path that the OSD may open, and what is there. Blocks while it reads.
    ///
    /// # Errors
    /// When the disk is not found, or found twice. The text gives the remedy.
    pub fn locate(&self) -> Result<(PathBuf, Contents), String> {
        self.locate_among(|| block_devices(Path::new("/sys/class/block"), Path::new("/dev")))
    }

    fn locate_among(&self, devices: impl FnOnce() -> Vec<PathBuf>) -> Result<(PathBuf, Contents), String> {
        let (path, contents) = (&self.disk.device, identify(&self.disk.device));
        let Some(uuid) = self.disk.uuid else {
            // A file of `cairn up` that has not been seen formatted.
            let is_known = |uuid| self.others.iter().any(|other| other.uuid == Some(uuid));
            return match contents.identity() {
                Some(found) if self.is_foreign(found.cluster) || is_known(found.osd_uuid) => Err(self.lost(&contents)),
                _ => Ok((path.clone(), contents)),
            };
        };
        if contents.identity().is_some_and(|found| found.osd_uuid == uuid) {
            return Ok((path.clone(), contents));
        }
        let mut found = disks_with_osd(uuid, self.known_paths());
        if found.is_empty() && is_device(path) {
            found = disks_with_osd(uuid, devices());
        }
        match found.as_slice() {
            [] => Err(self.lost(&contents)),
            [_] => Ok(found.remove(0)),
            [(one, _), (other, _), ..] => Err(format!(
                "{} and {} both hold the OSD with uuid {uuid}, and neither was used; name the original with `cairn osd \
                 create PATH`",
                one.display(),
                other.display()
            )),
        }
    }

    /// Makes and formats the file of a new OSD of `cairn up`, unless something is at its path. Blocks for seconds.
    pub(crate) fn format_if_new(&self) -> Result<(), cairn_store::Error> {
        if self.disk.uuid.is_some() || self.disk.size.is_none() || self.disk.device.symlink_metadata().is_ok() {
            return Ok(());
        }
        let options = OpenOptions { path: self.disk.device.clone(), create_len: self.disk.size, read_only: false };
        let format = FormatOptions { osd_uuid: Uuid::new_v4(), ring_len: None, force: false };
        cairn_store::format(&FileDisk::open(&options).map_err(cairn_store::Error::Disk)?, &format)
    }

    fn is_foreign(&self, cluster: Uuid) -> bool {
        !cluster.is_nil() && self.cluster.as_ref().is_some_and(|own| *own != cluster.to_string())
    }

    /// Other files are not searched: one that has the uuid may be a stale backup.
    fn known_paths(&self) -> Vec<PathBuf> {
        let is_image = |path: &PathBuf| {
            let number = path.file_name().and_then(|name| name.to_str()?.strip_prefix("osd-")?.strip_suffix(".img"));
            number.is_some_and(|number| number.parse::<u32>().is_ok())
        };
        let images = std::fs::read_dir(&self.root).into_iter().flatten().flatten().map(|entry| entry.path());
        self.others.iter().map(|other| other.device.clone()).chain(images.filter(is_image)).collect()
    }

    fn lost(&self, contents: &Contents) -> String {
        let path = self.disk.device.display();
        let found = match contents {
            Contents::Unreadable(error) => return format!("cannot use {path}: {error}"),
            Contents::Missing => "does not exist".to_owned(),
            Contents::Other => "is blank now, or holds other data".to_owned(),
            Contents::Osd(other) if self.is_foreign(other.cluster) => {
                format!("holds an OSD of another cluster ({})", other.cluster)
            }
            Contents::Osd(other) => format!("holds another OSD (uuid {})", other.osd_uuid),
        };
        let uuid = self.disk.uuid.map(|uuid| format!(" (uuid {uuid})")).unwrap_or_default();
        format!(
            "its disk{uuid} was not found: {path} {found}, and nothing was written there; connect or mount the disk, \
             or give its new path or a replacement to `cairn osd create`"
        )
    }
}

/// The candidates that hold this OSD. Several names of one file count once.
fn disks_with_osd(uuid: Uuid, mut candidates: Vec<PathBuf>) -> Vec<(PathBuf, Contents)> {
    let mut seen = Vec::new();
    candidates.retain(|path| {
        let file = FileId::of(path).ok().filter(|file| !seen.contains(file));
        seen.extend(file);
        file.is_some()
    });
    let contents = identify_all(&candidates);
    let matches = |(_, contents): &(PathBuf, Contents)| contents.identity().is_some_and(|found| found.osd_uuid == uuid);
    candidates.into_iter().zip(contents).filter(matches).collect()
}

fn is_device(path: &Path) -> bool {
    std::fs::metadata(path).map_or_else(
        |_| path.starts_with("/dev") || std::fs::read_link(path).is_ok_and(|target| target.starts_with("/dev")),
        |metadata| metadata.file_type().is_block_device(),
    )
}

/// The block devices that could be an OSD's. One that has holders is a path or member of another (multipath, RAID), and
/// shows the same superblock.
pub(super) fn block_devices(sysfs: &Path, dev: &Path) -> Vec<PathBuf> {
    let mut entries = children(sysfs);
    entries.sort();
    let has_size = |entry: &Path| std::fs::read_to_string(entry.join("size")).is_ok_and(|size| size.trim() != "0");
    entries.retain(|entry| has_size(entry) && children(&entry.join("holders")).is_empty() && !is_skipped(entry, 0));
    // sysfs writes a slash in a name as `!`.
    let node = |entry: &PathBuf| Some(dev.join(entry.file_name()?.to_str()?.replace('!', "/")));
    entries.iter().filter_map(node).take(MAX_DEVICES).collect()
}

/// Whether it is skipped itself, or lies on a device that is.
fn is_skipped(entry: &Path, depth: usize) -> bool {
    let Ok(entry) = std::fs::canonicalize(entry) else { return true };
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    let backing_file = std::fs::read_to_string(entry.join("loop/backing_file")).unwrap_or_default();
    let is_volume = backing_file.contains("cairn-") && backing_file.contains("-vol-");
    let whole = entry.parent().filter(|_| entry.join("partition").exists()).map(Path::to_owned);
    let mut below = children(&entry.join("slaves")).into_iter().chain(whole);
    depth > MAX_STACK
        || is_volume
        || SKIPPED.iter().any(|prefix| name.starts_with(prefix))
        || below.any(|lower| is_skipped(&lower, depth + 1))
}

pub(super) fn children(folder: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::symlink;

    use super::super::identify::format_for_test;
    use super::*;

    const CLUSTER: Uuid = Uuid::from_u128(7);

    fn search(root: &Path, device: &Path, uuid: Option<Uuid>) -> Search {
        let disk = OsdDisk {
            slot: 0,
            device: device.to_owned(),
            size: None,
            uuid,
            listen: String::new(),
            device_class: "ssd".into(),
            inject_disk_faults: None,
        };
        Search { disk, others: Vec::new(), cluster: Some(CLUSTER.to_string()), root: root.to_owned() }
    }

    #[test]
    fn a_renamed_device_is_found_and_a_clone_is_not_chosen() {
        let folder = tempfile::tempdir().unwrap();
        let [old, new, clone, other] = ["old", "new", "clone", "other"].map(|name| folder.path().join(name));
        symlink("/dev/cairn-test-no-such-disk", &old).unwrap();
        format_for_test(&other, CLUSTER, 1);
        let search = search(folder.path(), &old, Some(format_for_test(&new, CLUSTER, 0)));
        assert_eq!(search.locate_among(|| vec![other.clone(), new.clone(), new.clone()]).unwrap().0, new);
        assert!(search.locate_among(|| vec![other.clone()]).unwrap_err().contains("old does not exist"));
        assert!(std::process::Command::new("cp").args([&new, &clone]).status().unwrap().success());
        assert!(search.locate_among(|| vec![new.clone(), clone.clone()]).unwrap_err().contains("both hold the OSD"));
    }

    #[test]
    fn a_foreign_or_blank_disk_at_the_path_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let refusal = |uuid| search(folder.path(), &path, uuid).locate_among(Vec::new).unwrap_err();
        File::create(&path).unwrap().set_len(1 << 30).unwrap();
        assert!(refusal(Some(Uuid::new_v4())).contains("is blank now"));
        format_for_test(&path, Uuid::from_u128(8), 0);
        assert!(refusal(Some(Uuid::new_v4())).contains("another cluster"));
        assert!(refusal(None).contains("another cluster"));
    }

    #[test]
    fn volumes_and_members_of_other_devices_are_not_searched() {
        let folder = tempfile::tempdir().unwrap();
        let (devices, class) = (folder.path().join("devices"), folder.path().join("class"));
        std::fs::create_dir(&class).unwrap();
        let write = |file: &str, text: &str| {
            std::fs::create_dir_all(devices.join(file).parent().unwrap()).unwrap();
            std::fs::write(devices.join(file), text).unwrap();
        };
        for name in ["sda", "sda/sda1", "sdb", "dm-0", "dm-1", "nbd0", "loop0", "loop1", "loop1/loop1p1", "loop2"] {
            write(&format!("{name}/size"), if name == "loop2" { "0\n" } else { "8\n" });
            symlink(devices.join(name), class.join(name.rsplit('/').next().unwrap())).unwrap();
        }
        write("sda/sda1/partition", "1");
        write("sdb/holders/dm-0", "");
        write("loop0/loop/backing_file", "/srv/disk.img\n");
        write("loop1/loop/backing_file", "/cairn-0123456789ab-vol-7\n");
        write("loop1/loop1p1/partition", "1");
        std::fs::create_dir(devices.join("dm-1/slaves")).unwrap();
        symlink(devices.join("loop1/loop1p1"), devices.join("dm-1/slaves/loop1p1")).unwrap();
        let expected = ["dm-0", "loop0", "sda", "sda1"].map(|name| Path::new("/dev").join(name));
        assert_eq!(block_devices(&class, Path::new("/dev")), expected);
    }
}
