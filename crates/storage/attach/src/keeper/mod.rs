//! The keeper: a process that does nothing but hold descriptors, so that a killed `attach` finds its devices again.
//!
//! A FUSE connection exists as long as any process has its descriptor open. `attach` gives the keeper a duplicate of each,
//! with a name and a few bytes of metadata. Its successor fetches them and has the kernel resend the in-flight requests. The
//! keeper never interprets descriptors or metadata, never reads from a descriptor, and keeps nothing on disk. A keeper that
//! starts beside a running one takes over its descriptors and its socket; see [`takeover`].
//!
//! It also starts the freeze workers, which must not share the container of `attach`.
//!
//! Each request is one connection on a unix seqpacket socket (mode 0600), one packet each way; see [`packet`].

mod client;
mod packet;
mod server;
mod sockets;
mod takeover;

pub use client::{KeeperClient, keeper_readiness};
pub use server::{KeeperConfig, run_keeper};
pub(crate) use server::{receive, send};

/// Maximum number of descriptors, and so of volumes on one node.
pub const MAX_ENTRIES: usize = 512;
/// Maximum length of a name, in bytes.
pub const MAX_NAME: usize = 64;
/// Maximum length of an entry's metadata, in bytes.
pub const MAX_METADATA: usize = 192;

/// A descriptor's name with the metadata that its owner left beside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Unique name of the entry, at most [`MAX_NAME`] bytes.
    pub name: String,
    /// Opaque to the keeper, at most [`MAX_METADATA`] bytes.
    pub metadata: Vec<u8>,
}

/// Why a request to the keeper failed.
#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    /// The socket does not answer.
    #[error("{socket}: {source}")]
    Unreachable {
        /// The socket's path.
        socket: String,
        /// The OS error.
        source: std::io::Error,
    },
    /// A packet is malformed, or is not a valid reply to the request.
    #[error("a message to or from the keeper daemon (holds devices open) is corrupt: {0}")]
    Corrupt(&'static str),
    /// The other side speaks another version. Restarting the keeper alone would fail every device that it holds.
    #[error(
        "received a packet in version {found} of the keeper's protocol, and this build supports version {expected}; run \
         `cairn attach` of the release that started the keeper daemon (holds devices open), or detach every volume of this \
         node and then restart both"
    )]
    Version {
        /// The peer's version.
        found: u16,
        /// This build's version.
        expected: u16,
    },
    /// The keeper has [`MAX_ENTRIES`] descriptors.
    #[error("the keeper daemon holds {MAX_ENTRIES} device descriptors open, which is its limit; detach a volume first")]
    Full,
    /// The keeper is of release 0.1.0, or cannot start a process.
    #[error(
        "cannot freeze or thaw a filesystem: `cairn keeper` is too old to start the process that does it, or failed to"
    )]
    NoWorker,
    /// The running keeper's descriptors could not be copied. It keeps them, and its socket.
    #[error("cannot take over from the running keeper daemon, which stays in charge and holds the devices open: {0}")]
    Takeover(Box<Self>),
    /// Name or metadata exceed their bounds.
    #[error("the keeper daemon cannot hold a device open: the descriptor's name or metadata exceed the length limit")]
    TooLong,
    /// A system call failed.
    #[error("{step}: {source}")]
    System {
        /// What was being done.
        step: &'static str,
        /// The OS error.
        source: std::io::Error,
    },
}

impl KeeperError {
    /// For `map_err`: adds the failed step to an OS error.
    fn system<E: Into<std::io::Error>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::System { step, source: source.into() }
    }

    /// Whether the error means that no keeper is running.
    #[must_use]
    pub fn is_not_running(&self) -> bool {
        use std::io::ErrorKind;
        matches!(self, Self::Unreachable { source, .. }
            if matches!(source.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound))
    }
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod takeover_tests;
