//! The persistent list of this node's exports, from which a restarted daemon exports the same volumes again.
//!
//! One small JSON file with a format version, replaced as a whole (write, sync, rename, sync the directory). It is not
//! authoritative: the metadata service knows the attachments, and the keeper has the kernel's descriptors.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use cairn_types::volume::AttachMode;
use cairn_types::{BLOCK_SIZE, Generation, UnsupportedFormat, VolumeId};
use serde::{Deserialize, Serialize};

use crate::exporter::Endpoint;

/// The version that is written, and the only one that is read.
const VERSION: u32 = 1;
const FILE: &str = "exports.json";

/// One export as it was last known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The volume's name.
    pub(crate) name: String,
    /// The exporter's name.
    pub(crate) exporter: String,
    /// The attach mode.
    pub(crate) mode: AttachMode,
    /// The generation of the attachment.
    pub(crate) generation: Generation,
    /// Size in bytes.
    pub(crate) size: u64,
    /// The device or socket; absent while the export is being created, or after it was removed.
    pub(crate) endpoint: Option<RecordedEndpoint>,
    /// Logical sector size in bytes. Left out of the file when it is 4096.
    #[serde(default = "default_sector_size", skip_serializing_if = "is_default_sector_size")]
    pub(crate) sector_size: u32,
    /// A read-only volume whose device takes writes into a local file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) overlay: bool,
    /// The id of the cluster whose volume it is. Release 0.1.0 ignores this field and does not write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<String>,
    /// The directory of the daemon that wrote the record, to tell a copy from the original. Likewise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory: Option<String>,
}

fn default_sector_size() -> u32 {
    BLOCK_SIZE
}

fn is_default_sector_size(size: &u32) -> bool {
    *size == BLOCK_SIZE
}

/// The device or socket of an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RecordedEndpoint {
    /// A block device.
    Device(PathBuf),
    /// A unix socket.
    Socket(PathBuf),
}

impl From<Endpoint> for RecordedEndpoint {
    fn from(endpoint: Endpoint) -> Self {
        match endpoint {
            Endpoint::Device(path) => Self::Device(path),
            Endpoint::Socket(path) => Self::Socket(path),
        }
    }
}

impl From<&RecordedEndpoint> for Endpoint {
    fn from(endpoint: &RecordedEndpoint) -> Self {
        match endpoint {
            RecordedEndpoint::Device(path) => Self::Device(path.clone()),
            RecordedEndpoint::Socket(path) => Self::Socket(path.clone()),
        }
    }
}

/// The records of all exports, by volume.
pub(crate) type Records = BTreeMap<VolumeId, Record>;

#[derive(Serialize, Deserialize)]
struct Document {
    version: u32,
    exports: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    volume: VolumeId,
    #[serde(flatten)]
    record: Record,
}

/// The field that a JSON document of this daemon has in every version. It is read before the others.
#[derive(Deserialize)]
pub(crate) struct Versioned {
    pub(crate) version: u32,
}

/// Why the file could not be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    /// The file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file cannot be parsed.
    #[error("{} is corrupt: {reason}; move it away to start without the devices that it lists", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The parser's message.
        reason: String,
    },
    /// Another release wrote it.
    #[error(transparent)]
    Version(#[from] UnsupportedFormat),
}

/// Reads the file; a missing one is empty.
///
/// # Errors
/// [`RecordError`].
pub(crate) fn load(dir: &Path) -> Result<Records, RecordError> {
    let path = dir.join(FILE);
    let text = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Records::new()),
        other => other.map_err(|source| RecordError::Io { path: path.clone(), source })?,
    };
    let corrupt = |error: serde_json::Error| RecordError::Corrupt { path: path.clone(), reason: error.to_string() };
    let Versioned { version } = serde_json::from_slice(&text).map_err(corrupt)?;
    UnsupportedFormat::check(version, VERSION..=VERSION, || path.display().to_string())?;
    let document: Document = serde_json::from_slice(&text).map_err(corrupt)?;
    Ok(document.exports.into_iter().map(|entry| (entry.volume, entry.record)).collect())
}

/// Replaces the file; durable when it returns.
///
/// # Errors
/// [`RecordError::Io`].
pub(crate) fn store(dir: &Path, records: &Records) -> Result<(), RecordError> {
    let entry = |(volume, record): (&VolumeId, &Record)| Entry { volume: *volume, record: record.clone() };
    let document = Document { version: VERSION, exports: records.iter().map(entry).collect() };
    let text = serde_json::to_vec_pretty(&document).expect("records are JSON");
    let (path, fresh) = (dir.join(FILE), dir.join("exports.json.new"));
    let write = || -> io::Result<()> {
        std::fs::write(&fresh, text)?;
        put_in_place(&fresh, &path)
    };
    write().map_err(|source| RecordError::Io { path: path.clone(), source })
}

/// Atomically and durably replaces `file` with `fresh`. A reader sees either the old or the new content, also after a power cut.
///
/// # Errors
/// The OS error.
pub fn put_in_place(fresh: &Path, file: &Path) -> io::Result<()> {
    File::open(fresh)?.sync_all()?;
    std::fs::rename(fresh, file)?;
    File::open(file.parent().unwrap_or(file))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        Record {
            name: "pvc-1".into(),
            exporter: "fuse-loop".into(),
            mode: AttachMode::Exclusive,
            generation: Generation(3),
            size: 1 << 20,
            endpoint: Some(RecordedEndpoint::Device("/dev/loop9".into())),
            sector_size: 512,
            overlay: false,
            cluster: Some("a cluster".into()),
            directory: Some("/var/lib/cairn/attach".into()),
        }
    }

    #[test]
    fn a_file_of_the_first_release_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let entry = r#""volume":7,"name":"pvc-1","exporter":"fuse-loop","generation":3,"size":1048576"#;
        let (mode, endpoint) = (serde_json::to_string(&AttachMode::Exclusive).unwrap(), r#"{"device":"/dev/loop9"}"#);
        let text = format!(r#"{{"version":1,"exports":[{{{entry},"mode":{mode},"endpoint":{endpoint}}}]}}"#);
        std::fs::write(dir.path().join(FILE), text).unwrap();
        let expected = Record { sector_size: 4096, cluster: None, directory: None, ..record() };
        assert_eq!(load(dir.path()).unwrap(), Records::from([(VolumeId(7), expected)]));
    }

    #[test]
    fn what_is_stored_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).unwrap().is_empty());
        let records = Records::from([(VolumeId(7), record())]);
        store(dir.path(), &records).unwrap();
        assert_eq!(load(dir.path()).unwrap(), records);
    }

    #[test]
    fn a_newer_file_and_a_broken_one_are_refused_in_words() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), r#"{"version": 2, "exports": "something new"}"#).unwrap();
        assert!(matches!(load(dir.path()), Err(RecordError::Version(UnsupportedFormat { found: 2, .. }))));
        std::fs::write(dir.path().join(FILE), r#"{"version": 1, "exp"#).unwrap();
        assert!(matches!(load(dir.path()), Err(RecordError::Corrupt { .. })));
    }
}
