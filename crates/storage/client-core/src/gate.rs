//! Delays a session's reaction to new snapshots, so that the driver's user can flush and freeze a filesystem first.
//!
//! A waiting snapshot is invisible to the barriers: writes go on under the old context. That is safe because a snapshot
//! becomes ready only when this session reports that it has drained, and OSDs accept the old context until then.
//! Snapshots are released in order, because the report for one also completes the earlier ones.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_types::map::{ClusterMap, SnapPhase, VolumeFence};
use cairn_types::{Feature, SnapId};

/// The longest delay. The metadata service gives a snapshot up after 7 s or more, and draining needs some of that.
const MAX_DELAY: Duration = Duration::from_secs(4);
/// The longest delay in phase `Halting` while members of release 0.1.0 may run, which give the snapshot up after 3 s.
const MAX_DELAY_BEFORE_UPGRADE: Duration = Duration::from_secs(2);

/// The new snapshots that the session does not react to yet.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// This snapshot and all earlier ones are released.
    released: SnapId,
    /// Each with the time at which it is released without being asked.
    waiting: BTreeMap<SnapId, Duration>,
}

impl Gate {
    /// Takes in new snapshots and releases overdue ones. Returns the newest snapshot that the barriers may see.
    pub(crate) fn follow(&mut self, now: Duration, map: &ClusterMap, fence: Option<&VolumeFence>) -> SnapId {
        let delay = |phase: &SnapPhase| match phase {
            SnapPhase::Halting if !map.allows(Feature::FreezeOptions) => Some(MAX_DELAY_BEFORE_UPGRADE),
            SnapPhase::Taking | SnapPhase::Halting => Some(MAX_DELAY),
            SnapPhase::Ready | SnapPhase::Going => None,
        };
        let unreleased = fence.iter().flat_map(|fence| &fence.snapshots).filter(|(id, _)| **id > self.released);
        let waiting = unreleased.filter_map(|(id, phase)| {
            let until = now + delay(phase)?;
            Some((*id, self.waiting.get(id).copied().unwrap_or(until)))
        });
        self.waiting = waiting.collect();
        if let Some((overdue, _)) = self.waiting().filter(|(_, until)| *until <= now).max() {
            self.release(overdue);
        }
        self.released
    }

    pub(crate) fn release(&mut self, through: SnapId) {
        self.released = self.released.max(through);
        self.waiting.retain(|id, _| *id > through);
    }

    /// Oldest first, each with its deadline.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (SnapId, Duration)> + '_ {
        self.waiting.iter().map(|(id, until)| (*id, *until))
    }

    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.waiting.values().min().copied()
    }
}
