//! Kernel settings for a process on the block I/O path, so that memory reclaim never waits for the process that must write
//! the memory out.
//!
//! None of it is required to work: without the privileges a warning says what is missing. The keeper's stop signals are here too.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Once;

/// Marks the calling thread, and threads and children it makes later, as one that serves block I/O: its own
/// allocations must not wait for I/O.
pub fn mark_io_thread() {
    static WARNED: Once = Once::new();
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        WARNED.call_once(|| {
            tracing::warn!(
                %error,
                "cannot become an I/O flusher (needs CAP_SYS_RESOURCE); memory pressure may stall I/O"
            );
        });
    }
}

/// Marks the calling thread as an I/O thread, locks the process's pages in memory once they are touched, and lowers its score
/// for the out-of-memory killer.
pub fn protect(role: &str) {
    use rustix::mm::{MlockAllFlags, mlockall};
    mark_io_thread();
    // On fault only: reserved address space (stacks, arenas) would otherwise all become resident.
    if let Err(error) = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT) {
        tracing::warn!(
            %error, role,
            "cannot lock memory (needs CAP_IPC_LOCK or a higher memlock limit); memory pressure may stall volume I/O"
        );
    }
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-999") {
        tracing::warn!(
            %error, role,
            "cannot lower the OOM score (needs CAP_SYS_RESOURCE); the kernel may kill this process when memory runs out"
        );
    }
}

/// A descriptor that becomes readable at SIGTERM or SIGINT. Call it before any other thread is started.
///
/// Process 1 of a container needs this, because the kernel discards the signals that it neither handles nor blocks.
///
/// # Errors
/// When the kernel refuses the descriptor.
pub fn stop_signals() -> io::Result<OwnedFd> {
    // SAFETY: `signals` is initialised by `sigemptyset` and outlives the calls. `signalfd` returns a new descriptor or -1.
    unsafe {
        let mut signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, libc::SIGTERM);
        libc::sigaddset(&raw mut signals, libc::SIGINT);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut());
        match libc::signalfd(-1, &raw const signals, libc::SFD_CLOEXEC) {
            -1 => Err(io::Error::last_os_error()),
            descriptor => Ok(OwnedFd::from_raw_fd(descriptor)),
        }
    }
}

/// The kernel's bound on the error of the system clock. It grows to 16 s while no NTP client corrects the clock.
///
/// # Errors
/// When a seccomp profile forbids adjtimex(2).
pub fn max_clock_error() -> io::Result<std::time::Duration> {
    // SAFETY: all zeros is a valid `timex`, and it outlives the call. With `modes` 0 the call only reads the kernel's state.
    let (result, state) = unsafe {
        let mut state: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut state), state)
    };
    if result == -1 {
        return Err(io::Error::last_os_error());
    }
    Ok(std::time::Duration::from_micros(state.maxerror.unsigned_abs()))
}

/// Whether the process at the other end of a unix socket is in this PID namespace. The kernel reports process 0 otherwise,
/// which rustix's type for credentials cannot hold.
pub(crate) fn is_peer_visible(socket: &OwnedFd) -> bool {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut len = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes into `peer`, all of whose bit patterns are valid.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut peer).cast(), &raw mut len)
    };
    result == 0 && peer.pid != 0
}
