//! Flushes and freezes the filesystems on a volume before each snapshot of it.
//!
//! The system calls run in another process, the [`worker`]. They wait uninterruptibly for I/O that this daemon serves, so
//! a killed daemon that was inside one could never exit, and its successor could never start. The worker thaws when its
//! socket closes. If it is killed too, the [`journal`] tells the next worker what to thaw.

pub(crate) mod filesystems;
pub(crate) mod journal;
pub(crate) mod worker;

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use cairn_client::{SnapshotBatch, SnapshotGate};
use cairn_proto::meta::{Freeze, FreezeOutcome};
use cairn_types::VolumeId;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::journal::Journal;
use self::worker::{Progress, Request};
use crate::daemon::Active;
use crate::exporter::{Endpoint, ExportState};
use crate::keeper::{self, KeeperClient};

/// How long a stopping daemon goes on serving I/O for a thaw.
const THAW_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LONGEST_RETRY: Duration = Duration::from_secs(30);
/// The longest pause while no worker can be started, as when the keeper is being replaced.
const KEEPER_RETRY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Freezer {
    /// The daemon's directory.
    pub(crate) dir: PathBuf,
    pub(crate) keeper: KeeperClient,
    pub(crate) shutdown: CancellationToken,
}

/// The daemon's end of a worker's socket.
struct Worker(BufReader<UnixStream>);

impl Freezer {
    /// Serves the gates of a volume's successive sessions until it is unexported or the daemon stops.
    pub(crate) async fn serve(
        self,
        volume: VolumeId,
        active: Weak<Active>,
        mut gates: mpsc::UnboundedReceiver<SnapshotGate>,
    ) {
        while let Some(Some(mut gate)) = self.shutdown.run_until_cancelled(gates.recv()).await {
            while let Some(Some(batch)) = self.shutdown.run_until_cancelled(gate.next_batch()).await {
                // The number of a device that has failed may be another device's by now.
                let serving = active.upgrade().filter(|active| active.state() == ExportState::Serving);
                match serving.map(|active| active.export.endpoint()) {
                    Some(Endpoint::Device(device)) => self.snapshot(volume, &device, &mut gate, &batch).await,
                    Some(Endpoint::Socket(_)) => gate.release(&batch, Some(outcome(FreezeOutcome::NotMounted))),
                    None => gate.release(&batch, Some(failed("the volume's device has failed"))),
                }
            }
        }
    }

    async fn snapshot(&self, volume: VolumeId, device: &Path, gate: &mut SnapshotGate, batch: &SnapshotBatch) {
        let began = Instant::now();
        let (mut worker, mut step) = (None, "finding the filesystem");
        let freezing = timeout_at(batch.deadline, self.freeze(volume, device, gate, batch, &mut worker, &mut step));
        let freeze = match self.shutdown.run_until_cancelled(freezing).await {
            Some(Ok(Ok(freeze))) => freeze,
            Some(Ok(Err(error))) => Some(failed(&format!("{step}: {error}"))),
            Some(Err(_)) => {
                Some(failed(&format!("{step} did not finish within {:.0} s", began.elapsed().as_secs_f32())))
            }
            None => Some(failed("the attach daemon was stopping")),
        };
        let (snapshots, elapsed) = (&batch.snapshots, began.elapsed());
        let frozen = freeze.as_ref().is_some_and(|freeze| freeze.outcome() == FreezeOutcome::Frozen);
        if let Some(Freeze { error, .. }) = freeze.as_ref().filter(|freeze| !freeze.error.is_empty()) {
            tracing::warn!(%volume, ?snapshots, error, "cannot freeze the volume's filesystem; the snapshot is crash-consistent");
        }
        gate.release(batch, freeze);
        let Some(worker) = worker else { return };
        if frozen {
            tracing::info!(%volume, ?snapshots, ?elapsed, "filesystem frozen for a snapshot");
            self.shutdown.run_until_cancelled(timeout(worker::MAX_FROZEN, gate.wait_for_cut())).await;
        }
        // The thaw may wait for I/O, and the next snapshot must keep its deadline meanwhile.
        let this = self.clone();
        let mut thawing = tokio::spawn(async move {
            worker.finish().await;
            this.recover(volume).await;
        });
        tokio::select! {
            _ = &mut thawing => {}
            Some(_) = gate.next_batch(), if !self.shutdown.is_cancelled() => {}
            () = async { self.shutdown.cancelled().await; sleep(THAW_TIMEOUT).await } => {}
        }
    }

    /// `None`: the snapshots are not to be frozen. `step` names what is in progress, for an error.
    async fn freeze(
        &self,
        volume: VolumeId,
        device: &Path,
        gate: &SnapshotGate,
        batch: &SnapshotBatch,
        worker: &mut Option<Worker>,
        step: &mut &'static str,
    ) -> io::Result<Option<Freeze>> {
        let disk = device.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = disk.clone();
        if blocking(move || filesystems::on_disk(&name)).await?.is_empty() {
            return Ok(Some(outcome(FreezeOutcome::NotMounted)));
        }
        *step = "reading the snapshot's options";
        if !gate.wants_freeze(batch).await.map_err(io::Error::other)? {
            return Ok(None);
        }
        *step = "waiting for an earlier freeze to end";
        let journal = self.lock_journal(volume, Duration::from_millis(20)).await?;
        *step = "starting the freeze worker";
        let worker = worker.insert(self.start_worker(journal, Request::Freeze { disk }).await?);
        *step = "flushing the filesystem";
        loop {
            match worker.progress().await? {
                Progress::Flushed => *step = "freezing the filesystem",
                Progress::Frozen => return Ok(Some(outcome(FreezeOutcome::Frozen))),
                Progress::NotMounted => return Ok(Some(outcome(FreezeOutcome::NotMounted))),
                Progress::Failed(error) => return Ok(Some(failed(&error))),
            }
        }
    }

    /// Thaws what killed workers left frozen, in the background. A thaw waits until its device is served again.
    pub(crate) fn recover_all(&self) -> io::Result<()> {
        for volume in journal::volumes(&self.dir)? {
            let this = self.clone();
            tokio::spawn(async move { this.recover(volume).await });
        }
        Ok(())
    }

    /// Returns when the volume's journal is empty and removed.
    async fn recover(&self, volume: VolumeId) {
        let mut pause = FIRST_RETRY;
        loop {
            let attempt = async {
                let journal = self.lock_journal(volume, Duration::from_secs(1)).await?;
                let (dir, left) = (self.dir.clone(), journal.read()?);
                if left.is_empty() {
                    return blocking(move || journal.remove(&dir, volume)).await.map(|()| true);
                }
                tracing::warn!(%volume, devices = ?left, "thawing filesystems that a freeze worker left frozen after a snapshot");
                self.start_worker(journal, Request::Thaw).await?.finish().await;
                Ok(false)
            };
            match attempt.await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::error!(
                        %volume, %error,
                        "filesystem may still be frozen after a snapshot, which blocks writes: cannot thaw yet; retrying"
                    );
                    pause = pause.min(KEEPER_RETRY);
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_RETRY);
        }
    }

    /// Waits until no worker of this volume runs, checking at most `longest_pause` apart.
    async fn lock_journal(&self, volume: VolumeId, longest_pause: Duration) -> io::Result<Journal> {
        let mut pause = Duration::from_millis(2);
        loop {
            let dir = self.dir.clone();
            if let Some(journal) = blocking(move || Journal::try_lock(&dir, volume)).await? {
                return Ok(journal);
            }
            sleep(pause).await;
            pause = (pause * 2).min(longest_pause);
        }
    }

    /// The keeper starts it, so that it is outside the daemon's container: a container cannot be restarted while one of
    /// its processes waits for I/O.
    async fn start_worker(&self, journal: Journal, request: Request) -> io::Result<Worker> {
        let keeper = self.keeper.clone();
        let socket = blocking(move || {
            let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
            match keeper.start_freeze_worker(&theirs) {
                Ok(()) => {}
                Err(error) if std::process::id() == 1 => {
                    let remedy = "try again when this node's cairn-keeper pod runs the current release";
                    return Err(io::Error::other(format!("{error}; {remedy}")));
                }
                // A keeper that answers late may still start one, so this worker gets a socket of its own.
                Err(_) => return worker::spawn_child().and_then(|ours| send_request(ours, &request, &journal)),
            }
            send_request(ours, &request, &journal)
        })
        .await?;
        socket.set_nonblocking(true)?;
        Ok(Worker(BufReader::new(UnixStream::from_std(socket)?)))
    }
}

/// The journal's lock passes to the worker with its descriptor.
fn send_request(
    socket: std::os::unix::net::UnixStream,
    request: &Request,
    journal: &Journal,
) -> io::Result<std::os::unix::net::UnixStream> {
    let socket = socket.into();
    keeper::send(&socket, &serde_json::to_vec(request)?, Some(journal.as_fd())).map_err(io::Error::other)?;
    Ok(socket.into())
}

impl Worker {
    async fn progress(&mut self) -> io::Result<Progress> {
        let mut line = String::new();
        if self.0.read_line(&mut line).await? == 0 {
            return Err(io::Error::other("the freeze worker exited; see the log of `cairn keeper`, which starts it"));
        }
        Ok(serde_json::from_str(&line)?)
    }

    /// Tells it to thaw, and waits until it has exited.
    async fn finish(mut self) {
        // An error means that it has exited already.
        let _ = self.0.shutdown().await;
        let _ = tokio::io::copy(&mut self.0, &mut tokio::io::sink()).await;
    }
}

fn outcome(outcome: FreezeOutcome) -> Freeze {
    Freeze { outcome: outcome.into(), error: String::new() }
}

fn failed(error: &str) -> Freeze {
    Freeze { outcome: FreezeOutcome::Failed.into(), error: cairn_proto::announced_text(error) }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
