//! Holds writes back while snapshots are taken. The map lists the snapshots; this module tracks the session's part in each.
//!
//! Before a snapshot the session waits a limited time for its in-flight writes. Then it either reports that it has drained,
//! or skips the snapshot. If it is the only writer, it resumes at once under the new snapshot context. A snapshot in phase
//! `Halting` needs other sessions to quiesce too, on this volume or on others. Then a session that has reported sends no
//! write until the map shows the snapshot complete or gone. It cannot withdraw its report, because the others may already
//! rely on it.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_types::SnapId;
use cairn_types::map::{SnapPhase, VolumeFence};

use crate::op::Timing;
use crate::planted::{Bug, planted};

/// The snapshots for which this session holds writes back.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    /// The newest snapshot that is being taken, and how long writes wait for it. Earlier ones are taken with it.
    taking: Option<(SnapId, Duration)>,
    /// The newest snapshot that was skipped because draining took too long.
    given_up: SnapId,
    halting: BTreeMap<SnapId, Quiesce>,
}

/// The session's progress in quiescing for a snapshot in phase `Halting`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quiesce {
    /// Waiting for in-flight writes until this deadline.
    Draining(Duration),
    /// The session has reported that it has drained.
    Quiesced,
    /// Draining timed out: writes continue, and this snapshot will not be taken.
    Declined,
}

/// The effects of passing the barriers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Passed {
    /// The snapshot context of writes from now on.
    pub(crate) context: Option<SnapId>,
    /// Snapshots to report to the metadata service as drained.
    pub(crate) drained: Vec<SnapId>,
}

impl Barriers {
    /// Applies a new map. Snapshots after `through` are ignored for now. `context` is the current snapshot context of writes.
    pub(crate) fn follow(
        &mut self,
        now: Duration,
        fence: Option<&VolumeFence>,
        through: SnapId,
        context: SnapId,
        timing: &Timing,
    ) {
        let none = BTreeMap::new();
        let snapshots = fence.map_or(&none, |fence| &fence.snapshots);
        let taking =
            snapshots.range(..=through).rev().find(|(_, phase)| **phase == SnapPhase::Taking).map(|(id, _)| *id);
        let wanted = taking.filter(|snapshot| *snapshot > context && *snapshot > self.given_up);
        if wanted != self.taking.map(|(snapshot, _)| snapshot) {
            self.taking = wanted.map(|snapshot| (snapshot, now + timing.drain));
        }
        self.halting.retain(|id, _| snapshots.get(id) == Some(&SnapPhase::Halting));
        for (id, _) in snapshots.range(..=through).filter(|(_, phase)| **phase == SnapPhase::Halting) {
            self.halting.entry(*id).or_insert(Quiesce::Draining(now + timing.halt));
        }
    }

    /// The oldest snapshot for which writes are held back.
    pub(crate) fn oldest_open(&self) -> Option<SnapId> {
        let halting = self.halting.iter().filter(|(_, halt)| **halt != Quiesce::Declined).map(|(id, _)| *id);
        halting.chain(self.taking.map(|(id, _)| id)).min()
    }

    /// Whether no write may be sent.
    pub(crate) fn hold(&self) -> bool {
        let holds = |halt: &Quiesce| match halt {
            Quiesce::Draining(_) => true,
            Quiesce::Quiesced => !planted(Bug::ResumeEarly),
            Quiesce::Declined => false,
        };
        self.taking.is_some() || self.halting.values().any(holds)
    }

    /// Passes the barriers if no write is in flight, or gives up those whose deadline has passed.
    pub(crate) fn pass(&mut self, now: Duration, drained: bool) -> Passed {
        let mut passed = Passed::default();
        if let Some((snapshot, until)) = self.taking {
            if drained {
                passed.context = Some(snapshot);
                passed.drained.push(snapshot);
                self.taking = None;
            } else if now >= until {
                self.given_up = snapshot;
                self.taking = None;
            }
        }
        for (id, halt) in &mut self.halting {
            let Quiesce::Draining(until) = *halt else { continue };
            if drained {
                *halt = Quiesce::Quiesced;
                passed.drained.push(*id);
                if planted(Bug::ResumeEarly) {
                    passed.context = Some(*id);
                }
            } else if now >= until {
                *halt = Quiesce::Declined;
            }
        }
        passed
    }

    /// The earliest drain deadline.
    pub(crate) fn next_timer(&self) -> Option<Duration> {
        let draining = self.halting.values().filter_map(|halt| match halt {
            Quiesce::Draining(until) => Some(*until),
            Quiesce::Quiesced | Quiesce::Declined => None,
        });
        draining.chain(self.taking.map(|(_, until)| until)).min()
    }
}
