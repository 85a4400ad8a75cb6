//! The async client for a volume: attach it, open it, read, write, zero and flush it, and close it.
//!
//! One task owns the state machine of `client-core` and the connections to the OSDs; handles talk to that task. An operation
//! waits through failover: it returns when its outcome is certain, unless the caller set a deadline. Dropping a future does
//! not cancel its operation; the volume still executes it in order.
//!
//! This crate makes no decisions about requests (the core does) or about which node may attach a volume (the metadata service
//! does).

#![forbid(unsafe_code)]

mod backing;
mod driver;
mod gate;
mod holding;
mod keys;
mod rejections;
mod stopwatch;
mod volume;

pub use backing::{Backing, BackingError};
pub use cairn_cipher::{DataKey, KeyId, Keyring};
pub use cairn_client_core::{ABSENT, DATA, IoError, MAX_DATA, MAX_ZERO, Parent, Timing, ZERO};
pub use cairn_rpc::{Address, Backoff};
pub use gate::{SnapshotBatch, SnapshotGate};
pub use holding::{AttachError, Claim, Holding};
pub use keys::{Keys, MissingKey};
pub use volume::{Options, Stall, Volume, VolumeError};
