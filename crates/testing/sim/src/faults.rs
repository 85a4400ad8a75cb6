//! The faults of a run, and the name under which each kind is counted. `plan` decides when they happen.

use crate::bus::{Nanos, Node};
use crate::rebalance::Move;

/// The kinds that random plans contain. If one never occurs in many runs, the simulation has lost coverage.
pub(crate) const KINDS: &[&str] = &[
    "bad network",
    "clock drift",
    "clock jump",
    "damaged log",
    "dropped write",
    "flipped bits",
    "forged refusal",
    "full disk",
    "garbled records",
    "kill of a metadata member",
    "kill of an OSD",
    "kill of the metadata leader",
    "loss of a disk",
    "misdirected write",
    "one-way partition",
    "order to scrub",
    "partition",
    "partition of metadata members",
    "partition with a client",
    "pause of a client",
    "pause of a metadata member",
    "pause of an OSD",
    "pause until given up",
    "planned move",
    "power cut of an OSD",
    "power cut of everything",
    "restart of a holder",
    "rolled-back disk",
    "slow connection",
    "slow disk",
    "split of groups",
    "swapped disks",
    "sync error",
    "sync error of a metadata member",
    "take-over of a volume",
    "unreadable blocks",
    "write error",
];

/// The kinds that are planned actions of an administrator.
pub(crate) const PLANNED: [&str; 3] = ["order to scrub", "planned move", "split of groups"];

/// A fault to inject. Those with a duration end automatically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// An OSD dies and comes back. `power`: what it had not flushed is lost.
    Kill { osd: Pick, power: bool, back: Nanos, exited: Option<Nanos> },
    /// An OSD is paused.
    Pause { osd: Pick, lasts: Nanos },
    /// An OSD is paused for longer than any lease, is declared dead, and then resumes.
    GiveUp { osd: Pick },
    /// A client is paused with operations in flight.
    PauseClient { client: usize, lasts: Nanos },
    /// A metadata member is paused.
    PauseMember { leader: bool, member: usize, lasts: Nanos },
    /// A metadata member is killed at the given step, and restarts.
    KillMember { leader: bool, member: usize, at: Step, back: Nanos },
    /// Messages between an OSD and some others are lost, in one direction or both. `with`: a client shares its fate.
    Isolate { osd: Pick, with: Option<usize>, from: Peers, direction: Direction, lasts: Nanos },
    /// Messages between two metadata members are lost.
    SplitMembers { one: usize, other: usize, direction: Direction, lasts: Nanos },
    /// Messages between an OSD and some others are delayed, in one direction or both, without reordering.
    Lag { osd: Pick, from: Peers, direction: Direction, delay: Nanos, lasts: Nanos },
    /// A disk takes very long.
    SlowDisk { osd: Pick, delay: Nanos, lasts: Nanos },
    /// The whole network drops, duplicates, reorders and delays messages.
    Weather { drop: u64, twice: u64, reorder: bool, delay: u64, delay_max: Nanos, lasts: Nanos },
    /// Another client takes a volume over, for itself or beside others that share it.
    Steal { volume: usize, shared: bool },
    /// A client's session ends abruptly, and a new one attaches the volume on the same node.
    Renew { client: usize },
    /// A faulty client: it stops taking and deleting snapshots, and then sends a second copy of each write with a context
    /// below the newest complete snapshot. No drawn plan contains this.
    StaleContext { client: usize },
    /// An OSD dies for good with its disk; an empty one takes its place in the machine.
    Lose { osd: Pick },
    /// An administrator doubles the pool's number of PGs.
    Split,
    /// All nodes lose power at once.
    Blackout { back: Nanos },
    /// An administrator moves data.
    Move(Move),
    /// An administrator scrubs every PG.
    Scrub { deep: bool },
    /// A disk misbehaves.
    Disk { osd: Pick, what: DiskFault },
    /// Two OSDs are stopped, and each starts again on the other's disk.
    Swap { one: usize, other: usize },
    /// A middlebox refuses all connections to this OSD, although it is running.
    Refuse { osd: Pick },
    /// An OSD's clock changes its rate, within the drift that leases tolerate. The rate is in millionths.
    Drift { osd: Pick, rate: u64 },
    /// An OSD's wall clock jumps by this many seconds.
    Jump { osd: Pick, seconds: i64 },
    /// Injects `then` when `moment` occurs in the hot PG of this volume.
    When { moment: Trigger, volume: usize, then: Box<Self> },
}

/// When a metadata member dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Between two events.
    Now,
    /// After this many more of its outputs were executed: messages sent or entries applied.
    After(u32),
    /// When its disk is synced next, which fails.
    Sync,
}

/// An event that can trigger a fault. It involves a PG's primary and an OSD that is joining the PG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The primary has just asked for a member to be taken into the in-sync set.
    Joins,
    /// A backfill has just begun.
    Fills,
    /// A delta recovery has just begun.
    Returns,
    /// A recovering member has received its first push. Only that member is involved.
    Copied,
    /// The primary is about to report that it has merged the layers of a deleted snapshot.
    Joined,
}

/// A disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// Bits flip in this many data blocks.
    Rot(u32),
    /// This many data blocks are unreadable until they are rewritten.
    Unreadable(u32),
    /// The next write of data lands on other data.
    Misdirected,
    /// The next data write reports success, but never reaches the disk.
    Dropped,
    /// The next write fails.
    WriteError,
    /// The next sync fails, and what it should have kept may be gone.
    SyncError,
    /// No new space can be allocated for this long. Preallocated space often hides this.
    Full(Nanos),
    /// For this long, free space is below the threshold for data writes.
    Crowded(Nanos),
    /// The OSD stops, and its log is damaged in the middle before it starts again.
    RottenLog,
    /// The OSD restarts quickly, and some PGs then have invalid records with valid checksums.
    Garbled,
    /// The OSD stops, and restarts from a disk image of this age.
    RolledBack(Nanos),
}

/// Selects an OSD when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick {
    Index(usize),
    /// The primary of this PG at that moment.
    PrimaryOf(u32),
    /// Another in-sync member of this PG.
    ReplicaOf(u32),
    /// The primary of the PG in which this volume's work is concentrated.
    HotPrimary(usize),
    /// Another in-sync member of that PG.
    HotReplica(usize),
    /// The member that becomes primary of that PG if its primary fails.
    HotHeir(usize),
    /// The primary in the triggering event.
    Source,
    /// The joining OSD in the triggering event.
    Joiner,
}

/// The other side of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Peers {
    Osds,
    OneOsd(usize),
    Members,
    Clients,
    OneClient(usize),
    OsdsAndMembers,
    Everybody,
}

/// The direction of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    Inbound,
    Outbound,
}

impl Fault {
    /// Resolves `Source` and `Joiner` once the triggering event has occurred.
    pub(crate) fn aimed(mut self, source: usize, joiner: usize) -> Self {
        if let Self::Kill { osd, .. }
        | Self::Pause { osd, .. }
        | Self::Isolate { osd, .. }
        | Self::Lag { osd, .. }
        | Self::SlowDisk { osd, .. } = &mut self
        {
            match osd {
                Pick::Source => *osd = Pick::Index(source),
                Pick::Joiner => *osd = Pick::Index(joiner),
                _ => {}
            }
        }
        self
    }

    /// The name it is counted under.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Kill { power: true, .. } => "power cut of an OSD",
            Self::Kill { .. } => "kill of an OSD",
            Self::Pause { .. } => "pause of an OSD",
            Self::GiveUp { .. } => "pause until given up",
            Self::PauseClient { .. } => "pause of a client",
            Self::PauseMember { .. } => "pause of a metadata member",
            Self::KillMember { at: Step::Sync, .. } => "sync error of a metadata member",
            Self::KillMember { leader: true, .. } => "kill of the metadata leader",
            Self::KillMember { .. } => "kill of a metadata member",
            Self::Isolate { with: Some(_), .. } => "partition with a client",
            Self::Isolate { direction: Direction::Both, .. } => "partition",
            Self::Isolate { .. } => "one-way partition",
            Self::SplitMembers { .. } => "partition of metadata members",
            Self::Lag { .. } => "slow connection",
            Self::SlowDisk { .. } => "slow disk",
            Self::Weather { .. } => "bad network",
            Self::Steal { .. } => "take-over of a volume",
            Self::Renew { .. } => "restart of a holder",
            Self::StaleContext { .. } => "stale snapshot context",
            Self::Lose { .. } => "loss of a disk",
            Self::Blackout { .. } => "power cut of everything",
            Self::Move(_) => "planned move",
            Self::Scrub { .. } => "order to scrub",
            Self::Split => "split of groups",
            Self::Swap { .. } => "swapped disks",
            Self::Refuse { .. } => "forged refusal",
            Self::Drift { .. } => "clock drift",
            Self::Jump { .. } => "clock jump",
            Self::When { then, .. } => then.kind(),
            Self::Disk { what, .. } => match what {
                DiskFault::Rot(_) => "flipped bits",
                DiskFault::Unreadable(_) => "unreadable blocks",
                DiskFault::Misdirected => "misdirected write",
                DiskFault::Dropped => "dropped write",
                DiskFault::WriteError => "write error",
                DiskFault::SyncError => "sync error",
                DiskFault::Full(_) | DiskFault::Crowded(_) => "full disk",
                DiskFault::Garbled => "garbled records",
                DiskFault::RottenLog => "damaged log",
                DiskFault::RolledBack(_) => "rolled-back disk",
            },
        }
    }
}

/// The nodes on the other side of a cut.
pub(crate) fn others(peers: Peers, me: usize, osds: usize, members: usize, clients: usize) -> Vec<Node> {
    let all_osds = (0..osds).filter(|index| *index != me).map(Node::Osd);
    let all_members = (0..members).map(Node::Meta);
    let all_clients = (0..clients).map(Node::Client);
    match peers {
        Peers::Osds => all_osds.collect(),
        Peers::OneOsd(index) => all_osds.filter(|node| *node == Node::Osd(index)).collect(),
        Peers::Members => all_members.collect(),
        Peers::Clients => all_clients.collect(),
        Peers::OneClient(index) => vec![Node::Client(index)],
        Peers::OsdsAndMembers => all_osds.chain(all_members).collect(),
        Peers::Everybody => all_osds.chain(all_members).chain(all_clients).collect(),
    }
}
