//! Runs a cluster's daemons on one host: their files, certificates, start order, restarts, upgrades and teardown.
//!
//! The supervisor is the parent of every OSD that it starts, so it can prove that an OSD has exited. It knows the daemons
//! only by their command lines.

#![forbid(unsafe_code)]

pub mod cluster;
pub mod diagnosis;
pub mod disks;
mod exit_report;
mod format;
pub mod join;
pub mod layout;
pub mod logs;
mod members;
pub mod metrics;
mod mounts;
pub mod orchestrator;
pub mod pki;
pub mod process;
mod quiesce;
pub mod readdress;
pub mod relay;
pub mod relocation;
pub mod reset;
pub mod roles;
pub mod runtime;
pub mod security;
mod state;
pub mod supervisor;
pub mod upgrade;

pub use cluster::{Cluster, ClusterOptions};
pub use layout::Layout;
pub use supervisor::supervise;
