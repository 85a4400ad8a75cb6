//! The keeper: a process that does nothing but hold descriptors, so that a killed `attach` finds its devices again.
//!
//! A FUSE connection lives as long as anybody has its descriptor open. `attach` gives the keeper a duplicate of each,
//! under a name and with a few bytes of metadata; its successor fetches them and has the kernel send again what was
//! in flight. The keeper never looks into descriptors or metadata, never reads from a descriptor, and keeps nothing
//! on disk. A keeper that starts beside a running one takes its descriptors and its socket over; see [`takeover`].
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

/// Descriptors kept at once: volumes on one node.
pub const MAX_ENTRIES: usize = 512;
/// Bytes of a name.
pub const MAX_NAME: usize = 64;
/// Bytes of metadata of one entry.
pub const MAX_METADATA: usize = 192;

/// A descriptor's name with the metadata that its owner left beside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// As given.
    pub name: String,
    /// As given.
    pub metadata: Vec<u8>,
}

/// Why the keeper did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    /// The socket does not answer.
    #[error("{socket}: {source}")]
    Unreachable {
        /// The socket's path.
        socket: String,
        /// What the machine said.
        source: std::io::Error,
    },
    /// It answered something that is not an answer.
    #[error("the keeper's packet is corrupt: {0}")]
    Corrupt(&'static str),
    /// The other side speaks another version. Restarting the keeper alone would fail every device that it holds.
    #[error(
        "received a packet in version {found} of the keeper's protocol, and this build supports version {expected}; run \
         `cairn attach` of the release that started the keeper, or detach every volume of this node and then restart both"
    )]
    Version {
        /// The peer's.
        found: u16,
        /// Ours.
        expected: u16,
    },
    /// All places are taken.
    #[error("the keeper holds {MAX_ENTRIES} descriptors already; unexport a volume first")]
    Full,
    /// The keeper is of release 0.1.0, or cannot start a process.
    #[error("the keeper is too old to start a freeze worker, or failed to")]
    NoWorker,
    /// The running keeper's descriptors could not be copied. It keeps them, and its socket.
    #[error("cannot take over from the running keeper, which stays in charge: {0}")]
    Takeover(Box<Self>),
    /// Name or metadata exceed their bounds.
    #[error("name or metadata are longer than the keeper takes")]
    TooLong,
    /// The keeper itself could not work.
    #[error("{step}: {source}")]
    System {
        /// What was being done.
        step: &'static str,
        /// The machine's answer.
        source: std::io::Error,
    },
}

impl KeeperError {
    /// For `map_err`.
    fn system<E: Into<std::io::Error>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |source| Self::System { step, source: source.into() }
    }

    /// Whether it says that no keeper runs at all.
    #[must_use]
    pub fn is_absence(&self) -> bool {
        use std::io::ErrorKind;
        matches!(self, Self::Unreachable { source, .. }
            if matches!(source.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound))
    }
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod takeover_tests;
