//! The node's data daemon: exports volumes as block devices (FUSE + loop, or the kernel's nbd or ublk driver) or as NBD
//! sockets. Exports survive restarts of every component, including this daemon.
//!
//! The CSI driver calls it over a unix socket. It never decides which node may attach a volume (the metadata service does),
//! and never formats or mounts anything for a user. `unsafe` is confined to the loop device's ioctls, the ublk rings, the
//! freeze worker's ioctls, signals and peer credentials, registering descriptors with the runtime, and receiving into
//! uninitialized memory.

mod activity;
mod addresses;
mod background;
mod backup_reader;
mod choice;
pub mod cluster;
mod daemon;
pub mod device;
mod device_node;
pub mod exporter;
mod freeze;
pub mod fuse;
mod handover;
mod health;
pub mod keeper;
mod keys;
mod labels;
mod lanes;
pub mod loop_device;
pub mod meter;
mod mounts;
mod nbd_device;
mod netlink;
mod numbered;
mod overlay;
mod pacing;
pub mod process;
mod readiness;
mod record;
mod resume;
mod run;
mod service;
mod socket;
pub mod source;
mod status;
mod ublk;

pub use daemon::RECONNECTING;
pub use freeze::worker::run_freeze_worker;
pub use keeper::{KeeperConfig, keeper_readiness, run_keeper};
pub use labels::VolumeLabels;
pub use readiness::attach_readiness;
pub use record::put_in_place;
pub use run::{Config, Error, run, run_with, teardown};
