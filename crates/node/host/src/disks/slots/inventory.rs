//! The node's block devices: their names and properties from sysfs, and what is on them. Nothing here writes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use uuid::Uuid;

use super::selector::Selector;
use crate::disks::identify::{Contents, identify_all};
use crate::disks::search::{block_devices, children};

const STABLE_NAMES: &str = "/dev/disk/by-id";
/// The store formats a device only if this much of its start is zeros.
const BLANK_LEN: usize = 128 << 10;

/// What a block device is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Disk,
    Partition,
    /// Loop, device mapper, RAID.
    Virtual,
}

/// What is on a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It has not been read.
    Unread,
    /// It starts with zeros.
    Blank,
    /// An OSD.
    Osd {
        /// The OSD's identity.
        uuid: Uuid,
        /// Nil until the OSD has registered.
        cluster: Uuid,
    },
    /// A filesystem, a partition table, or anything else.
    OtherData,
    /// Why it cannot be read.
    Unreadable(String),
}

/// One block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its node first, then the other paths that lead to it.
    pub names: Vec<PathBuf>,
    /// Capacity in bytes.
    pub size: u64,
    /// Whether the kernel takes it for a spinning disk.
    pub rotational: bool,
    /// Empty if the device reports none, like `serial` and `wwid`.
    pub model: String,
    /// The serial number.
    pub serial: String,
    /// The worldwide identifier.
    pub wwid: String,
    /// What is on it.
    pub state: State,
    /// Mounted, or opened exclusively.
    pub busy: bool,
    pub(super) kind: Kind,
    /// False for a device that only its exact path selects, such as an nbd device or one path of a multipath disk.
    pub(super) discoverable: bool,
    /// Differs for each disk that gets this name during one boot. Empty before Linux 5.15.
    pub(super) sequence: String,
}

impl Device {
    /// The path to open.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.names[0]
    }

    /// Its names in /dev/disk/by-id.
    pub fn stable_names(&self) -> impl Iterator<Item = &PathBuf> {
        self.names.iter().filter(|name| name.starts_with(STABLE_NAMES))
    }

    /// The OSD that is on it.
    #[must_use]
    pub fn osd(&self) -> Option<Uuid> {
        if let State::Osd { uuid, .. } = self.state { Some(uuid) } else { None }
    }

    pub(super) fn is_osd_of(&self, own: Uuid) -> bool {
        matches!(self.state, State::Osd { cluster, .. } if cluster == own || cluster.is_nil())
    }

    /// Completes "the device ...".
    pub(super) fn describe(&self, own: Uuid) -> String {
        match &self.state {
            State::Osd { cluster, .. } if !self.is_osd_of(own) => {
                format!("holds an OSD of another cluster ({cluster})")
            }
            State::Osd { uuid, .. } => format!("holds the OSD with uuid {uuid}"),
            State::Blank if self.busy => "is in use".to_owned(),
            State::Blank => "is blank".to_owned(),
            State::Unread | State::OtherData => "holds other data".to_owned(),
            State::Unreadable(error) => format!("cannot be read ({error})"),
        }
    }

    #[cfg(test)]
    pub(super) fn for_test(path: &str) -> Self {
        let unknown = Self::from_sysfs(Path::new("/nonexistent"), vec![path.into()], true);
        Self { size: 1 << 40, kind: Kind::Disk, state: State::Blank, ..unknown }
    }

    fn from_sysfs(entry: &Path, names: Vec<PathBuf>, discoverable: bool) -> Self {
        let is_partition = entry.join("partition").exists();
        let disk = if is_partition { entry.join("..") } else { entry.to_owned() };
        let read = |file: PathBuf, skip: usize| {
            let text = String::from_utf8_lossy(std::fs::read(file).ok()?.get(skip..)?).into_owned();
            Some(text.trim_matches(|c: char| c.is_whitespace() || c == '\0').to_owned()).filter(|text| !text.is_empty())
        };
        let first = |files: &[&str]| files.iter().find_map(|file| read(disk.join(file), 0));
        let kind = match (is_partition, disk.join("device").exists()) {
            (true, _) => Kind::Partition,
            (false, true) => Kind::Disk,
            (false, false) => Kind::Virtual,
        };
        // A SCSI disk has its serial number in VPD page 0x80, after a header of four bytes.
        let serial = first(&["serial", "device/serial"]).or_else(|| read(disk.join("device/vpd_pg80"), 4));
        Self {
            names,
            size: read(entry.join("size"), 0).and_then(|sectors| sectors.parse::<u64>().ok()).unwrap_or(0) * 512,
            rotational: first(&["queue/rotational"]).as_deref() == Some("1"),
            model: first(&["device/model"]).unwrap_or_default(),
            serial: serial.unwrap_or_default(),
            wwid: first(&["wwid", "device/wwid"]).unwrap_or_default(),
            state: State::Unread,
            busy: false,
            kind,
            discoverable,
            sequence: first(&["diskseq"]).unwrap_or_default(),
        }
    }
}

/// Lists the devices that could be an OSD's, and those that a selector names exactly. Opens none of them.
pub(super) fn list<'a>(selectors: impl IntoIterator<Item = &'a Selector> + Clone) -> Vec<Device> {
    let number = |path: &Path| {
        std::fs::metadata(path).ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
    };
    let usable = block_devices(Path::new("/sys/class/block"), Path::new("/dev"));
    let exact = selectors.clone().into_iter().filter_map(Selector::exact_path).map(Path::to_owned);
    let mut found: BTreeMap<u64, (Vec<PathBuf>, bool)> = BTreeMap::new();
    for (path, discoverable) in usable.into_iter().map(|path| (path, true)).chain(exact.map(|path| (path, false))) {
        if let Some(number) = number(&path) {
            found.entry(number).or_insert_with(|| (vec![path], discoverable));
        }
    }
    let mut directories: BTreeSet<&Path> = selectors.into_iter().filter_map(Selector::directory).collect();
    directories.insert(Path::new(STABLE_NAMES));
    for path in directories.into_iter().flat_map(children) {
        if let Some((names, _)) = number(&path).and_then(|number| found.get_mut(&number))
            && !names.contains(&path)
        {
            names.push(path);
        }
    }
    let device = |(number, (names, discoverable))| {
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        Device::from_sysfs(Path::new(&format!("/sys/dev/block/{major}:{minor}")), names, discoverable)
    };
    found.into_iter().map(device).filter(|device| device.size > 0).collect()
}

/// Describes one block device or file, and reads its start. A device that does not answer takes 10 s.
///
/// # Errors
/// If the path cannot be accessed.
pub fn inspect(path: &Path) -> std::io::Result<Device> {
    let metadata = std::fs::metadata(path)?;
    let is_block = metadata.file_type().is_block_device();
    // A file has the properties of the disk below it.
    let number = if is_block { metadata.rdev() } else { metadata.dev() };
    let entry = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let mut device = Device::from_sysfs(Path::new(&entry), vec![path.to_owned()], false);
    read(std::slice::from_mut(&mut device), |_| true);
    if !is_block {
        device.size = metadata.len();
    } else if matches!(device.state, State::Blank | State::OtherData) {
        // Not an OSD's disk: the probe could fail the start of its daemon.
        probe_busy(&mut device);
    }
    Ok(device)
}

/// Reads the start of the chosen devices. A device that does not answer takes 10 s.
pub(super) fn read(devices: &mut [Device], chosen: impl Fn(&Device) -> bool) {
    let unread: Vec<&mut Device> = devices.iter_mut().filter(|one| one.state == State::Unread && chosen(one)).collect();
    let paths: Vec<PathBuf> = unread.iter().map(|device| device.path().to_owned()).collect();
    for (device, contents) in unread.into_iter().zip(identify_all(&paths)) {
        device.state = match contents {
            Contents::Osd(identity) => State::Osd { uuid: identity.osd_uuid, cluster: identity.cluster },
            Contents::Other if is_blank(device.path()) => State::Blank,
            Contents::Other => State::OtherData,
            Contents::Missing => State::Unreadable("it was removed".to_owned()),
            Contents::Unreadable(error) => State::Unreadable(error),
        };
    }
}

fn is_blank(path: &Path) -> bool {
    let mut start = vec![0; BLANK_LEN];
    std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start.iter().all(|b| *b == 0)
}

/// Opens the device exclusively for a moment, which can fail another program's mount. Use it on candidates only.
pub(super) fn probe_busy(device: &mut Device) {
    let opened = rustix::fs::open(device.path(), OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty());
    device.busy = matches!(opened, Err(Errno::BUSY));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_come_from_the_whole_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("sda/size", "4096\n"),
            ("sda/queue/rotational", "1\n"),
            ("sda/device/model", "ACME 2000   \n"),
            ("sda/device/vpd_pg80", "\0\x01\0\x06  S123"),
            ("sda/device/wwid", "naa.5000\n"),
            ("sda/sda1/size", "8\n"),
            ("sda/sda1/partition", "1\n"),
            ("loop0/size", "16\n"),
        ] {
            let file = sysfs.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        let [disk, partition, looped] =
            ["sda", "sda/sda1", "loop0"].map(|name| Device::from_sysfs(&sysfs.path().join(name), Vec::new(), true));
        assert_eq!([disk.kind, partition.kind, looped.kind], [Kind::Disk, Kind::Partition, Kind::Virtual]);
        assert_eq!([disk.size, partition.size, looped.size], [2 << 20, 4096, 8192]);
        assert_eq!([disk.model, disk.serial, partition.wwid], ["ACME 2000", "S123", "naa.5000"]);
        assert!(partition.rotational && !looped.rotational);
    }
}
