//! The workload profile, drawn from the seed so that runs differ in more than their faults. A workload on a few blocks trims
//! one PG's log early and makes clients collide. A spread workload keeps many PGs busy. In some runs writing stops early, so
//! that later writes do not hide damage.

use crate::bus::{MS, Nanos, SECOND};
use crate::client::BLOCKS;
use crate::rng::Rng;
use crate::security::Security;
use crate::world::BLOCKS_PER_OBJECT;

/// Later than a run ends.
pub(crate) const LATE_MS: u64 = 3_600_000;

/// The workload parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Profile {
    /// Blocks that are worked on more than others.
    pub(crate) hot: Vec<u64>,
    /// Per mille of operations that go there.
    pub(crate) hot_share: u64,
    /// Per mille of operations that read.
    pub(crate) reads: u64,
    /// The longest pause between an operation and the next.
    pub(crate) think: Nanos,
    /// Log entries that an OSD keeps.
    pub(crate) log_entries: usize,
    /// Objects that an OSD lists at once.
    pub(crate) page: usize,
    /// How long a configuration must be stable before the preferred primary takes over again.
    pub(crate) lead_back_ms: u64,
    /// Per mille of steps in which a client creates or deletes snapshots.
    pub(crate) snapshots: u64,
    /// Shared volumes get snapshots too.
    pub(crate) shared_snapshots: bool,
    /// Number of snapshots to keep per volume.
    pub(crate) kept: usize,
    /// Per mille of map updates that clients miss; they get the resulting state with a later one. In such runs, some snapshot
    /// groups are deleted as soon as they are complete.
    pub(crate) missed_maps: u64,
    /// Snapshots are cloned.
    pub(crate) clones: bool,
    /// Initial size of the first volume, in blocks. If this is less than the full size, the volume grows.
    pub(crate) blocks: u64,
    /// From then on clients only read.
    pub(crate) writes_until: Nanos,
    /// Whether clients have principals.
    pub(crate) security: Security,
    /// Some volumes are encrypted.
    pub(crate) encrypts: bool,
}

impl Profile {
    /// Those of the hot blocks that lie in one object with the first.
    pub(crate) fn same_object(&self) -> &[u64] {
        let object = |block: &u64| block / BLOCKS_PER_OBJECT;
        let others = self.hot.iter().position(|block| object(block) != object(&self.hot[0]));
        &self.hot[..others.unwrap_or(self.hot.len())]
    }

    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let start = rng.below(BLOCKS / 16) * 16;
        let hot = match rng.below(4) {
            0 => (start..start + 8).collect(),
            1 => vec![start, start + 1],
            2 => vec![start, (start + 16) % BLOCKS, (start + 33) % BLOCKS],
            _ => (0..BLOCKS).step_by(11).collect(),
        };
        let (snapshots, kept) = *rng.pick(&[(12, 3), (12, 3), (45, 6)]);
        // A separate random stream, so that other draws are unchanged.
        let mut later = rng.clone().fork(1);
        let clones = later.chance(250);
        Self {
            clones,
            security: Security::Off,
            encrypts: false,
            blocks: if clones && later.chance(500) { BLOCKS - 20 } else { BLOCKS },
            lead_back_ms: if later.chance(250) { 1500 } else { LATE_MS },
            hot,
            hot_share: rng.between(300, 900),
            reads: rng.between(250, 550),
            think: rng.between(80 * MS, 1200 * MS),
            log_entries: *rng.pick(&[8, 16, 48]),
            page: *rng.pick(&[1, 2, 3, 64]),
            snapshots,
            shared_snapshots: true,
            kept,
            writes_until: if rng.chance(350) { rng.between(11 * SECOND, 22 * SECOND) } else { Nanos::MAX },
            missed_maps: *rng.pick(&[0, 0, 0, 0, 150]),
        }
    }
}
