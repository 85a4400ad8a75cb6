//! Controllers for claims, volumes, attachments and snapshots.
//!
//! - `claim` and `volume`: PersistentVolumeClaims are bound to PersistentVolumes, made by CSI `CreateVolume` or by an admin
//!   beforehand; grown, released, deleted.
//! - `snapshot`: VolumeSnapshots are taken by CSI `CreateSnapshot` and deleted as they say.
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
