//! The lease of one target, and what runs under it. All of that is dropped when the lease is lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use cairn_backup_core::Generation;
use cairn_backup_core::environment::Lease;
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::backups::LEASE_TTL_S;
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{AcquireBackupLease, BackupLease};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::worker::Worker;
use crate::{Bucket, Error, jobs, maintenance, restores, schedule};

const RENEW_INTERVAL: Duration = Duration::from_secs(LEASE_TTL_S / 3);

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One term of a lease.
pub(crate) struct Session {
    pub(crate) worker: Arc<Worker>,
    pub(crate) lease: BackupLease,
    counter: AtomicU64,
    families: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// The generation of each family that the catalog has.
    pub(crate) recorded: Mutex<BTreeMap<String, Generation>>,
    /// When the target's bandwidth allows the next read.
    next_read: Mutex<Instant>,
}

async fn ask(meta: &MetaClient, lease: BackupLease, take_over: bool) -> Result<Option<BackupLease>, MetaError> {
    Ok(meta.change_backups(Change::AcquireLease(AcquireBackupLease { lease: Some(lease), take_over })).await?.lease)
}

/// Takes the lease whenever it is free, and works under it, until `stop`.
pub(crate) async fn compete(worker: Arc<Worker>, target: String, stop: CancellationToken) {
    let (name, address) = (worker.config.name.clone(), worker.address.to_string());
    let wanted = BackupLease { target: target.clone(), worker: name, address, ..BackupLease::default() };
    let (mut take_over, mut changes) = (true, worker.state.subscribe());
    while let Some(answer) = stop.run_until_cancelled(ask(&worker.meta, wanted.clone(), take_over)).await {
        take_over &= answer.is_err();
        let Ok(Some(lease)) = answer else {
            stop.run_until_cancelled(timeout(RENEW_INTERVAL, changes.changed())).await;
            continue;
        };
        tracing::info!(target, term = lease.term, "acquired the lease of a backup target");
        let session = Arc::new(Session {
            worker: Arc::clone(&worker),
            lease: lease.clone(),
            counter: AtomicU64::default(),
            families: Mutex::default(),
            recorded: Mutex::default(),
            next_read: Mutex::new(Instant::now()),
        });
        let work = async {
            tokio::join!(
                jobs::run_all(&session),
                schedule::run(&session),
                restores::run_all(&session),
                maintenance::run(&session)
            )
        };
        tokio::select! {
            () = session.renew() => tracing::warn!(target, "lost the lease of a backup target"),
            () = stop.cancelled() => drop(ask(&worker.meta, BackupLease { released: true, ..lease }, false).await),
            _ = work => {}
        }
    }
}

impl Session {
    /// Returns when another worker has the lease.
    async fn renew(&self) {
        while !matches!(ask(self.meta(), self.lease.clone(), false).await, Ok(None)) {
            sleep(RENEW_INTERVAL).await;
        }
    }

    pub(crate) fn meta(&self) -> &MetaClient {
        &self.worker.meta
    }

    /// Empty for the policies without a target.
    pub(crate) fn target(&self) -> &str {
        &self.lease.target
    }

    pub(crate) fn cluster(&self) -> String {
        self.worker.state().cluster.clone()
    }

    /// Whether this cluster may change a family.
    pub(crate) fn may_write(&self, family: &str) -> bool {
        let (state, owner) = (self.worker.state(), family.split('/').next().unwrap_or_default());
        state.target(self.target()).is_some_and(|target| target.is_writable(&state.cluster, owner))
    }

    /// Opens the target. Only one that has never been opened may be empty.
    pub(crate) async fn open(&self, retries: usize) -> Result<Bucket, Error> {
        let target = self.worker.target(self.target())?;
        let bucket = self.worker.bucket(&target, retries)?;
        bucket.check(!target.read_only && target.status.is_none_or(|status| status.synced_at_s == 0)).await?;
        Ok(bucket)
    }

    fn mutex_of(&self, family: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut families = lock(&self.families);
        families.retain(|_, mutex| mutex.strong_count() > 0);
        families.get(family).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mutex = Arc::default();
            families.insert(family.to_owned(), Arc::downgrade(&mutex));
            mutex
        })
    }

    /// Held from before a family's state is read until its change is in the catalog.
    pub(crate) async fn lock_family(&self, family: &str) -> OwnedMutexGuard<()> {
        self.mutex_of(family).lock_owned().await
    }

    pub(crate) fn try_lock_family(&self, family: &str) -> Option<OwnedMutexGuard<()>> {
        self.mutex_of(family).try_lock_owned().ok()
    }

    /// Waits until the target's bandwidth allows a read of this length.
    pub(crate) async fn pace(&self, bytes: u64) {
        let Some(rate @ 1..) = self.worker.state().target(self.target()).map(|target| target.bandwidth) else { return };
        let at = {
            let mut next = lock(&self.next_read);
            let at = Instant::now().max(*next);
            *next = at + Duration::from_secs_f64(bytes as f64 / rate as f64);
            at
        };
        sleep_until(at).await;
    }
}

impl Lease for Session {
    fn next_generation(&self) -> Generation {
        Generation { term: self.lease.term, counter: self.counter.fetch_add(1, Ordering::Relaxed) }
    }

    fn confirm(&self) -> BoxFuture<'_, Result<(), cairn_backup_core::Error>> {
        let confirmed = async {
            let renewed = ask(self.meta(), self.lease.clone(), false).await.map_err(|error| error.to_string())?;
            renewed.map(drop).ok_or_else(|| "this backup worker has lost its lease".to_owned())
        };
        confirmed.map(|confirmed| confirmed.map_err(cairn_backup_core::Error::Unavailable)).boxed()
    }
}
