//! The MEMBER file, which identifies a directory: member id, cluster id, the directory's random id, the peers' directory ids
//! as first seen, and the current `state-N`. It is a small text file that is replaced atomically.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use cairn_meta_raft::StoreError;
use cairn_types::ClusterVersion;
use uuid::Uuid;

use super::{io, replace_file, sync_dir};

const NAME: &str = "MEMBER";
const JOINING: &str = "JOINING";
const TITLE: &str = "cairn metadata member, format";
/// The version of the whole directory. Format 4 adds the line `cluster-version`.
const FORMAT: u32 = 4;
/// What release 0.1.0 reads. It is written for as long as the directory requires only cluster version 1.
const FIRST_RELEASE: u32 = 3;
/// The oldest readable format. It lacks the peers' synced batch numbers.
const OLDEST: u32 = 2;

/// The contents of the MEMBER file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberFile {
    path: PathBuf,
    /// The member's id.
    pub member: u64,
    /// Random id, generated with the directory. A member that returns with a different one has lost its votes and its log.
    pub directory: Uuid,
    /// Nil until the cluster is initialized.
    pub cluster: Uuid,
    /// N of the current `state-N`.
    pub state: u64,
    /// The directory ids of the other members, as first seen.
    pub peers: BTreeMap<u64, Uuid>,
    /// The last known synced log batch of each peer. Saved periodically.
    pub synced: BTreeMap<u64, u64>,
    /// The initial voters, ascending.
    pub genesis: Vec<u64>,
    /// The members' last known addresses, used to reach them before the state is read.
    pub addresses: BTreeMap<u64, String>,
    /// This member has learned that it was removed.
    pub removed: bool,
    /// This member has learned that its id belongs to another directory, or to a newer copy of this one.
    pub lost_memory: bool,
    /// The cluster version that a build must support to open the directory.
    pub required_version: ClusterVersion,
}

impl MemberFile {
    /// Reads the file; `None`: the directory is new.
    ///
    /// # Errors
    /// When it cannot be read, was damaged, or was written by a newer program.
    pub fn load(dir: &Path) -> Result<Option<Self>, StoreError> {
        let path = dir.join(NAME);
        match std::fs::read_to_string(&path) {
            Ok(text) => Self::parse(path, &text).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io("cannot read the member file")(error)),
        }
    }

    /// The file of a new directory.
    #[must_use]
    pub fn new(dir: &Path, member: u64) -> Self {
        Self {
            path: dir.join(NAME),
            member,
            directory: Uuid::new_v4(),
            cluster: Uuid::nil(),
            state: 1,
            peers: BTreeMap::new(),
            synced: BTreeMap::new(),
            genesis: Vec::new(),
            addresses: BTreeMap::new(),
            removed: false,
            lost_memory: false,
            required_version: ClusterVersion::FIRST,
        }
    }

    /// Whether this member can never vote again.
    pub(crate) fn is_over(&self) -> bool {
        self.removed || self.lost_memory
    }

    /// Saves the file durably.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn save(&self) -> Result<(), StoreError> {
        let dir = self.path.parent().expect("the file lies in a directory");
        replace_file(dir, NAME, self.text().as_bytes())
    }

    fn text(&self) -> String {
        let format = if self.required_version == ClusterVersion::FIRST { FIRST_RELEASE } else { FORMAT };
        let mut text = format!(
            "{TITLE} {format}\nmember {}\ndirectory {}\ncluster {}\nstate {}\n",
            self.member, self.directory, self.cluster, self.state
        );
        if format == FORMAT {
            let _ = writeln!(text, "cluster-version {}", self.required_version);
        }
        for (peer, directory) in &self.peers {
            let _ = writeln!(text, "peer {peer} {directory}");
        }
        for (peer, batch) in &self.synced {
            let _ = writeln!(text, "synced {peer} {batch}");
        }
        for voter in &self.genesis {
            let _ = writeln!(text, "genesis {voter}");
        }
        for (member, address) in &self.addresses {
            let _ = writeln!(text, "address {member} {address}");
        }
        if self.removed {
            let _ = writeln!(text, "removed true");
        }
        if self.lost_memory {
            let _ = writeln!(text, "lost-memory true");
        }
        let crc = crc32c::crc32c(text.as_bytes());
        let _ = writeln!(text, "crc {crc:08x}");
        text
    }

    fn parse(path: PathBuf, text: &str) -> Result<Self, StoreError> {
        let place = path.display().to_string();
        let corrupt = |expected: &str, found: &str| StoreError::Corrupt {
            place: place.clone(),
            expected: expected.to_owned(),
            found: format!("`{}`", found.escape_default()),
        };
        let title = text.lines().next().unwrap_or_default();
        let format = title.strip_prefix(TITLE).and_then(|f| f.trim().parse::<u32>().ok());
        match format {
            Some(OLDEST..=FORMAT) => {}
            Some(found) => return Err(StoreError::NewerFormat { place, found, known: FORMAT }),
            None => return Err(corrupt("a member file", title)),
        }
        let (body, crc) = text.rsplit_once("crc ").ok_or_else(|| corrupt("a line `crc`", "none"))?;
        let expected = format!("{:08x}", crc32c::crc32c(body.as_bytes()));
        if crc.trim_end() != expected {
            return Err(corrupt(&format!("crc {expected}"), crc.trim_end()));
        }
        let mut file = Self { path: path.clone(), ..Self::new(Path::new(""), 0) };
        for line in body.lines().skip(1) {
            file.read_line(line).ok_or_else(|| corrupt("a field with its value", line))?;
            // Before the next line, which a later release may have added.
            if file.required_version > ClusterVersion::NEWEST {
                return Err(StoreError::NewerCluster { place, required: file.required_version });
            }
        }
        Ok(file)
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        let (field, value) = line.split_once(' ')?;
        match field {
            "member" => self.member = value.parse().ok()?,
            "directory" => self.directory = value.parse().ok()?,
            "cluster" => self.cluster = value.parse().ok()?,
            "state" => self.state = value.parse().ok()?,
            "peer" => {
                let (peer, directory) = value.split_once(' ')?;
                self.peers.insert(peer.parse().ok()?, directory.parse().ok()?);
            }
            "synced" => {
                let (peer, batch) = value.split_once(' ')?;
                self.synced.insert(peer.parse().ok()?, batch.parse().ok()?);
            }
            "genesis" => self.genesis.push(value.parse().ok()?),
            "address" => {
                let (member, address) = value.split_once(' ')?;
                self.addresses.insert(member.parse().ok()?, address.to_owned());
            }
            "cluster-version" => self.required_version = ClusterVersion::from_wire(value.parse().ok()?),
            "removed" => self.removed = value.parse().ok()?,
            "lost-memory" => self.lost_memory = value.parse().ok()?,
            _ => return None,
        }
        Some(())
    }
}

/// Renames the directory of a member that will never vote again, to make way for a new one. Never overwrites an earlier
/// renamed directory, which may be the last copy of a cluster.
pub(crate) fn move_aside(dir: &Path) -> Result<PathBuf, StoreError> {
    let numbered = |n: u64| {
        let mut name = dir.file_name().unwrap_or_default().to_owned();
        name.push(if n == 1 { ".removed".to_owned() } else { format!(".removed-{n}") });
        dir.with_file_name(name)
    };
    let aside = (1..).map(numbered).find(|path| !path.exists()).expect("some number is free");
    std::fs::rename(dir, &aside).map_err(io("cannot move the directory of a removed member"))?;
    Ok(aside)
}

/// The id under which a directory asks to join a cluster. It is saved, so a retry uses the same id.
pub(crate) fn announced(dir: &Path) -> Result<Uuid, StoreError> {
    std::fs::create_dir_all(dir).map_err(io("cannot make the directory of the metadata member"))?;
    match std::fs::read_to_string(dir.join(JOINING)) {
        Ok(text) => text.trim().parse().map_err(|_| StoreError::Corrupt {
            place: dir.join(JOINING).display().to_string(),
            expected: "a uuid".to_owned(),
            found: format!("`{}`", text.trim().escape_default()),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let directory = Uuid::new_v4();
            replace_file(dir, JOINING, directory.to_string().as_bytes())?;
            Ok(directory)
        }
        Err(error) => Err(io("cannot read the directory of the metadata member")(error)),
    }
}

/// Removes the saved id once the member is created. Otherwise a directory that lost its contents could rejoin under the id of
/// the original.
pub(super) fn forget_announced(dir: &Path) -> Result<(), StoreError> {
    match std::fs::remove_file(dir.join(JOINING)) {
        Ok(()) => sync_dir(dir),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io("cannot remove the JOINING file")(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_saved_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(MemberFile::load(dir.path()).unwrap(), None);
        let mut file = MemberFile::new(dir.path(), 2);
        file.cluster = Uuid::new_v4();
        file.state = 7;
        file.peers.insert(3, Uuid::new_v4());
        file.synced.insert(3, 4711);
        file.genesis = vec![1, 2, 3];
        file.addresses.insert(4, "127.0.0.1:7404".into());
        (file.removed, file.lost_memory) = (true, true);
        file.save().unwrap();
        assert_eq!(MemberFile::load(dir.path()).unwrap(), Some(file));
    }

    #[test]
    fn what_was_put_aside_before_stays() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("meta-1");
        let put = [1, 2, 3].map(|member| {
            std::fs::create_dir(&dir).unwrap();
            MemberFile::new(&dir, member).save().unwrap();
            move_aside(&dir).unwrap()
        });
        let found = put.map(|aside| MemberFile::load(&aside).unwrap().map(|file| file.member));
        assert_eq!(found, [Some(1), Some(2), Some(3)]);
    }

    #[test]
    fn damage_and_newer_formats_are_told_in_words() {
        let dir = tempfile::tempdir().unwrap();
        let file = MemberFile::new(dir.path(), 2);
        let text = file.text().replace("member 2", "member 3");
        std::fs::write(dir.path().join(NAME), text).unwrap();
        let error = MemberFile::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("MEMBER is damaged"), "{error}");
        std::fs::write(dir.path().join(NAME), file.text().replace("format 3", "format 5")).unwrap();
        let error = MemberFile::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("has format 5") && error.contains("newer version"), "{error}");
    }

    #[test]
    fn the_format_follows_the_required_cluster_version() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = MemberFile::new(dir.path(), 2);
        assert!(file.text().starts_with("cairn metadata member, format 3\n") && !file.text().contains("version"));
        file.required_version = ClusterVersion::NEWEST;
        file.save().unwrap();
        assert!(file.text().starts_with("cairn metadata member, format 4\n"));
        assert_eq!(MemberFile::load(dir.path()).unwrap().as_ref(), Some(&file));
        file.required_version.0 += 1;
        file.save().unwrap();
        let error = MemberFile::load(dir.path()).unwrap_err().to_string();
        let (newer, own) = (file.required_version, ClusterVersion::NEWEST);
        assert!(
            error.contains(&format!("version {newer}, and this build supports versions up to {own}; run")),
            "{error}"
        );
    }
}
