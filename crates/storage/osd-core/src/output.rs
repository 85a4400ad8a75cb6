//! The core's configuration, its outputs, and the results that the driver returns. A driver is one `match` on [`Output`].

use bytes::Bytes;
use cairn_types::io::ClientReply;
use cairn_types::map::PgConfig;
use cairn_types::peer::{LogEntry, LogPoint, Logged, ObjectKey, PeerMessage, Run};
use cairn_types::scrub::ScrubOutcome;
use cairn_types::{ConfVersion, Epoch, Incarnation, ObjectId, OsdId, PgId, SnapId, VolumeId};

/// The OSD's identity and limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The OSD's id.
    pub osd: OsdId,
    /// The incarnation that the metadata service registered.
    pub incarnation: Incarnation,
    /// The epoch of that registration. Nothing is served from an older map.
    pub registered: Epoch,
    /// Client requests that may wait or be in flight per PG; more are refused as busy.
    pub requests_per_pg: usize,
    /// Payload bytes of client writes in flight over all PGs; more are refused as busy.
    pub bytes_in_flight: usize,
    /// Log entries kept per PG after they are committed.
    pub log_entries: usize,
    /// A store holds an entry's data until it learns of the commit. Once this many committed bytes are unreported, the commit
    /// point is stored without waiting for the PG's next entry.
    pub untold_bytes: usize,
    /// Members that are recovered at once, over all PGs this OSD is primary of.
    pub recoveries: usize,
    /// Pushes in flight per recovering member.
    pub recovery_window: usize,
    /// Objects per listing when a PG is scanned for backfill, purge, layer join or removal. Must not be 0.
    pub page: usize,
    /// PGs that this OSD scrubs at once as their primary.
    pub scrubs: usize,
    /// How long a PG's configuration must be stable before the primary role returns to the first OSD in its placement.
    pub lead_back_ms: u64,
}

impl Config {
    /// The default configuration for one OSD incarnation.
    #[must_use]
    pub fn new(osd: OsdId, incarnation: Incarnation, registered: Epoch) -> Self {
        Self {
            osd,
            incarnation,
            registered,
            requests_per_pg: 512,
            bytes_in_flight: 64 << 20,
            log_entries: 512,
            untold_bytes: 256 << 10,
            recoveries: 8,
            recovery_window: 4,
            page: 64,
            scrubs: 2,
            lead_back_ms: 60_000,
        }
    }
}

/// Identifies a client connection. Assigned by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

macro_rules! token {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);
    };
}
token!(
    /// Identifies a transaction until it is durable.
    PersistToken
);
token!(
    /// Identifies a read until it completes.
    ReadToken
);
token!(
    /// Identifies an inspection until it completes.
    InspectToken
);
token!(
    /// Identifies a listing until it completes.
    ListToken
);
token!(
    /// Identifies a proposal until its outcome is known.
    CasToken
);

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Make the transaction durable, then call `handle_persisted`. Transactions of one PG must become durable in order.
    Persist {
        /// To be passed to `handle_persisted`.
        token: PersistToken,
        /// The transaction to persist.
        transaction: Transaction,
    },
    /// Durably record that this OSD has seen the epoch, after all earlier transactions. Then call `handle_persisted`.
    PersistEpoch {
        /// To be passed to `handle_persisted`.
        token: PersistToken,
        /// The epoch. It never decreases.
        epoch: Epoch,
    },
    /// Read whole blocks and verify their checksums, then call `handle_read`. The read sees uncommitted entries too.
    Read {
        /// To be passed to `handle_read`.
        token: ReadToken,
        /// The object's PG.
        pg: PgId,
        /// The object to read.
        object: ObjectId,
        /// Byte offset in the object.
        offset: u32,
        /// Length in bytes.
        len: u32,
    },
    /// Describe whole blocks for a scrub, then call `handle_inspected`. Uncommitted entries are included. Its reads have the
    /// lowest priority, and an unreadable block is part of the result, not an error.
    Inspect {
        /// To be passed to `handle_inspected`.
        token: InspectToken,
        /// The object's PG.
        pg: PgId,
        /// The object to inspect.
        object: ObjectId,
        /// Byte offset in the object.
        offset: u32,
        /// Length in bytes.
        len: u32,
        /// Also read the data and verify it against the index.
        deep: bool,
    },
    /// List the PG's objects in key order, then `handle_list`.
    List {
        /// To be passed to `handle_list`.
        token: ListToken,
        /// The PG to list.
        pg: PgId,
        /// Only objects after this one.
        after: Option<ObjectKey>,
        /// Maximum number of objects.
        limit: usize,
    },
    /// Send a message to another OSD, in order with earlier messages to it.
    SendPeer {
        /// The destination.
        to: OsdId,
        /// The message to send.
        message: PeerMessage,
    },
    /// Answer a client. Dropped when the connection is gone: the client resends.
    Reply {
        /// The client's connection.
        conn: ConnId,
        /// The reply to send.
        reply: ClientReply,
    },
    /// Propose these compare-and-swaps as one command, then `handle_cas`.
    ProposePgs {
        /// To be passed to `handle_cas`.
        token: CasToken,
        /// At least one; at most one per PG.
        changes: Vec<PgChange>,
    },
    /// Tell the metadata service that an OSD does not answer.
    ReportDown {
        /// The unreachable OSD.
        osd: OsdId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// How the failure was detected.
        evidence: DownEvidence,
    },
    /// Tell the metadata service that this PG has no more data of a deleted volume, or no more layers above deleted snapshots.
    ReportPurged {
        /// The volume that was cleaned up.
        volume: VolumeId,
        /// The reporting PG.
        pg: PgId,
        /// The deleted snapshots; empty for the whole volume.
        snapshots: Vec<SnapId>,
        /// The report is valid only during this interval of the PG.
        interval: ConfVersion,
    },
    /// Tell the metadata service what a scrub found, then `handle_scrub_reported`. Repeated until then.
    ReportScrub {
        /// The scrub's results.
        outcome: Box<ScrubOutcome>,
    },
    /// This epoch is durable here, with the configurations it brought (I1): the next report may say so.
    AckEpoch {
        /// The epoch. It only increases.
        epoch: Epoch,
    },
    /// A peer or client has a newer map: fetch it without waiting for the watch.
    NeedMap {
        /// At least this epoch.
        epoch: Epoch,
    },
    /// Stop this incarnation. No further output follows.
    Stop {
        /// Why it must stop.
        reason: StopReason,
    },
}

/// Why an OSD incarnation must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The map marks this incarnation as dead, or has a later one.
    #[error(
        "the cluster has recorded this OSD process as ended: this incarnation was \
         declared dead; restart to register a new one"
    )]
    DeclaredDead,
    /// The map no longer has this OSD.
    #[error("this OSD was removed from the cluster")]
    Removed,
}

/// How an OSD's failure was detected. This evidence is too weak to end a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DownEvidence {
    /// No heartbeat within the timeout.
    Silent,
    /// Connection refused or reset.
    Refused,
}

/// An atomic change to one PG. The store applies the steps in field order.
///
/// An appended entry is pending until `commit` covers it; only then does its data replace the old data. Reads see pending
/// entries. `attributes` are opaque to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The PG to change.
    pub pg: PgId,
    /// Forget the pending entries above this position.
    pub rewind: Option<u64>,
    /// The commit point: apply the pending entries up to this position. It never decreases.
    pub commit: u64,
    /// Restart the log after this committed point, which is at or above the log's end. All retained entries are dropped, and
    /// the next append has the following position.
    pub restart: Option<LogPoint>,
    /// New entries, in order, directly after the log's end.
    pub append: Vec<Logged>,
    /// Data from recovery or repair. It replaces the old data immediately, underneath all pending entries.
    pub content: Vec<(ObjectId, Vec<Run>)>,
    /// Objects to remove immediately, when the member is emptied before a backfill.
    pub remove: Vec<ObjectId>,
    /// Forget the kept entries at or below this position, which is committed.
    pub trim: Option<u64>,
    /// Small key-value pairs of the PG, applied in order. `None` deletes the key.
    pub attributes: Vec<(Vec<u8>, Option<Bytes>)>,
}

impl Transaction {
    /// An empty transaction.
    #[must_use]
    pub fn new(pg: PgId, commit: u64) -> Self {
        Self {
            pg,
            rewind: None,
            commit,
            restart: None,
            append: Vec::new(),
            content: Vec::new(),
            remove: Vec::new(),
            trim: None,
            attributes: Vec::new(),
        }
    }
}

/// The state of one PG as the store loaded it at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedPg {
    /// The highest commit point in any record.
    pub commit: u64,
    /// The kept entries, in order, without gaps: those up to `commit` are applied.
    pub log: Vec<LogEntry>,
    /// The data of the entries above `commit`, by position.
    pub pending: Vec<(u64, Bytes)>,
    /// The attributes, in key order.
    pub attributes: Vec<(Vec<u8>, Bytes)>,
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadFailure {
    /// These blocks are unreadable or fail their checksums. They count as missing on this OSD.
    #[error("{} blocks are unreadable or do not match their checksums", offsets.len())]
    Corrupt {
        /// Byte offsets of the bad blocks.
        offsets: Vec<u32>,
    },
}

/// One compare-and-swap of one PG's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PgChange {
    /// The PG to change.
    pub pg: PgId,
    /// The version it replaces.
    pub expect_c: ConfVersion,
    /// The new primary.
    pub primary: Option<OsdId>,
    /// The new in-sync set.
    pub isr: Vec<OsdId>,
    /// In-sync and catching-up members.
    pub acting: Vec<OsdId>,
    /// Members being backfilled.
    pub backfill: Vec<OsdId>,
    /// Split the PG at this point, the end of its log. Everything up to it is committed and on all in-sync members, and no
    /// entry is appended until the outcome is known. A split changes nothing else in the configuration.
    pub split_at: Option<LogPoint>,
}

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The command was applied; each change was accepted or refused.
    Decided {
        /// The epoch after it: its configurations are in force from the map of that epoch on.
        epoch: Epoch,
        /// One per change.
        decisions: Vec<PgDecision>,
    },
    /// It may have been applied, may still be, or may never be.
    Unknown,
}

/// The outcome of one change in a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PgDecision {
    /// The PG that the change was for.
    pub pg: PgId,
    /// Whether the change was made.
    pub applied: bool,
    /// The configuration in force after the command.
    pub now: PgConfig,
}
