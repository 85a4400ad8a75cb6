//! Trims mounted filesystems on a schedule, so that the space of deleted files returns to the cluster.
//!
//! One volume is trimmed at a time, with a pause before the next. When each is due is kept in a file beside the `attach`
//! socket, so a restart of the plugin neither repeats nor postpones a trim. Losing that file costs one early round.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cairn_types::VolumeId;
use tokio_util::sync::CancellationToken;

use super::calls::blocking;
use super::{NodeError, NodeService, reclaim};

/// A new volume is first trimmed within this time, and a failed trim is repeated after it, unless the interval is shorter.
const SOON: Duration = Duration::from_secs(3600);
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Volumes in the schedule. Unmounted ones stay in it, so that a volume that is mounted only briefly is trimmed too.
const MAX_ENTRIES: usize = 4096;

impl NodeService {
    /// Trims every writable filesystem of this node once per `interval`, until `shutdown`. Zero turns it off.
    pub(crate) async fn trim_in_background(self, interval: Duration, shutdown: CancellationToken) {
        if interval.is_zero() {
            return;
        }
        let rounds = async {
            let path = self.attach.beside_socket("csi-trim-schedule");
            let mut schedule = Schedule::parse(&tokio::fs::read_to_string(&path).await.unwrap_or_default(), interval);
            let mut count = 0;
            loop {
                // Short enough that all volumes fit into half the interval.
                tokio::time::sleep((interval / (2 * count).max(10)).clamp(MIN_PAUSE, MAX_PAUSE)).await;
                match self.trimmable().await {
                    Ok(volumes) => {
                        count = volumes.len() as u32;
                        self.trim_next(&mut schedule, &volumes, &path).await;
                    }
                    Err(error) => tracing::debug!(%error, "cannot list the volumes to trim"),
                }
            }
        };
        shutdown.run_until_cancelled(rounds).await;
    }

    async fn trimmable(&self) -> Result<Vec<u64>, NodeError> {
        let mut exports = self.attach.exports().await?;
        exports.retain(|export| export.state == "serving" && !export.read_only);
        blocking(move || {
            let table =
                super::mounts::table().map_err(NodeError::system("reading the mount table", Path::new("/proc")))?;
            exports.retain(|export| reclaim::writable_point(&table, Path::new(&export.device)).is_some());
            Ok(exports.into_iter().map(|export| export.volume).collect())
        })
        .await
    }

    async fn trim_next(&self, schedule: &mut Schedule, volumes: &[u64], path: &Path) {
        let before = schedule.due.clone();
        let next = schedule.start_next(volumes, now());
        if schedule.due != before {
            save(schedule, path).await;
        }
        let Some(volume) = next else { return };
        let _lock = self.locks.lock(&reclaim::lock_key(volume)).await;
        match self.calls(&format!("trim-{volume}")).trim_volume(VolumeId(volume), &PathBuf::new()).await {
            Ok(()) => {
                tracing::info!(volume, "filesystem trimmed");
                schedule.finish(volume, now());
                save(schedule, path).await;
            }
            Err(NodeError::NotStaged(_)) => tracing::debug!(volume, "unstaged during its trim"),
            Err(error) => {
                tracing::warn!(volume, %error, "scheduled trim failed; the filesystem's unused blocks stay allocated")
            }
        }
    }
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

async fn save(schedule: &Schedule, path: &Path) {
    let temporary = path.with_extension("new");
    let saved = async {
        tokio::fs::write(&temporary, schedule.to_text()).await?;
        tokio::fs::rename(&temporary, path).await
    };
    if let Err(error) = saved.await {
        tracing::warn!(%error, path = %path.display(), "cannot save the trim schedule");
    }
}

/// When each volume is next due, as time since the Unix epoch.
struct Schedule {
    interval: Duration,
    due: BTreeMap<u64, Duration>,
}

impl Schedule {
    /// One line per volume: its number, and when it is due in seconds. Other lines are skipped.
    fn parse(text: &str, interval: Duration) -> Self {
        let entry = |line: &str| {
            let (volume, seconds) = line.split_once(' ')?;
            Some((volume.parse().ok()?, Duration::from_secs(seconds.parse().ok()?)))
        };
        Self { interval, due: text.lines().filter_map(entry).take(MAX_ENTRIES).collect() }
    }

    fn to_text(&self) -> String {
        self.due.iter().map(|(volume, due)| format!("{volume} {}\n", due.as_secs())).collect()
    }

    /// The most overdue of the mounted `volumes`. It is due again soon unless [`Self::finish`] follows.
    fn start_next(&mut self, volumes: &[u64], now: Duration) -> Option<u64> {
        let (soon, latest) = (self.interval.min(SOON), now.saturating_add(self.interval));
        for volume in volumes {
            // Multiples of the golden ratio spread consecutive numbers evenly.
            let share = (volume.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 54) as u32;
            let due = self.due.entry(*volume).or_insert(now + soon / 1024 * (share + 1));
            // The clock was set back, or the interval shortened.
            *due = latest.min(*due);
        }
        while self.due.len() > MAX_ENTRIES {
            let unmounted = self.due.iter().filter(|(volume, _)| !volumes.contains(volume));
            let Some((&oldest, _)) = unmounted.min_by_key(|(_, due)| **due) else { break };
            self.due.remove(&oldest);
        }
        let (due, volume) = volumes.iter().map(|volume| (self.due[volume], *volume)).min()?;
        (due <= now).then(|| {
            self.due.insert(volume, now + soon);
            volume
        })
    }

    fn finish(&mut self, volume: u64, now: Duration) {
        self.due.insert(volume, now.saturating_add(self.interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86400);

    fn minute(count: u64) -> Duration {
        Duration::from_secs(1_000_000 + 60 * count)
    }

    #[test]
    fn each_volume_is_trimmed_once_per_interval_though_the_plugin_restarts_every_minute() {
        let (mut text, mut trims) = (String::new(), Vec::new());
        for at in 0..2 * 1440 {
            let mut schedule = Schedule::parse(&text, DAY);
            if let Some(volume) = schedule.start_next(&[1, 2, 3], minute(at)) {
                schedule.finish(volume, minute(at));
                trims.push((volume, at));
            }
            text = schedule.to_text();
        }
        assert_eq!(trims, [(2, 15), (1, 38), (3, 52), (2, 1455), (1, 1478), (3, 1492)]);
    }

    #[test]
    fn a_failed_trim_is_repeated_and_a_changed_clock_delays_none_for_long() {
        let mut schedule = Schedule::parse("7 0\nnonsense\n8 18446744073709551615\n", DAY);
        assert_eq!(schedule.start_next(&[7, 8], minute(0)), Some(7));
        assert_eq!(schedule.start_next(&[7, 8], minute(59)), None);
        assert_eq!(schedule.start_next(&[7, 8], minute(60)), Some(7));
        assert_eq!(schedule.start_next(&[8], minute(1440)), Some(8));
    }

    #[test]
    fn unmounted_volumes_are_remembered_up_to_a_limit() {
        let mut schedule = Schedule::parse("", DAY);
        for volume in 0..MAX_ENTRIES as u64 + 10 {
            assert_eq!(schedule.start_next(&[volume], minute(volume)), None);
        }
        assert_eq!(schedule.due.len(), MAX_ENTRIES);
        assert_eq!(schedule.start_next(&[1000], minute(5000)), Some(1000));
    }
}
