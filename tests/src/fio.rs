//! Runs `fio --verify` repeatedly on a device, until it is stopped or finds an error.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use crate::shell;

/// A running verification.
pub struct Verifier {
    stop: Arc<AtomicBool>,
    abandon: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<Result<u32>>>,
}

impl Verifier {
    /// Starts the verification. fio's own files go to `folder`.
    ///
    /// # Errors
    /// When fio is missing.
    pub fn start(device: &Path, folder: &Path) -> Result<Self> {
        let fio = shell::find_program("fio").context("fio is missing; `cargo xtask test` installs it")?;
        let (stop, abandon) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (device, folder) = (device.to_owned(), folder.to_owned());
        let (stopped, abandoned) = (Arc::clone(&stop), Arc::clone(&abandon));
        let thread = std::thread::spawn(move || {
            let mut passes = 0;
            while !stopped.load(Ordering::SeqCst) {
                pass(&fio, &device, &folder, &abandoned)?;
                passes += 1;
            }
            Ok(passes)
        });
        Ok(Self { stop, abandon, thread: Some(thread) })
    }

    /// Returns the error if the verification has ended before it was stopped.
    pub fn found(&mut self) -> Option<anyhow::Error> {
        let thread = self.thread.take_if(|thread| thread.is_finished())?;
        match thread.join() {
            Ok(Err(error)) => Some(error),
            Ok(Ok(_)) => Some(anyhow!("fio ended unexpectedly")),
            Err(_) => Some(anyhow!("the thread that ran fio panicked")),
        }
    }

    /// Lets the current pass finish, and returns the number of passes.
    ///
    /// # Errors
    /// If fio found an error, or does not finish within `limit`.
    pub fn finish(mut self, limit: Duration) -> Result<u32> {
        self.stop.store(true, Ordering::SeqCst);
        let Some(thread) = self.thread.take() else { bail!("fio has failed already") };
        shell::wait_for("the end of fio's last pass", limit, || Ok(thread.is_finished().then_some(())))?;
        thread.join().map_err(|_| anyhow!("the thread that ran fio panicked"))?
    }
}

impl Drop for Verifier {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        // Do not join the thread: its fio may be blocked on a device until the cluster is removed.
        self.abandon.store(true, Ordering::SeqCst);
    }
}

/// Writes 1 000 blocks all over 32 MiB and reads them back.
fn pass(fio: &PathBuf, device: &Path, folder: &Path, abandoned: &AtomicBool) -> Result<()> {
    let mut command = Command::new(fio);
    command.args(["--name=verify", "--rw=randwrite", "--bs=4k", "--size=32m", "--direct=1", "--ioengine=psync"]);
    command.arg("--number_ios=1000").process_group(0);
    command.args(["--verify=crc32c", "--verify_fatal=1", "--do_verify=1", "--rate_iops=250", "--randrepeat=0"]);
    command.arg(format!("--filename={}", device.display()));
    command.current_dir(folder).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot start fio")?;
    loop {
        if child.try_wait().context("cannot wait for fio")?.is_some() {
            break;
        }
        if abandoned.load(Ordering::SeqCst) {
            let _ = child.kill();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let output = child.wait_with_output().context("cannot wait for fio")?;
    if output.status.success() || abandoned.load(Ordering::SeqCst) {
        return Ok(());
    }
    bail!("fio ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())
}
