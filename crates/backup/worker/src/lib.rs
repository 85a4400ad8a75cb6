//! The backup worker, and access to a target without a cluster. `docs/design/backup.md` explains the design.
//!
//! A worker takes the lease of each target whose secrets it has. Under that lease it starts the runs of policies, works through
//! the target's jobs, keeps the catalog current, and restores the volumes that no node has attached. It has no state of its
//! own, so it may be killed at any time.

#![forbid(unsafe_code)]

mod bucket;
mod catalog;
mod claims;
mod credentials;
mod declared;
mod error;
mod jobs;
mod maintenance;
mod metadata;
mod policy;
mod readers;
mod restores;
mod schedule;
mod selector;
mod server;
mod session;
pub mod settings;
mod snapshots;

mod volumes;
mod worker;

#[cfg(test)]
mod fuzz;

pub use bucket::{Bucket, Secrets};
pub use credentials::Credentials;
pub use declared::Declared;
pub use error::Error;
pub use snapshots::delete_base_snapshots;
pub use worker::{Config, WriteMetadata, run};
