//! Serializes operations per volume: a second call for the same volume waits for the first, and then usually finds its work
//! done. Only work that may take hours, and that no caller must wait for, is reported as already in progress.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Per-volume operation locks. A key without users is removed, so the size is bounded by the calls in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeLocks {
    keys: Arc<Mutex<HashMap<String, Arc<AsyncMutex<()>>>>>,
}

/// Holds the lock of one key until it is dropped.
pub(crate) struct VolumeGuard {
    keys: Arc<Mutex<HashMap<String, Arc<AsyncMutex<()>>>>>,
    key: String,
    guard: Option<OwnedMutexGuard<()>>,
}

impl VolumeLocks {
    /// Locks a volume. The key is its number, so both spellings of its handle share one lock.
    pub(crate) async fn volume(&self, number: u64) -> VolumeGuard {
        self.lock(&number.to_string()).await
    }

    /// Waits for the lock of this key.
    pub(crate) async fn lock(&self, key: &str) -> VolumeGuard {
        let mutex = {
            let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
            keys.entry(key.to_owned()).or_default().clone()
        };
        VolumeGuard { keys: self.keys.clone(), key: key.to_owned(), guard: Some(mutex.lock_owned().await) }
    }
}

impl Drop for VolumeGuard {
    fn drop(&mut self) {
        self.guard = None;
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        // Only the map's reference is left, so no call is waiting. New references are taken under the same mutex.
        if keys.get(&self.key).is_some_and(|mutex| Arc::strong_count(mutex) == 1) {
            keys.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn calls_about_one_volume_follow_each_other_and_leave_nothing() {
        let (locks, inside) = (VolumeLocks::default(), Arc::new(AtomicUsize::new(0)));
        let calls = (0..64).map(|_| {
            let (locks, inside) = (locks.clone(), inside.clone());
            tokio::spawn(async move {
                let _guard = locks.lock("7").await;
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
            })
        });
        for call in calls.collect::<Vec<_>>() {
            call.await.unwrap();
        }
        assert!(locks.keys.lock().unwrap().is_empty());
    }
}
