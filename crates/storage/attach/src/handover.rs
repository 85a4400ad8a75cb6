//! Two attach daemons on one node, as in a rolling update with `maxSurge`: I/O then does not wait for a pod to start.
//!
//! The lock of the directory decides which one serves. The new daemon checks that it could serve, and then connects to
//! `SOCKET.handover`. The old one stops as it does at SIGTERM and executes itself again as a standby, which serves again if the
//! lock becomes free. It does not exit, because Kubernetes holds back the next node only while the old pod is ready.

use std::convert::Infallible;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::choice::Exporters;
use crate::exporter::blocking;
use crate::keeper::KeeperClient;
use crate::readiness::{Phase, Readiness};
use crate::source::VolumeSource;
use crate::{Config, record, socket};

/// Set for a process that has handed its devices over.
const STANDBY_VARIABLE: &str = "CAIRN_ATTACH_STANDBY";
const SUFFIX: &str = "handover";
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// How long a standby leaves the lock to the daemon that asked for it.
const STANDBY_DELAY: Duration = Duration::from_secs(2);
/// How long a running daemon may be without a handover socket before it is taken for release 0.1.0.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a running daemon may take to hand over before it is taken for hung.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// A daemon that waits for the directory.
pub(crate) struct Successor<'a> {
    pub(crate) config: &'a Config,
    pub(crate) source: &'a dyn VolumeSource,
    pub(crate) exporters: &'a Exporters,
    pub(crate) readiness: &'a Readiness,
}

impl Successor<'_> {
    /// Waits without limit until it has the lock.
    pub(crate) async fn acquire(&self, lock: &File) -> io::Result<()> {
        if std::env::var_os(STANDBY_VARIABLE).is_some() {
            self.readiness.set(Phase::Standby);
            sleep(STANDBY_DELAY).await;
            return wait_for(lock).await;
        }
        tokio::select! {
            biased;
            locked = wait_for(lock) => locked,
            never = self.request() => match never {},
        }
    }

    async fn request(&self) -> Infallible {
        let mut first_request = None;
        loop {
            match self.check().await {
                Ok(()) => {
                    let heard = UnixStream::connect(socket::with_suffix(&self.config.socket, SUFFIX)).await.is_ok();
                    if must_be_stopped(heard, first_request.get_or_insert_with(Instant::now).elapsed()) {
                        break;
                    }
                    self.readiness.set(Phase::Waiting("waiting for the running attach daemon to hand over".into()));
                }
                Err(reason) => {
                    tracing::warn!(reason, "cannot take over from the running attach daemon yet");
                    self.readiness.set(Phase::Waiting(reason));
                    first_request = None;
                }
            }
            sleep(REQUEST_INTERVAL).await;
        }
        tracing::info!("the running attach daemon does not hand over; reporting ready so that it is stopped");
        self.readiness.set(Phase::Standby);
        std::future::pending().await
    }

    /// What can be known to fail while the running daemon still serves.
    async fn check(&self) -> Result<(), String> {
        let (dir, keeper) = (self.config.dir.clone(), KeeperClient::new(&self.config.keeper_socket));
        let records = blocking(move || Ok(keeper.list().map(|_| record::load(&dir))?)).await;
        records.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        for exporter in &self.exporters.0 {
            exporter.check_formats().await.map_err(|error| error.to_string())?;
        }
        self.exporters.choose("", None).await.map_err(|error| error.to_string())?;
        self.source.register_node().await.map_err(|error| format!("cannot register with the metadata service: {error}"))
    }
}

/// Whether only a signal will make the running daemon let go. Kubernetes sends that once the new pod is ready.
fn must_be_stopped(heard: bool, waited: Duration) -> bool {
    waited >= if heard { HANDOVER_TIMEOUT } else { LISTEN_TIMEOUT }
}

/// Waits without limit for a lock.
pub(crate) async fn wait_for(lock: &File) -> io::Result<()> {
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => sleep(LOCK_INTERVAL).await,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Cancels `stop` when a successor asks for the directory.
pub(crate) fn listen(config: &Config, stop: CancellationToken) -> io::Result<()> {
    let listener = socket::listen_private(&socket::with_suffix(&config.socket, SUFFIX))?;
    tokio::spawn(async move {
        // It goes on listening, so that the successor does not take a slow stop for a daemon that cannot hand over.
        loop {
            match listener.accept().await {
                Ok(_) if stop.is_cancelled() => {}
                Ok(_) => {
                    tracing::info!("handing over to a new attach daemon");
                    stop.cancel();
                }
                Err(_) => sleep(REQUEST_INTERVAL).await,
            }
        }
    });
    Ok(())
}

/// Executes this program again as a standby, and returns only if that fails. As at an exit, the kernel ends every other thread
/// and closes every descriptor, the directory's lock included.
pub(crate) fn become_standby() -> io::Error {
    match std::env::current_exe() {
        Ok(program) => {
            std::process::Command::new(program).args(std::env::args_os().skip(1)).env(STANDBY_VARIABLE, "1").exec()
        }
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_daemon_that_cannot_hand_over_or_hangs_is_left_to_kubernetes() {
        assert!(!must_be_stopped(false, Duration::ZERO) && must_be_stopped(false, LISTEN_TIMEOUT));
        assert!(!must_be_stopped(true, LISTEN_TIMEOUT) && must_be_stopped(true, HANDOVER_TIMEOUT));
    }
}
