//! The CSI driver `csi.cairn.dev`: the Identity, Controller, SnapshotMetadata and Node services, the CSI-Addons services, and
//! the kubelet's plugin registration.
//!
//! The controller plugin calls the metadata service, and reads block status from the OSDs without attaching. It attaches a
//! volume only to reclaim, move or flatten it, and only until a node needs it. The node plugin calls the node's `attach`
//! daemon over its socket and mounts the devices that it exports. It never links the store, never attaches a volume itself,
//! and has no state that a restart could lose: killing it interrupts no I/O. The driver advertises only capabilities that
//! work.

#![forbid(unsafe_code)]

mod addons;
mod authority;
mod call;
mod capability;
mod capacity;
mod controller;
mod error;
mod fields;
mod filesystem;
mod handles;
mod health;
mod identity;
mod keys;
mod locks;
mod node;
mod parameters;
mod registration;
mod rotation;
mod run;
mod snapshot_metadata;
mod socket;
mod space;
mod topology;

pub use handles::handle_scope;
pub use run::{Config, Error, Mode, run};

/// The driver's name, as StorageClasses and CSIDriver objects spell it.
pub const DRIVER: &str = "csi.cairn.dev";
/// The newest supported CSI version.
pub const CSI_VERSION: &str = "1.12.0";
