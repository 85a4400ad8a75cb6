//! Lets the user of a volume flush and freeze a filesystem before a snapshot is cut.
//!
//! [`SnapshotGate`] is the user's end, and [`GateDriver`] that of the volume's task. The core decides how long a
//! snapshot waits.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_client_core::Core;
use cairn_meta_client::{MapWatch, MetaClient, MetaError};
use cairn_proto::meta::{self, Freeze, FreezeOutcome};
use cairn_types::{Feature, SnapId};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::driver::Control;

/// The user's deadline is this much before the core's, so that the user's reason for a failure is the one reported.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// The snapshots that wait for a session's user; see [`crate::Volume::open_gated`]. Once it is dropped, none waits.
pub struct SnapshotGate {
    state: watch::Receiver<State>,
    control: mpsc::UnboundedSender<Control>,
    maps: MapWatch,
    meta: MetaClient,
    released: SnapId,
}

/// Snapshots that one freeze serves.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotBatch {
    /// Oldest first; at least one.
    pub snapshots: Vec<SnapId>,
    /// Shortly after this time they are cut even if they were not released.
    pub deadline: Instant,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    waiting: Vec<(SnapId, Instant)>,
    oldest_open: Option<SnapId>,
}

pub(crate) fn pair(
    control: mpsc::UnboundedSender<Control>,
    maps: MapWatch,
    meta: MetaClient,
) -> (SnapshotGate, GateDriver) {
    let (sender, state) = watch::channel(State::default());
    let driver = GateDriver { sender, state: State::default(), outcomes: BTreeMap::new() };
    (SnapshotGate { state, control, maps, meta, released: SnapId(0) }, driver)
}

impl SnapshotGate {
    /// Waits for new snapshots. `None` when the session has ended. Cancel-safe.
    pub async fn next_batch(&mut self) -> Option<SnapshotBatch> {
        let is_new = |(id, _): &&(SnapId, Instant)| *id > self.released;
        let state = self.state.wait_for(|state| state.waiting.iter().any(|entry| is_new(&entry))).await.ok()?;
        let (snapshots, deadlines): (Vec<_>, Vec<_>) = state.waiting.iter().filter(is_new).copied().unzip();
        Some(SnapshotBatch { snapshots, deadline: deadlines.into_iter().min()? - DEADLINE_MARGIN })
    }

    /// Whether any of the snapshots was requested without `skip_freeze`.
    ///
    /// # Errors
    /// When the metadata service does not answer.
    pub async fn wants_freeze(&self, batch: &SnapshotBatch) -> Result<bool, MetaError> {
        if !self.maps.borrow().allows(Feature::FreezeOptions) {
            return Ok(true);
        }
        for id in &batch.snapshots {
            let snapshot = Some(meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(id.0)) });
            match self.meta.get_snapshot(meta::GetSnapshotRequest { snapshot }).await {
                Ok(reply) if reply.snapshot.as_ref().is_some_and(|snapshot| !snapshot.skip_freeze) => return Ok(true),
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        Ok(false)
    }

    /// Lets the snapshots be cut, and records `freeze` with each.
    pub fn release(&mut self, batch: &SnapshotBatch, freeze: Option<Freeze>) {
        self.released = batch.snapshots.iter().copied().fold(self.released, SnapId::max);
        // An error means that the session has ended, and then nothing waits.
        let _ = self.control.send(Control::Prepared { through: self.released, freeze });
    }

    /// Returns when the released snapshots are cut or abandoned, or the session has ended. For a group, that is when all
    /// of its volumes have stopped.
    pub async fn wait_for_cut(&mut self) {
        let _ = self.state.wait_for(|state| state.oldest_open.is_none_or(|open| open > self.released)).await;
    }
}

impl Drop for SnapshotGate {
    fn drop(&mut self) {
        let _ = self.control.send(Control::Ungate);
    }
}

pub(crate) struct GateDriver {
    sender: watch::Sender<State>,
    /// A copy of what was sent last, so that a loop iteration without snapshots takes no lock.
    state: State,
    /// What to report of each open snapshot. It is a failure until the user says otherwise.
    outcomes: BTreeMap<SnapId, Option<Freeze>>,
}

impl GateDriver {
    /// Tells the user what has changed. `start` is time zero of the core.
    pub(crate) fn publish(&mut self, core: &Core, start: Instant) {
        let waiting = core.gated_snapshots().map(|(id, until)| (id, start + until)).collect();
        let state = State { waiting, oldest_open: core.oldest_open_snapshot() };
        if state == self.state {
            return;
        }
        if state.oldest_open.is_none() {
            self.outcomes.clear();
        }
        for (id, _) in &state.waiting {
            self.outcomes.entry(*id).or_insert_with(|| {
                let error = "the attach daemon did not get to flush the filesystem in time".to_owned();
                Some(Freeze { outcome: FreezeOutcome::Failed.into(), error })
            });
        }
        self.sender.send_replace(state.clone());
        self.state = state;
    }

    /// Only snapshots that still wait get the outcome: the others were cut before the freeze.
    pub(crate) fn record(&mut self, core: &Core, through: SnapId, freeze: Option<&Freeze>) {
        let waiting = core.gated_snapshots().filter(|(id, _)| *id <= through);
        self.outcomes.extend(waiting.map(|(id, _)| (id, freeze.cloned())));
    }

    /// Removes and returns the outcomes of this snapshot and the earlier ones.
    pub(crate) fn take_outcomes(&mut self, through: SnapId) -> Vec<(SnapId, Freeze)> {
        let later = self.outcomes.split_off(&SnapId(through.0 + 1));
        let taken = std::mem::replace(&mut self.outcomes, later);
        taken.into_iter().filter_map(|(id, freeze)| Some((id, freeze?))).collect()
    }
}
