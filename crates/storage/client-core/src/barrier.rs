//! What holds writes back while snapshots are taken. The map says which are; this room knows what the session owes each.
//!
//! Before a snapshot every write that is on its way is waited for, for a while: then the session says that it has none, or
//! lets the snapshot go by. Of a snapshot with one holder it goes on at once, above it. Of one that is *halting* others
//! must stop too, here or on other volumes: a session that said that it has nothing under way sends no write until the map
//! shows the snapshot complete, or gone. That it would rather go on it can no longer say: the others may be told already.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_types::SnapId;
use cairn_types::map::{SnapPhase, VolumeFence};

use crate::op::Timing;
use crate::planted::{Bug, planted};

/// See the file's head.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    /// The newest snapshot that is being taken, and until when writes wait for it. Those before it are taken with it.
    taking: Option<(SnapId, Duration)>,
    /// One that came too late to be taken.
    given_up: SnapId,
    halting: BTreeMap<SnapId, Halt>,
}

/// What a session owes a snapshot that is halting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Halt {
    /// Writes are on their way, and are waited for until then.
    Draining(Duration),
    /// It has said that it has none.
    Halted,
    /// They took too long: it goes on, and this snapshot will not be taken.
    Declined,
}

/// What follows when nothing is on its way.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Passed {
    /// What writes carry from now on.
    pub(crate) context: Option<SnapId>,
    /// The metadata service is to be told of these.
    pub(crate) drained: Vec<SnapId>,
}

impl Barriers {
    /// A map has come. Snapshots after `through` are ignored for now. `context` is what writes carry now.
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
            self.halting.entry(*id).or_insert(Halt::Draining(now + timing.halt));
        }
    }

    /// The oldest snapshot for which writes are held back.
    pub(crate) fn oldest_open(&self) -> Option<SnapId> {
        let halting = self.halting.iter().filter(|(_, halt)| **halt != Halt::Declined).map(|(id, _)| *id);
        halting.chain(self.taking.map(|(id, _)| id)).min()
    }

    /// Whether no write may be sent.
    pub(crate) fn hold(&self) -> bool {
        let holds = |halt: &Halt| match halt {
            Halt::Draining(_) => true,
            Halt::Halted => !planted(Bug::ResumeEarly),
            Halt::Declined => false,
        };
        self.taking.is_some() || self.halting.values().any(holds)
    }

    /// What is owed is paid if nothing is on its way, or let go if that took too long.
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
            let Halt::Draining(until) = *halt else { continue };
            if drained {
                *halt = Halt::Halted;
                passed.drained.push(*id);
                if planted(Bug::ResumeEarly) {
                    passed.context = Some(*id);
                }
            } else if now >= until {
                *halt = Halt::Declined;
            }
        }
        passed
    }

    /// When the first of them loses patience.
    pub(crate) fn next_timer(&self) -> Option<Duration> {
        let draining = self.halting.values().filter_map(|halt| match halt {
            Halt::Draining(until) => Some(*until),
            Halt::Halted | Halt::Declined => None,
        });
        draining.chain(self.taking.map(|(_, until)| until)).min()
    }
}
