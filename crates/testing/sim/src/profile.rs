//! What a run's work is like: drawn from the seed, so that runs differ in more than their faults. Where all the work
//! is on a few blocks, one group's log is forgotten early and clients meet each other; where it is spread, many groups
//! move at once. In some runs the writing ends early: what is wrong by then is not covered up by what is written later.

use crate::bus::{MS, Nanos, SECOND};
use crate::client::BLOCKS;
use crate::rng::Rng;
use crate::world::BLOCKS_PER_OBJECT;

/// Later than a run ends.
pub(crate) const LATE_MS: u64 = 3_600_000;

/// See the file's head.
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
    /// How long a configuration stands before the lead goes back.
    pub(crate) lead_back_ms: u64,
    /// Per mille of steps in which a holder takes a snapshot or deletes some.
    pub(crate) snapshots: u64,
    /// Also of volumes that several hold.
    pub(crate) shared_snapshots: bool,
    /// Snapshots of a volume; when there are more, some go.
    pub(crate) kept: usize,
    /// Per mille of maps that clients do not get: what they said comes with a later one, if it is still so. Where some are
    /// missed, some groups of snapshots are deleted as soon as they are complete.
    pub(crate) missed_maps: u64,
    /// Snapshots become volumes of their own.
    pub(crate) clones: bool,
    /// Blocks that the first volume begins with. It grows where it has not all of them.
    pub(crate) blocks: u64,
    /// From then on clients only read.
    pub(crate) writes_until: Nanos,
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
        // A stream of its own: what else is drawn stays as it was.
        let mut later = rng.clone().fork(1);
        let clones = later.chance(250);
        Self {
            clones,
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
