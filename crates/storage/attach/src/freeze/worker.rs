//! The freeze worker, `cairn freeze-worker`: one process for one flush, freeze and thaw of a disk's filesystems.
//!
//! Its standard input is a socket to the daemon. It receives one [`Request`] with the journal's descriptor, answers with
//! lines of [`Progress`], and thaws when the daemon closes the socket or dies. The keeper starts it and may be of another
//! release, so both messages must stay compatible with every earlier release.

use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use super::filesystems;
use super::journal::Journal;

/// A filesystem is thawed after this time even if the daemon has not asked for that.
pub(super) const MAX_FROZEN: Duration = Duration::from_secs(10);
/// Long enough for a flush, a freeze and [`MAX_FROZEN`].
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Workers that this process has started and that still run.
static CHILDREN: AtomicUsize = AtomicUsize::new(0);

/// `_IOWR('X', 119, int)` and `_IOWR('X', 120, int)` of `include/uapi/linux/fs.h`.
const FIFREEZE: u32 = 0xc004_5877;
const FITHAW: u32 = 0xc004_5878;

/// Both first thaw what the journal lists.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Request {
    /// `disk` is the kernel's name, such as `loop3`.
    Freeze {
        disk: String,
    },
    Thaw,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Progress {
    Flushed,
    Frozen,
    NotMounted,
    Failed(String),
}

/// Starts a worker on this socket, as a child of this process.
pub(crate) fn spawn(socket: OwnedFd) -> io::Result<()> {
    // The running binary, even if an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("cairn").arg("freeze-worker").stdin(socket).stdout(Stdio::null()).process_group(0);
    let mut child = command.spawn()?;
    CHILDREN.fetch_add(1, Ordering::Relaxed);
    let reap = move || {
        drop(child.wait());
        CHILDREN.fetch_sub(1, Ordering::Relaxed);
    };
    std::thread::Builder::new().name("reaper".into()).spawn(reap).map(drop)
}

/// Waits for the workers that this process has started. The exit of a container's process 1 would kill them before they thaw.
pub(crate) fn wait_for_children() {
    let running = || Ok(CHILDREN.load(Ordering::Relaxed) > 0);
    if !crate::numbered::ends_within(EXIT_TIMEOUT, running).unwrap_or(false) {
        tracing::warn!(
            "exiting while a freeze worker runs for a snapshot; the attach daemon thaws any filesystem left frozen"
        );
    }
}

/// Starts a worker as a child of this process, and returns the socket to it.
pub(super) fn spawn_child() -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    spawn(theirs.into()).map(|()| ours)
}

/// The body of `cairn freeze-worker`.
///
/// # Errors
/// When standard input is not a socket to the attach daemon, or a filesystem cannot be thawed.
pub fn run_freeze_worker() -> io::Result<()> {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
        // SAFETY: ignoring a signal installs no handler.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let Some((request, journal)) = crate::keeper::receive(&socket).map_err(io::Error::other)? else { return Ok(()) };
    let journal =
        Journal::from(journal.ok_or_else(|| {
            io::Error::other("the freeze request came without the file that records frozen filesystems")
        })?);
    let (request, socket) = (serde_json::from_slice(&request)?, UnixStream::from(socket));
    thaw_recorded(&journal)?;
    let Request::Freeze { disk } = request else { return Ok(()) };

    let mut frozen = Vec::new();
    let outcome = freeze(&disk, &socket, &journal, &mut frozen);
    tell(&socket, &outcome.unwrap_or_else(|error| Progress::Failed(error.to_string())));
    if !frozen.is_empty() {
        is_released(&socket, MAX_FROZEN);
    }
    // A failure does not keep the others frozen, and leaves the journal for another attempt.
    let thawed: Vec<_> = frozen.iter().rev().map(|(device, directory)| thaw(device, directory)).collect();
    thawed.into_iter().collect::<io::Result<()>>()?;
    journal.write(&[])
}

/// Thaws every filesystem that the journal lists, and empties it. May wait for I/O.
pub(crate) fn thaw_recorded(journal: &Journal) -> io::Result<()> {
    let thaw_device = |device: &String| match filesystems::open(device).map_err(failure("opening", device))? {
        Some(directory) => thaw(device, &directory),
        None => Ok(()),
    };
    let thawed: Vec<_> = journal.read()?.iter().rev().map(thaw_device).collect();
    thawed.into_iter().collect::<io::Result<()>>()?;
    journal.write(&[])
}

/// Adds to `frozen` what this process has to thaw, also when it fails.
fn freeze(
    disk: &str,
    socket: &UnixStream,
    journal: &Journal,
    frozen: &mut Vec<(String, OwnedFd)>,
) -> io::Result<Progress> {
    let mut writable = Vec::new();
    for device in filesystems::on_disk(disk)? {
        let directory = filesystems::open(&device).map_err(failure("opening", &device))?;
        writable.extend(directory.map(|directory| (device, directory)));
    }
    if writable.is_empty() {
        return Ok(Progress::NotMounted);
    }
    // A freeze flushes too, but blocks writers meanwhile and cannot be interrupted. After this it has little left to write.
    for (device, directory) in &writable {
        rustix::fs::syncfs(directory).map_err(failure("flushing", device))?;
    }
    tell(socket, &Progress::Flushed);
    for (device, directory) in writable {
        if is_released(socket, Duration::ZERO) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut names: Vec<&str> = frozen.iter().map(|(name, _)| name.as_str()).chain([device.as_str()]).collect();
        journal.write(&names).map_err(failure("recording the freeze of", &device))?;
        let Err(error) = ioctl(&directory, FIFREEZE) else {
            frozen.push((device, directory));
            continue;
        };
        names.pop();
        journal.write(&names)?;
        // EBUSY: the user has frozen it. It is consistent then, and only the user may thaw it.
        if error.raw_os_error() != Some(libc::EBUSY) {
            return Err(failure("freezing", &device)(error));
        }
    }
    Ok(Progress::Frozen)
}

fn thaw(device: &str, directory: &OwnedFd) -> io::Result<()> {
    match ioctl(directory, FITHAW) {
        // It is not frozen.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        thawed => thawed.map_err(failure("thawing", device)),
    }
}

fn ioctl(directory: &OwnedFd, request: u32) -> io::Result<()> {
    // SAFETY: the kernel does not use the argument of FIFREEZE or FITHAW.
    if unsafe { libc::ioctl(directory.as_raw_fd(), request as libc::Ioctl, 0) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn failure<'a, E: Into<io::Error>>(verb: &'a str, device: &'a str) -> impl FnOnce(E) -> io::Error + 'a {
    move |error| io::Error::other(format!("{verb} the filesystem on /dev/{device}: {}", error.into()))
}

/// A daemon that has died needs no answer.
fn tell(mut socket: &UnixStream, progress: &Progress) {
    let line = serde_json::to_string(progress).expect("progress is JSON") + "\n";
    let _ = socket.write_all(line.as_bytes());
}

/// Whether the daemon closes its end within `timeout`. An error counts as yes, which ends a freeze.
fn is_released(socket: &UnixStream, timeout: Duration) -> bool {
    let timeout = Timespec::try_from(timeout).expect("it is a few seconds");
    poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout)) != Ok(0)
}
