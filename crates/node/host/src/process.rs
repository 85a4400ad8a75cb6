//! Identifies a process by pid and start time, because a pid alone may have been reused.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

/// The identity of one process within one boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    /// The kernel's process id.
    pub pid: u32,
    /// When it started, in clock ticks since boot (proc(5), field 22 of stat).
    pub start_ticks: u64,
}

/// A file by device and inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId(u64, u64);

impl FileId {
    pub(crate) fn of(path: &Path) -> std::io::Result<Self> {
        std::fs::metadata(path).map(|metadata| Self(metadata.dev(), metadata.ino()))
    }
}

impl ProcessId {
    /// The process with this pid now, if there is one and it is not a zombie.
    #[must_use]
    pub fn of(pid: u32) -> Option<Self> {
        let (state, start_ticks) = stat(pid)?;
        (state != 'Z').then_some(Self { pid, start_ticks })
    }

    /// This process.
    #[must_use]
    pub fn own() -> Self {
        Self::of(std::process::id()).expect("a running process has its entry in /proc")
    }

    /// Whether it still runs.
    #[must_use]
    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }

    /// The file that it runs, even if that has been deleted or replaced since.
    pub(crate) fn executable(self) -> Option<FileId> {
        FileId::of(Path::new(&format!("/proc/{}/exe", self.pid))).ok().filter(|_| self.is_alive())
    }

    /// Whether it runs the same executable file as this process.
    #[must_use]
    pub fn runs_this_binary(self) -> bool {
        self.executable() == Self::own().executable()
    }

    /// Sends a signal, unless the process has exited. Returns whether it was sent.
    pub fn signal(self, signal: Signal) -> bool {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else { return false };
        self.is_alive() && rustix::process::kill_process(pid, signal).is_ok()
    }

    /// Sends SIGTERM, then SIGKILL if the process has not exited in time.
    pub async fn stop(self, grace_period: Duration) {
        self.signal(Signal::TERM);
        if !self.gone_within(grace_period).await {
            tracing::warn!(pid = self.pid, "process did not stop in time after SIGTERM; killing it");
            self.signal(Signal::KILL);
            self.gone_within(Duration::from_secs(5)).await;
        }
    }

    /// Waits for the process to exit. Returns false if it still runs after `limit`.
    pub async fn gone_within(self, limit: Duration) -> bool {
        let deadline = tokio::time::Instant::now() + limit;
        while self.is_alive() {
            if tokio::time::Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        true
    }
}

/// The kernel's boot id. A [`ProcessId`] is valid only within one boot.
#[must_use]
pub fn boot() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// State letter and start time from /proc/PID/stat; the name in parentheses may hold anything.
fn stat(pid: u32) -> Option<(char, u64)> {
    let text = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")).ok()?;
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    Some((fields.first()?.chars().next()?, fields.get(19)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_until_it_is_gone() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let id = ProcessId::of(child.id()).unwrap();
        assert!(id.is_alive());
        assert!(!ProcessId { start_ticks: id.start_ticks + 1, ..id }.is_alive(), "another process with the same pid");
        assert!(id.signal(Signal::KILL));
        child.wait().unwrap();
        assert!(!id.is_alive());
        assert!(!id.signal(Signal::KILL));
    }
}
