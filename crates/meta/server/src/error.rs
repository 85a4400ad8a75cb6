//! The errors that end a member, with their remedies.

use std::net::SocketAddr;

use cairn_meta_raft::{NodeError, StoreError};

use crate::config::ConfigError;
use crate::disk::OpenError;
use crate::join::JoinError;

/// Why a member did not start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The credential directory cannot be used.
    #[error(transparent)]
    Credentials(#[from] cairn_identity::IdentityError),
    /// The directory cannot be used.
    #[error("cannot use the metadata directory {}: {cause}{}", dir.display(), remedy_of_opening(cause))]
    Directory {
        /// Path of the directory.
        dir: std::path::PathBuf,
        /// The underlying error.
        cause: OpenError,
    },
    /// Joining the cluster failed.
    #[error("cannot join the metadata service with the directory {}: {cause}", dir.display())]
    Join {
        /// The member's directory.
        dir: std::path::PathBuf,
        /// The underlying error.
        cause: JoinError,
    },
    /// The address is taken, or not this machine's.
    #[error(
        "cannot listen on {address}: {cause}; choose a free port of this machine, or stop the process that uses it"
    )]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The operating system's error.
        cause: std::io::Error,
    },
    /// A new member cannot serve its peers during discovery.
    #[error("cannot answer the other new metadata members during cluster discovery: {0}")]
    Gather(std::io::Error),
    /// The listener or a member's address failed.
    #[error("the metadata member's gRPC transport failed: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// The Raft node failed.
    #[error("metadata member {id} stops: {cause}{}", remedy(*id, cause))]
    Node {
        /// This member's id.
        id: u64,
        /// The underlying error.
        cause: NodeError,
    },
    /// The driver thread could not be started, or died.
    #[error("metadata member {id} stops: its Raft driver thread {what}")]
    Driver {
        /// This member's id.
        id: u64,
        /// What happened.
        what: String,
    },
}

/// The remedy for errors from lower layers, which cannot know it themselves.
fn remedy(id: u64, cause: &NodeError) -> String {
    let replace = format!("--replace {id}");
    match cause {
        NodeError::Store(StoreError::Corrupt { .. }) | NodeError::State(_) | NodeError::LostLog { .. } => {
            replacement(&replace)
        }
        NodeError::Store(error) => free_space(error),
        _ => String::new(),
    }
}

fn remedy_of_opening(cause: &OpenError) -> String {
    match cause {
        OpenError::Store(StoreError::Corrupt { .. }) => replacement("--replace ID"),
        OpenError::Store(error) => free_space(error),
        _ => String::new(),
    }
}

/// RocksDB gives the system's error only as text.
fn free_space(error: &StoreError) -> String {
    let full = ["No space left on device", "quota exceeded"].iter().any(|text| error.to_string().contains(text));
    if full { "; the disk is full: free space on it; the member then restarts with all its data" } else { "" }
        .to_owned()
}

fn replacement(replace: &str) -> String {
    format!(
        "; the other members keep running: leave this directory as it is, and start a new member on an empty one with --join \
         MEMBERS {replace} (in a cluster of one member: cairn meta restore FILE)"
    )
}
