//! One sans-io member of the metadata service: raft-rs, the state machine, and a trait for its storage.
//! The daemon drives it with RocksDB, sockets and a clock; the simulation with [`MemoryStore`] and a virtual network.
//!
//! It opens no file or socket, reads no clock, and does not depend on tokio.

#![forbid(unsafe_code)]

mod log_view;
pub mod membership;
mod memory;
mod node;
mod reads;
mod snapshots;
mod store;
#[cfg(any(test, feature = "suite"))]
pub mod suite;
mod terms;

pub use memory::{MemoryStore, manifest_of, piece_of};
pub use node::{MemberProgress, Node, NodeConfig, NodeError, NotTaken, Output, Role};
pub use reads::Ticket;
pub use snapshots::{SNAPSHOT_FORMAT, digest_records};
pub use store::{Piece, Position, Store, StoreError, position_of};
pub use terms::Terms;
