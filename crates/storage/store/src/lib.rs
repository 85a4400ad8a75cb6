//! The object store of one OSD: a write-ahead log, data extents, checksums and an index, all on one [`cairn_disk::Disk`].
//!
//! It knows nothing of the network and does no I/O while it runs. [`Store`] is a sans-io state machine that takes requests
//! and I/O results, and returns I/O requests and replies. `docs/design/disk-format.md` describes the on-disk format.

#![forbid(unsafe_code)]

mod alloc;
mod codec;
mod engine;
mod error;
mod format;
mod io;
mod key;
mod mask;
pub mod planted;
mod record;
mod scan;
pub mod segment;
pub mod superblock;
mod transaction;
mod tree;
mod verify;
mod walk;

#[cfg(test)]
mod tests;

pub use codec::Malformed;
#[doc(hidden)]
pub use engine::Imitator;
pub use engine::{Config, MAX_GROWN_LEN, Opened, Store, open, write_identity};
pub use error::Error;
pub use format::{FormatOptions, MIN_AREA, MIN_RING, format, read_superblock};
pub use io::{Io, IoId, IoOp, IoResult, Pieces};
pub use key::{Key, MAX_ATTRIBUTE_NAME, Scope};
pub use superblock::Identity;
pub use transaction::{LoadedPg, Output, ReadFailure, ReadReply, Rejection, Token, Transaction, Usage};
pub use tree::NodeRef;
pub use verify::{MAX_PROBLEMS, Problem, Report, verify};

/// A vector that almost always has one element, stored inline so that a small write allocates nothing.
type Few<T> = smallvec::SmallVec<[T; 1]>;
