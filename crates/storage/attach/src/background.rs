//! The daemon's periodic work, on one timer: restores, pool moves, flattening of deep clones, and health conditions.
//!
//! The cluster's metadata says what is to be moved or flattened, so both go on by themselves after a restart, here or on
//! the node that attaches the volume next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::FLATTEN_DEPTH;
use cairn_types::VolumeId;
use cairn_types::volume::AttachMode;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use crate::daemon::Daemon;
use crate::exporter::ExportState;
use crate::health::Reporter;
use crate::source::{AttachedDevice, SourceError};

const TICK: Duration = Duration::from_secs(1);
/// The pause after a failed move or flatten.
const RETRY_DELAY: Duration = Duration::from_secs(15);
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Failures of one volume's flatten in a row that make a health condition.
const FLATTEN_FAILURES: u32 = 3;

type Devices = BTreeMap<VolumeId, Arc<dyn AttachedDevice>>;

impl Daemon {
    /// Runs until the daemon stops. Moves run concurrently, because one may wait for the space that another frees.
    pub(crate) async fn run_background(self: Arc<Self>) {
        let (mut moving, mut moves) = (BTreeSet::new(), FuturesUnordered::new());
        let (mut retries, mut flattens) = (Retries::default(), FuturesUnordered::new());
        let mut reporter = Reporter::default();
        let mut clock = tokio::time::interval(TICK);
        clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                Some(volume) = moves.next() => {
                    moving.remove(&volume);
                }
                Some((volume, result)) = flattens.next() => retries.record(Instant::now(), volume, result),
                _ = clock.tick() => {
                    let mut devices = self.exclusive_devices().await;
                    let idle = devices.iter().filter(|(volume, _)| moving.insert(**volume));
                    moves.extend(idle.map(|(volume, device)| copy_into(*volume, device.clone())));
                    devices.retain(|_, device| device.parents() >= FLATTEN_DEPTH);
                    let next = retries.next(Instant::now(), devices.keys().copied().collect());
                    if let Some(volume) = next.filter(|_| flattens.is_empty()) {
                        flattens.push(flatten(volume, devices[&volume].clone()));
                    }
                    reporter.update(&self, &retries.failing()).await;
                }
            }
        }
    }

    async fn exclusive_devices(&self) -> Devices {
        let records = self.records().await;
        let exclusive =
            |volume: &VolumeId| records.get(volume).is_some_and(|record| record.mode == AttachMode::Exclusive);
        let active = self.active().into_iter();
        let usable = active.filter(|(volume, active)| exclusive(volume) && active.state() != ExportState::Fenced);
        usable.map(|(volume, active)| (volume, active.device.clone())).collect()
    }
}

/// Finishes a restore or a pool move. Returns the volume when it is to be checked again.
async fn copy_into(volume: VolumeId, device: Arc<dyn AttachedDevice>) -> VolumeId {
    match device.restore(&format!("restore-{volume}")).await {
        Ok(false) => {}
        Ok(true) => tracing::info!(%volume, "volume restored; it no longer reads from its backup"),
        Err(error) => {
            tracing::warn!(%volume, %error, "restore from backup stopped; will retry");
            tokio::time::sleep(RESTORE_RETRY_DELAY).await;
            return volume;
        }
    }
    match device.move_to_pool(&format!("move-{volume}")).await {
        Ok(false) => {}
        Ok(true) => tracing::info!(%volume, "volume moved to its new pool"),
        Err(error) => {
            tracing::warn!(%volume, %error, "pool move failed; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    volume
}

/// It holds no lock of the daemon, so an unexport closes the session and ends it.
async fn flatten(volume: VolumeId, device: Arc<dyn AttachedDevice>) -> (VolumeId, Result<(), SourceError>) {
    tracing::info!(%volume, parents = device.parents(), "flattening a clone that has many parent snapshots");
    let result = device.flatten_slowly(&format!("flatten-{volume}")).await;
    match &result {
        Ok(()) => tracing::info!(%volume, "clone flattened"),
        Err(error) => tracing::warn!(%volume, %error, "flattening of a clone stopped"),
    }
    (volume, result)
}

/// The volumes whose last flatten failed.
#[derive(Default)]
struct Retries(BTreeMap<VolumeId, Retry>);

struct Retry {
    failures: u32,
    at: Instant,
    error: String,
}

impl Retries {
    fn record(&mut self, now: Instant, volume: VolumeId, result: Result<(), SourceError>) {
        let failures = self.0.remove(&volume).map_or(0, |retry| retry.failures).saturating_add(1);
        if let Err(error) = result {
            self.0.insert(volume, Retry { failures, at: now + RETRY_DELAY, error: error.to_string() });
        }
    }

    /// The one of the `deep` volumes to flatten next. Forgets all others.
    fn next(&mut self, now: Instant, deep: BTreeSet<VolumeId>) -> Option<VolumeId> {
        self.0.retain(|volume, _| deep.contains(volume));
        let due = deep.into_iter().map(|volume| (self.0.get(&volume).map(|retry| retry.at), volume));
        due.filter(|(at, _)| at.is_none_or(|at| at <= now)).min().map(|(_, volume)| volume)
    }

    fn failing(&self) -> BTreeMap<VolumeId, String> {
        let failing = self.0.iter().filter(|(_, retry)| retry.failures >= FLATTEN_FAILURES);
        failing.map(|(volume, retry)| (*volume, retry.error.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_flatten_lets_others_go_first_and_is_reported_until_its_volume_goes() {
        let (mut retries, now, [first, second]) = (Retries::default(), Instant::now(), [1, 2].map(VolumeId));
        for _ in 0..FLATTEN_FAILURES {
            assert!(retries.failing().is_empty());
            retries.record(now, first, Err(SourceError::Unreachable("no answer".into())));
        }
        assert_eq!(retries.failing(), BTreeMap::from([(first, "no answer".to_owned())]));
        assert_eq!(retries.next(now, [first].into()), None);
        assert_eq!(retries.next(now + RETRY_DELAY, [first, second].into()), Some(second));
        assert_eq!(retries.next(now + RETRY_DELAY, [first].into()), Some(first));
        assert_eq!((retries.next(now, BTreeSet::new()), retries.failing()), (None, BTreeMap::new()));
    }
}
