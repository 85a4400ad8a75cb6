//! Volumes that are to lie in another pool: whoever has one alone brings it there, beside what it serves. The map says which
//! they are, so that it goes on by itself after a restart, here or on the node that has the volume next.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_types::VolumeId;
use cairn_types::volume::AttachMode;
use futures::stream::{FuturesUnordered, StreamExt};

use crate::daemon::Daemon;
use crate::source::HeldDevice;

/// How often the map is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same after a volume could not be brought.
const AGAIN_AFTER: Duration = Duration::from_secs(15);

impl Daemon {
    /// Brings volumes for as long as the daemon runs, each by itself: one may wait for the room that another makes.
    pub(crate) async fn bring_volumes(self: Arc<Self>) {
        let (mut under_way, mut attempts) = (BTreeSet::new(), FuturesUnordered::new());
        let mut clock = tokio::time::interval(LOOK_EVERY);
        clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                Some(volume) = attempts.next() => {
                    under_way.remove(&volume);
                }
                _ = clock.tick() => {
                    let idle = self.held_alone().await.into_iter().filter(|(volume, _)| under_way.insert(*volume));
                    attempts.extend(idle.map(|(volume, device)| attempt(volume, device)));
                }
            }
        }
    }

    async fn held_alone(&self) -> Vec<(VolumeId, Arc<dyn HeldDevice>)> {
        let records = self.records().await;
        let alone = |volume: &VolumeId| records.get(volume).is_some_and(|record| record.mode == AttachMode::Exclusive);
        let active = self.active().into_iter().filter(|(volume, _)| alone(volume));
        active.map(|(volume, active)| (volume, active.device.clone())).collect()
    }
}

/// Returns the volume when it is to be looked at again.
async fn attempt(volume: VolumeId, device: Arc<dyn HeldDevice>) -> VolumeId {
    match device.bring(&format!("move-{volume}")).await {
        Ok(false) => {}
        Ok(true) => tracing::info!(%volume, "is in its new pool"),
        Err(error) => {
            tracing::warn!(%volume, %error, "is not in its new pool yet");
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }
    volume
}
