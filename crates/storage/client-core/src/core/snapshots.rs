//! The session's part in taking snapshots: the optional gate, then the barriers, then the new context.

use std::time::Duration;

use cairn_types::SnapId;
use cairn_types::map::VolumeFence;

use super::{Core, Output};
use crate::gate::Gate;
use crate::planted::{Bug, planted};

impl Core {
    /// While `gated`, each new snapshot waits for [`Core::handle_snapshots_prepared`], for at most 4 s, and writes go on
    /// into it. Turn it on before the first map. Turning it off releases every waiting snapshot.
    pub fn set_gated(&mut self, now: Duration, gated: bool) {
        self.gate = gated.then(|| self.gate.take().unwrap_or_default());
        self.follow_snapshots(now);
    }

    /// The snapshots that wait at the gate, oldest first, each with the time at which it stops waiting.
    pub fn gated_snapshots(&self) -> impl Iterator<Item = (SnapId, Duration)> + '_ {
        self.gate.iter().flat_map(Gate::waiting)
    }

    /// This snapshot and all earlier ones may be cut.
    pub fn handle_snapshots_prepared(&mut self, now: Duration, through: SnapId) {
        if let Some(gate) = &mut self.gate {
            gate.release(through);
        }
        self.follow_snapshots(now);
    }

    /// The oldest snapshot that this session has still to cut, or for which other sessions may not have stopped yet.
    #[must_use]
    pub fn oldest_open_snapshot(&self) -> Option<SnapId> {
        self.barriers.oldest_open().or_else(|| self.gated_snapshots().next().map(|(id, _)| id))
    }

    /// Applies the map's snapshots, which may hold writes back, or resume them after a completed snapshot.
    pub(super) fn follow_snapshots(&mut self, now: Duration) {
        let Some(map) = self.map.as_ref().filter(|_| self.config.view == SnapId::HEAD && self.fatal.is_none()) else {
            return;
        };
        let fence = map.volumes.get(&self.config.volume);
        let through = self.gate.as_mut().map_or(SnapId::HEAD, |gate| gate.follow(now, map, fence));
        self.barriers.follow(now, fence, through, self.context, &self.config.timing);
        // One of several writers learns here that all have quiesced. It has no write in flight itself.
        let complete = fence.map_or(SnapId(0), VolumeFence::oldest_context);
        self.context = self.context.max(complete);
        self.pass_barriers(now);
        self.issue(now);
    }

    /// Once no write is in flight, switches the context, so that later writes are not in the snapshots being taken.
    pub(super) fn pass_barriers(&mut self, now: Duration) {
        let passed = self.barriers.pass(now, self.requests.is_drained() || planted(Bug::NoDrain));
        self.context = passed.context.unwrap_or_default().max(self.context);
        self.outputs.extend(passed.drained.into_iter().map(|snapshot| Output::Drained { snapshot }));
    }
}
