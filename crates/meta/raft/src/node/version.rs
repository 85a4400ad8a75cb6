//! The version that a member's directory requires of whichever build opens it.
//!
//! It is raised durably before the member stores a log entry or a snapshot of a higher version, so an older build never
//! opens what it cannot apply. A member stops at anything above the version that it supports.

use cairn_meta_core::version;
use cairn_proto::meta_raft::Record;
use cairn_types::ClusterVersion;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};

use super::{Node, NodeConfig, NodeError};
use crate::store::Store;

/// Bytes of log entries read at once.
const SCAN_BYTES: u64 = 4 << 20;

/// Checks a store before anything in it is interpreted or changed.
pub(super) fn check_store(config: &NodeConfig, store: &impl Store) -> Result<(), NodeError> {
    supported(config, store.required_version(), || "this member's directory".to_owned())?;
    supported(config, version::of_state(store.state())?, || "this member's state".to_owned())
}

fn supported(config: &NodeConfig, needed: ClusterVersion, what: impl FnOnce() -> String) -> Result<(), NodeError> {
    if needed <= config.supported_version {
        return Ok(());
    }
    Err(NodeError::Version { what: what(), needed, supported: config.supported_version })
}

fn of_entry(entry: &Entry) -> ClusterVersion {
    match entry.get_entry_type() {
        EntryType::EntryNormal => version::of_command(&entry.data),
        _ => ConfChangeV2::parse_from_bytes(&entry.data)
            .map_or(ClusterVersion::FIRST, |change| version::of_command(&change.context)),
    }
}

impl<S: Store> Node<S> {
    /// The cluster version that a build must support to open this member's directory.
    #[must_use]
    pub fn required_version(&self) -> ClusterVersion {
        self.store().required_version()
    }

    /// Durably sets [`Self::required_version`] to `wanted`, or to what the state and the log need if that is more, and
    /// returns it. Finalize raises it on every member before it proposes the new version; an abort lowers it again.
    ///
    /// # Errors
    /// When the store fails, or this build does not support `wanted`.
    pub fn require_version(&mut self, wanted: ClusterVersion) -> Result<ClusterVersion, NodeError> {
        self.assert_idle();
        supported(&self.config, wanted, || "the finalize request".to_owned())?;
        let mut version = wanted.max(self.machine.version());
        if version < self.required_version() {
            version = version.max(self.needed_by_log()?);
        }
        self.store_mut().set_required_version(version)?;
        Ok(version)
    }

    /// The version that the log's unapplied entries need. They may still be applied.
    fn needed_by_log(&self) -> Result<ClusterVersion, NodeError> {
        if self.incoming.is_some() {
            return Ok(self.required_version());
        }
        let unstable = self.raw.raft.raft_log.unstable_entries().iter();
        let mut needed = unstable.map(of_entry).max().unwrap_or_default();
        let (mut next, end) = (self.applied().index + 1, self.last().index + 1);
        while next < end {
            let entries = self.store().entries(next, end, SCAN_BYTES)?;
            needed = entries.iter().map(of_entry).fold(needed, Ord::max);
            next += entries.len() as u64;
        }
        Ok(needed)
    }

    /// Whether a proposal may enter the log here. Checked by the proposer and again by the leader.
    pub(super) fn may_propose(&self, command: &[u8]) -> bool {
        self.machine.may_propose(command, self.required_version())
    }

    pub(super) fn may_forward(&self, entries: &[Entry]) -> bool {
        entries.iter().all(|entry| of_entry(entry) <= self.machine.version() || self.may_propose(&entry.data))
    }

    /// Before these entries are stored, sent or applied.
    pub(super) fn accept_entries(&mut self, entries: &[Entry]) -> Result<(), NodeError> {
        entries.iter().try_for_each(|entry| self.accept(of_entry(entry), || format!("log entry {}", entry.index)))
    }

    /// Before these records of a snapshot are stored.
    pub(super) fn accept_records(&mut self, from: u64, records: &[Record]) -> Result<(), NodeError> {
        let needed = records.iter().find_map(|record| version::of_record(&record.key, &record.value));
        self.accept(needed.unwrap_or_default(), || format!("the snapshot of member {from}"))
    }

    pub(super) fn accept(&mut self, needed: ClusterVersion, what: impl FnOnce() -> String) -> Result<(), NodeError> {
        supported(&self.config, needed, what)?;
        if needed > self.required_version() {
            self.store_mut().set_required_version(needed)?;
        }
        Ok(())
    }
}
