//! Flattens deep clones that no node uses, one at a time, so that chains of restores never reach the limit of parents.
//! The attach daemon flattens the attached ones. It also gets those whose layers have different data keys, at their next use.
//!
//! The driver attaches the volume for the copy. A publish, attach or delete takes the volume away at once, and the copy
//! continues later; what was copied stays. Snapshots are taken while the copy runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::{AttachError, Claim, Holding, IoError, Keys, Options, Volume, VolumeError};
use cairn_meta_client::{MetaError, conditions};
use cairn_proto::FLATTEN_DEPTH;
use cairn_proto::meta::{self, ConditionKind};
use cairn_transfer::TransferError;
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::volume::AttachMode;
use cairn_types::{PoolId, VolumeId};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ControllerService;
use super::calls::Calls;
use super::passes::PassStatus;
use super::reclaim::DRIVER_NODE;
use super::snapshots::of_volume;

/// Between listings of all volumes. Also the first delay after an attempt that did not finish.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The delay doubles up to this. Two controllers that take a volume from each other thus get time to finish.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(16 * 60);
/// Failures in a row after which `cairn health` shows the volume.
const FAILURES_TO_REPORT: u32 = 3;
/// The most volumes that wait outside the scan. The scan finds any others.
const MAX_REQUESTS: usize = 1024;
/// How long the OSDs may take for one answer.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a shutdown waits to release the volume.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for a snapshot in progress. The metadata service abandons one by then.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Copying stops when an OSD of the pool is this full: the rest is for the writes of applications.
const MAX_USED_PERCENT: u64 = 85;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Volumes to flatten before those that the scan found, and without their retry delay.
#[derive(Clone, Debug, Default)]
pub(super) struct FlattenQueue {
    requested: Arc<Mutex<BTreeSet<VolumeId>>>,
    wake: Arc<Notify>,
}

impl FlattenQueue {
    pub(super) fn request(&self, id: VolumeId) {
        let mut requested = self.requested();
        if requested.len() < MAX_REQUESTS {
            requested.insert(id);
        }
        self.wake.notify_one();
    }

    fn pop(&self) -> Option<VolumeId> {
        self.requested().pop_first()
    }

    fn requested(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        self.requested.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why an attempt did not finish.
#[derive(Debug, thiserror::Error)]
enum FlattenError {
    #[error("another operation needed the volume")]
    Preempted,
    #[error("an OSD of its pool is {MAX_USED_PERCENT}% full; add OSDs or delete data")]
    NearlyFull,
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Copy(TransferError),
}

/// A volume with unfinished attempts.
struct Retry {
    /// The subject of its health condition.
    subject: String,
    attempts: u32,
    failures: u32,
    not_before: Instant,
}

impl Drop for Retry {
    fn drop(&mut self) {
        if self.failures >= FAILURES_TO_REPORT {
            conditions::clear(ConditionKind::VolumeFlattenFailed, &self.subject);
        }
    }
}

/// Retry delays and health conditions, by volume. Each scan removes the volumes that need no more work.
#[derive(Default)]
struct Retries(BTreeMap<VolumeId, Retry>);

impl Retries {
    fn is_due(&self, id: VolumeId, now: Instant) -> bool {
        self.0.get(&id).is_none_or(|retry| retry.not_before <= now)
    }

    fn record(&mut self, volume: &meta::Volume, error: &FlattenError, now: Instant) {
        let first =
            || Retry { subject: format!("volume `{}`", volume.name), attempts: 0, failures: 0, not_before: now };
        let retry = self.0.entry(VolumeId(volume.id)).or_insert_with(first);
        retry.not_before = now + SCAN_INTERVAL.saturating_mul(2u32.saturating_pow(retry.attempts)).min(MAX_RETRY_DELAY);
        retry.attempts = retry.attempts.saturating_add(1);
        if matches!(error, FlattenError::Preempted) {
            tracing::info!(
                volume = volume.id,
                "background flatten preempted: another operation needs the clone; it is retried later"
            );
            return;
        }
        tracing::warn!(
            volume = volume.id, %error,
            "background flatten failed: the clone still depends on its parent snapshots; it is retried later"
        );
        retry.failures = retry.failures.saturating_add(1);
        if retry.failures >= FAILURES_TO_REPORT {
            let detail = format!("it has {} parents: {error}", volume.parents.len());
            conditions::raise(ConditionKind::VolumeFlattenFailed, &retry.subject, &detail);
        }
    }
}

impl ControllerService {
    /// Runs until `shutdown`, and then releases the volume that it was copying.
    pub(crate) async fn flatten_in_background(self, shutdown: CancellationToken) {
        let mut flattener = Flattener { calls: self.calls("csi-flatten"), retries: Retries::default(), current: None };
        shutdown.run_until_cancelled(flattener.run()).await;
        if let Some(id) = flattener.current {
            drop(tokio::time::timeout(RELEASE_TIMEOUT, flattener.calls.end_reclaim(id)).await);
        }
    }
}

struct Flattener {
    calls: Calls,
    retries: Retries,
    /// The volume that may be attached now.
    current: Option<VolumeId>,
}

impl Flattener {
    async fn run(&mut self) {
        let queue = self.calls.flatten_queue.clone();
        let mut scans = tokio::time::interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let mut due = tokio::select! {
                _ = scans.tick() => self.scan().await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot list volumes to flatten");
                    Vec::new()
                }),
                () = queue.wake.notified() => Vec::new(),
            };
            while let Some(id) = queue.pop().or_else(|| due.pop()) {
                self.attempt(id).await;
            }
        }
    }

    /// The volumes that are due, the deepest last.
    async fn scan(&mut self) -> Result<Vec<VolumeId>, MetaError> {
        let mut depths = BTreeMap::new();
        let mut page_token = String::new();
        loop {
            let page =
                self.calls.meta.list_volumes(meta::ListVolumesRequest { page_token, ..Default::default() }).await?;
            let deep = page.volumes.iter().filter(|volume| is_candidate(volume));
            depths.extend(deep.map(|volume| (VolumeId(volume.id), volume.parents.len())));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        self.retries.0.retain(|id, _| depths.contains_key(id));
        let now = Instant::now();
        let mut due: Vec<_> = depths.keys().copied().filter(|id| self.retries.is_due(*id, now)).collect();
        due.sort_by_key(|id| depths[id]);
        Ok(due)
    }

    async fn attempt(&mut self, id: VolumeId) {
        // The next scan finds a volume again that cannot be read now, or that a move or a reclaim is working on.
        let Some(volume) = self.calls.meta.volume(id).await.ok().filter(is_candidate) else { return };
        let PassStatus::Free(_pass) = self.calls.passes.begin(id) else { return };
        self.current = Some(id);
        match self.flatten(&volume).await {
            Ok(()) => {
                tracing::info!(
                    volume = id.0,
                    parents = volume.parents.len(),
                    "clone flattened in the background; it no longer depends on its parent snapshots"
                );
                self.retries.0.remove(&id);
            }
            Err(error) => {
                let is_wanted = match self.calls.meta.volume(id).await {
                    Ok(now) => !is_candidate(&now),
                    Err(error) => error.is_not_found(),
                };
                let error = if is_wanted { FlattenError::Preempted } else { error };
                self.retries.record(&volume, &error, Instant::now());
            }
        }
        self.current = None;
    }

    async fn flatten(&self, volume: &meta::Volume) -> Result<(), FlattenError> {
        let (meta, id) = (&self.calls.meta, VolumeId(volume.id));
        let (holding, keys) = match self.attach(volume).await {
            Ok(attached) => attached,
            Err(error) => {
                // The driver may have the volume attached despite the error: fencing timed out, or its last process was killed.
                drop(self.calls.end_reclaim(id).await);
                return Err(error);
            }
        };
        // After an error the volume is only dropped: closing it would wait for requests that may never be answered.
        let opened = Volume::open_with_keys(&holding, &keys, meta.watch_map(), Some(meta.clone()), Options::default());
        let copied = tokio::select! {
            copied = copy(&opened) => copied,
            error = self.until_nearly_full(holding.pool) => Err(error),
        };
        if copied.is_ok() {
            self.wait_for_snapshots(holding.volume).await;
            opened.close().await;
        }
        let completed = if copied.is_ok() { meta::Completed::Flatten } else { meta::Completed::Nothing };
        let (volume, generation) = (Some(of_volume(id)), holding.generation.0);
        let detached =
            meta.detach(meta::DetachRequest { mutation: None, volume, generation, completed: completed.into() });
        let detached = detached.await;
        copied?;
        detached?;
        Ok(())
    }

    async fn attach(&self, volume: &meta::Volume) -> Result<(Holding, Keys), FlattenError> {
        if is_nearly_full(&self.calls.meta.map_once().await?, PoolId(volume.pool)) {
            return Err(FlattenError::NearlyFull);
        }
        self.wait_for_snapshots(volume.data_id()).await;
        let (volume, node) = (VolumeId(volume.id), DRIVER_NODE.to_owned());
        let claim = Claim { volume, node, mode: AttachMode::Exclusive, steal: false, replaces: None, restores: None };
        let (holding, attached) = Holding::attach_volume(&self.calls.meta, &claim).await?;
        // A rekey may have begun since the volume was read.
        Ok((holding, Keys::for_copy_up(&attached).ok_or(FlattenError::Preempted)?))
    }

    async fn until_nearly_full(&self, pool: PoolId) -> FlattenError {
        loop {
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
            if self.calls.meta.map_once().await.is_ok_and(|map| is_nearly_full(&map, pool)) {
                return FlattenError::NearlyFull;
            }
        }
    }

    /// An attach or detach aborts a snapshot that is in progress.
    async fn wait_for_snapshots(&self, data: VolumeId) {
        let in_progress = |map: ClusterMap| {
            let mut phases = map.volumes.get(&data).into_iter().flat_map(|fence| fence.snapshots.values());
            phases.any(|phase| matches!(phase, SnapPhase::Taking | SnapPhase::Halting))
        };
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        while Instant::now() < deadline && self.calls.meta.map_once().await.is_ok_and(in_progress) {
            tokio::time::sleep(SNAPSHOT_POLL_INTERVAL).await;
        }
    }
}

async fn copy(volume: &Volume) -> Result<(), FlattenError> {
    cairn_transfer::flatten(&volume.with_deadline(IO_TIMEOUT), &mut |_| {}).await.map_err(|error| match error {
        TransferError::Volume { error: VolumeError::Io(IoError::Fenced), .. } => FlattenError::Preempted,
        error => FlattenError::Copy(error),
    })
}

/// Deep, and unused. An attachment of the driver's own is left from a process that was killed, and is replaced.
fn is_candidate(volume: &meta::Volume) -> bool {
    volume.parents.len() >= FLATTEN_DEPTH
        && volume.restoring == 0
        && Keys::for_copy_up(volume).is_some()
        && volume.published_nodes.is_empty()
        && volume.attachments.iter().all(|attachment| attachment.node == DRIVER_NODE)
}

fn is_nearly_full(map: &ClusterMap, pool: PoolId) -> bool {
    let class = map.pools.get(&pool).and_then(|pool| pool.device_class.as_ref());
    let mut osds = map.osds.values().filter(|osd| osd.placed && class.is_none_or(|class| *class == osd.device_class));
    osds.any(|osd| osd.used > osd.capacity / 100 * MAX_USED_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_slow_down_and_only_repeated_failures_reach_health() {
        let volume =
            meta::Volume { id: 7, name: "deep".into(), parents: vec![Default::default(); 9], ..Default::default() };
        let reported = || conditions::current().into_iter().find(|condition| condition.subject == "volume `deep`");
        let (mut retries, now) = (Retries::default(), Instant::now());
        retries.record(&volume, &FlattenError::Preempted, now);
        assert!(!retries.is_due(VolumeId(7), now) && retries.is_due(VolumeId(7), now + SCAN_INTERVAL));
        for _ in 0..40 {
            retries.record(&volume, &FlattenError::Preempted, now);
        }
        assert!(
            !retries.is_due(VolumeId(7), now + SCAN_INTERVAL) && retries.is_due(VolumeId(7), now + MAX_RETRY_DELAY)
        );
        for _ in 0..FAILURES_TO_REPORT {
            assert_eq!(reported(), None);
            retries.record(&volume, &FlattenError::NearlyFull, now);
        }
        let condition = reported().unwrap();
        assert_eq!(condition.kind(), ConditionKind::VolumeFlattenFailed);
        assert!(condition.detail.starts_with("it has 9 parents: an OSD of its pool is 85% full"), "{condition:?}");
        retries.0.remove(&VolumeId(7));
        assert_eq!(reported(), None);
    }
}
