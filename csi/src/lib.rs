//! The CSI driver `csi.cairn.dev`: Identity, Controller, SnapshotMetadata and Node services, what CSI-Addons asks for
//! besides, and the kubelet's plugin registration.
//!
//! The controller half asks the metadata service, and looks at what volumes have on the OSDs as one who holds nothing; only
//! to reclaim, move or flatten a volume does it hold one, for as long as nobody wants it. The node half asks the node's `attach`
//! daemon over its socket and mounts what that exports. It never links the store, never attaches a volume itself, and has
//! nothing that a restart could lose: killing it drops no disk. It advertises only what works.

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
mod node;
mod parameters;
mod registration;
mod run;
mod snapshot_metadata;
mod socket;
mod space;
mod topology;
mod turns;

pub use handles::handle_scope;
pub use run::{Config, Error, Mode, run};

/// The driver's name, as StorageClasses and CSIDriver objects spell it.
pub const DRIVER: &str = "csi.cairn.dev";
/// The newest CSI version that is spoken.
pub const CSI_VERSION: &str = "1.12.0";
