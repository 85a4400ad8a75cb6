//! Tracks the running space reclaim pass of each volume. A pass may outlast its caller's timeout, and continues anyway. A
//! retry is told that the pass is in progress, or gets its result if no caller has received that yet.
//!
//! Other calls wait for the volume's lock (`locks`). Here, callers that time out and retry would form an ever longer queue,
//! and each would scan the whole volume.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_proto::csi_addons::reclaimspace::ControllerReclaimSpaceResponse as Answer;
use cairn_types::VolumeId;
use tokio::time::Instant;

/// How long an uncollected result is kept: as long as CSI-Addons retries one job.
const RESULT_RETENTION: Duration = Duration::from_secs(600);

/// At most one pass per volume. The size is bounded by the running passes and the recent results.
#[derive(Clone, Debug, Default)]
pub(super) struct Passes(Arc<Mutex<HashMap<VolumeId, State>>>);

#[derive(Debug)]
enum State {
    InProgress,
    Done { answer: Answer, at: Instant },
}

/// The state of a volume's pass when a call arrives.
#[derive(Debug)]
pub(super) enum PassStatus {
    /// No pass exists, and the caller runs this new one.
    Free(Pass),
    InProgress,
    /// The result of a pass whose caller did not wait.
    Done(Answer),
}

/// The exclusive right to run a volume's pass. Dropping it before the end leaves no result.
#[derive(Debug)]
pub(super) struct Pass {
    passes: Passes,
    volume: VolumeId,
}

impl Passes {
    pub(super) fn begin(&self, volume: VolumeId) -> PassStatus {
        let mut states = self.states();
        states.retain(|_, state| !matches!(state, State::Done { at, .. } if at.elapsed() > RESULT_RETENTION));
        match states.insert(volume, State::InProgress) {
            None => PassStatus::Free(Pass { passes: self.clone(), volume }),
            Some(State::InProgress) => PassStatus::InProgress,
            Some(State::Done { answer, .. }) => {
                states.remove(&volume);
                PassStatus::Done(answer)
            }
        }
    }

    /// Discards a result that the caller has received, so that the next call starts a new pass.
    pub(super) fn mark_delivered(&self, volume: VolumeId) {
        let mut states = self.states();
        if matches!(states.get(&volume), Some(State::Done { .. })) {
            states.remove(&volume);
        }
    }

    fn states(&self) -> MutexGuard<'_, HashMap<VolumeId, State>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pass {
    pub(super) fn end(self, answer: Answer) {
        self.passes.states().insert(self.volume, State::Done { answer, at: Instant::now() });
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        let mut states = self.passes.states();
        if matches!(states.get(&self.volume), Some(State::InProgress)) {
            states.remove(&self.volume);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::csi_addons::reclaimspace::StorageConsumption;

    use super::*;

    const ONE: VolumeId = VolumeId(1);

    fn free(passes: &Passes) -> Pass {
        match passes.begin(ONE) {
            PassStatus::Free(pass) => pass,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_asks_again_hears_once_what_nobody_heard() {
        let passes = Passes::default();
        let answer = Answer { pre_usage: Some(StorageConsumption { usage_bytes: 7 }), post_usage: None };
        let pass = free(&passes);
        for _ in 0..2 {
            assert!(matches!(passes.begin(ONE), PassStatus::InProgress));
            passes.mark_delivered(ONE);
        }
        assert!(matches!(passes.begin(VolumeId(2)), PassStatus::Free(_)), "another volume is free");
        pass.end(answer);
        assert!(matches!(passes.begin(ONE), PassStatus::Done(found) if found == answer));
        free(&passes).end(answer);
        passes.mark_delivered(ONE);
        drop(free(&passes));
        free(&passes).end(answer);
        tokio::time::advance(RESULT_RETENTION + Duration::from_secs(1)).await;
        drop(free(&passes));
        assert!(passes.states().is_empty());
    }
}
