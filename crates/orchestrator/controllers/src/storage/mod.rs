//! Controllers for claims, volumes, attachments and snapshots.
//!
//! - `claim` and `volume`: bind PersistentVolumeClaims to provisioned or pre-provisioned PersistentVolumes, and expand,
//!   release and delete them.
//! - `snapshot`: creates and deletes VolumeSnapshots through CSI.
//! - `group`: VolumeGroupSnapshots, of several claims at one moment.
//! - `ephemeral`: a pod's ephemeral volumes get their claims.
//! - `attach`: VolumeAttachments follow pods and nodes, CSI `ControllerPublishVolume` follows VolumeAttachments.

mod access;
pub(crate) mod attach;
pub(crate) mod claim;
mod consistency;
pub(crate) mod ephemeral;
pub(crate) mod group;
mod matching;
mod quantity;
pub(crate) mod snapshot;
pub(crate) mod volume;
