//! How a kernel device is recognised as this daemon's, whatever state was lost.
//!
//! Its name is `cairn-<instance>-vol-<id>`, where the instance is a hash of the daemon's directory. That name never changes,
//! because release 0.1.0 must find the device after a rollback. Nodes that share a kernel, such as those of kind, have the
//! same instance. So the file of a loop device lies in a folder that is named after the node, which 0.1.0 ignores. A device
//! without a folder (nbd, ublk, or made by 0.1.0) belongs to the node whose records name it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairn_types::VolumeId;

use super::ExportError;
use crate::record::{self, RecordedEndpoint};

/// Bits of a label that hold the volume id; the others identify the daemon.
const VOLUME_BITS: u32 = 40;
/// `PROC_PID_INIT_INO`: the inode of the kernel's first PID namespace.
const INITIAL_PID_NAMESPACE: u64 = 0xefff_fffc;

/// The names of one daemon's devices.
#[derive(Clone, Debug)]
pub(crate) struct Mark {
    instance: String,
    folder: String,
    dir: PathBuf,
    /// Other nodes may have devices of the same instance in this kernel.
    shared: bool,
}

/// Whether this process runs in a container. Only then can another node on this kernel have a directory of the same path.
pub(crate) fn may_share_kernel() -> bool {
    !std::fs::metadata("/proc/self/ns/pid").is_ok_and(|namespace| namespace.ino() == INITIAL_PID_NAMESPACE)
}

/// 48 bits of FNV-1a.
fn hash(bytes: &[u8]) -> String {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:012x}", bytes.iter().fold(0xcbf2_9ce4_8422_2325, step) >> 16)
}

impl Mark {
    /// `dir` is the daemon's directory, as a canonical path.
    pub(crate) fn new(dir: PathBuf, node: &str, shared: bool) -> Self {
        let instance = hash(dir.as_os_str().as_encoded_bytes());
        Self { instance, folder: format!("node-{}", hash(node.as_bytes())), dir, shared }
    }

    pub(super) fn instance(&self) -> &str {
        &self.instance
    }

    /// The folder of the files of this node's loop devices.
    pub(super) fn folder(&self) -> &str {
        &self.folder
    }

    pub(super) fn of(&self, volume: VolumeId) -> String {
        format!("cairn-{}-{volume}", self.instance)
    }

    /// The volume of a device of this instance.
    pub(super) fn volume(&self, text: &str) -> Option<VolumeId> {
        let rest = text.strip_prefix("cairn-")?.strip_prefix(&self.instance)?.strip_prefix("-vol-")?;
        rest.parse().ok().map(VolumeId)
    }

    /// The name as a number, for a driver that stores no text. `None` if the volume id does not fit.
    pub(super) fn label(&self, volume: VolumeId) -> Option<u64> {
        let instance = self.instance.bytes().fold(0_u64, |hash, byte| hash.wrapping_mul(131).wrapping_add(byte.into()));
        // Set the highest bit: devices of other programs have 0, or a few low flags.
        (volume.0 >> VOLUME_BITS == 0).then_some(1 << 63 | instance << VOLUME_BITS | volume.0)
    }

    /// The volume of a label of this instance.
    pub(super) fn labelled(&self, label: u64) -> Option<VolumeId> {
        Some(VolumeId(label % (1 << VOLUME_BITS))).filter(|volume| self.label(*volume) == Some(label))
    }

    /// Returns a test of whether a device of this instance is this node's, by its volume, its path and the folder of its file.
    /// Blocks.
    pub(super) fn ownership(&self) -> Result<impl Fn(VolumeId, &Path, Option<&str>) -> bool, ExportError> {
        let records = self.shared.then(|| record::load(&self.dir)).transpose();
        let records = records.map_err(std::io::Error::other).map_err(ExportError::system("reading the records"))?;
        Ok(move |volume: VolumeId, device: &Path, folder: Option<&str>| match (&records, folder) {
            (None, _) => true,
            (Some(_), Some(folder)) => folder == self.folder,
            (Some(records), None) => records.get(&volume).is_some_and(|record| match &record.endpoint {
                Some(RecordedEndpoint::Device(recorded)) => recorded == device,
                Some(RecordedEndpoint::Socket(_)) => false,
                // The export was interrupted before its device was recorded.
                None => true,
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_devices_are_ours() {
        let (mark, other) = (Mark::new("/a".into(), "n", false), Mark::new("/b".into(), "n", false));
        assert_eq!(mark.volume(&mark.of(VolumeId(7))), Some(VolumeId(7)));
        assert_eq!(other.volume(&mark.of(VolumeId(7))), None);
        assert_eq!(mark.volume("/srv/disk.img"), None);
        let label = mark.label(VolumeId(7 << 32)).unwrap();
        assert_eq!(mark.labelled(label), Some(VolumeId(7 << 32)));
        assert_eq!((other.labelled(label), mark.labelled(0)), (None, None));
        assert_eq!(mark.label(VolumeId(1 << VOLUME_BITS)), None);
    }

    #[test]
    fn the_name_is_that_of_the_first_release_on_every_node() {
        for node in ["node-1", "node-2"] {
            assert_eq!(
                Mark::new("/var/lib/cairn/attach".into(), node, true).of(VolumeId(7)),
                "cairn-ca5d6980aa24-vol-7"
            );
        }
    }

    #[test]
    fn on_a_shared_kernel_the_folder_or_the_records_decide() {
        let dir = tempfile::tempdir().unwrap();
        let mode = serde_json::to_value(cairn_types::volume::AttachMode::Shared).unwrap();
        let export = |volume: u64, endpoint: serde_json::Value| {
            serde_json::json!({"volume": volume, "name": "v", "exporter": "kernel-nbd", "mode": mode, "generation": 1,
                "size": 4096, "endpoint": endpoint})
        };
        let exports = [export(7, serde_json::json!({"device": "/dev/nbd1"})), export(8, serde_json::Value::Null)];
        let records = serde_json::json!({"version": 1, "exports": exports});
        std::fs::write(dir.path().join("exports.json"), records.to_string()).unwrap();
        let mark = |node, shared| Mark::new(dir.path().to_owned(), node, shared);
        let (ours, theirs, alone) = (mark("node-1", true), mark("node-2", true), mark("node-1", false));
        for (volume, device, folder, expected) in [
            (7, "/dev/nbd1", None, true),
            (7, "/dev/nbd2", None, false),
            (8, "/dev/nbd3", None, true),
            (9, "/dev/nbd1", None, false),
            (9, "/dev/loop0", Some(ours.folder()), true),
            (7, "/dev/nbd1", Some(theirs.folder()), false),
        ] {
            let owns = |mark: &Mark| mark.ownership().unwrap()(VolumeId(volume), Path::new(device), folder);
            assert_eq!((owns(&ours), owns(&alone)), (expected, true), "{volume} {device} {folder:?}");
        }
    }
}
