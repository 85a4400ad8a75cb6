//! Online conversion to the masked log.
//!
//! 1. No new record is built, and the record and the flush under way complete.
//! 2. The superblock gets the `incompat` bit, the log id and the next lsn. One copy is written with FUA, then the other.
//! 3. Records go on, masked.
//!
//! Nothing else in the superblock changes, so after a crash either copy leads to the same records. If only one copy has
//! the bit, it is the newer one, and opening writes the other before any record.

use std::num::NonZeroU64;

use bytes::Bytes;
use smallvec::smallvec;

use super::{Purpose, Store};
use crate::io::IoOp;
use crate::mask::{Mask, Secret, Use};
use crate::planted::{Bug, planted};
use crate::superblock::MaskedLog;

/// A conversion under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conversion {
    Draining,
    FirstCopy,
    SecondCopy,
}

impl Store {
    /// Gives the store fresh random bits, from which it derives the log id and the salts. Call it after each opening,
    /// before the first I/O is polled. Without it a guest can predict the salts of a converted store.
    pub fn set_secret(&mut self, random: u128) {
        self.secret = Secret(random);
    }

    /// Converts the store to the masked log, unless that is done or under way. Release 0.1.0 refuses the device from
    /// then on, so call it only when the cluster version allows [`cairn_types::Feature::MaskedWal`].
    ///
    /// # Panics
    /// When [`Store::set_secret`] was not called.
    pub fn convert_log(&mut self) {
        assert!(self.secret != Secret::default(), "the secret is set before the log is converted");
        if self.superblock.masked_log.is_none() {
            self.conversion = Some(Conversion::Draining);
        }
    }

    /// Whether a conversion keeps the next record from being built.
    pub(super) fn log_is_paused(&self) -> bool {
        match self.conversion {
            Some(Conversion::FirstCopy) if planted(Bug::RecordBeforeIncompat) => false,
            conversion => conversion.is_some(),
        }
    }

    pub(super) fn step_conversion(&mut self) {
        if self.conversion != Some(Conversion::Draining) || self.group.is_some() || self.syncing {
            return;
        }
        let id = NonZeroU64::new(self.secret.derive(Use::LogId, self.superblock.mount, 0)).unwrap_or(NonZeroU64::MAX);
        self.superblock.masked_log = Some(MaskedLog { id, first_lsn: self.ring.next_lsn });
        // A checkpoint writes its superblock only after a sync of its own, so this keeps it out until both copies are durable.
        self.syncing = true;
        self.write_copy(Conversion::FirstCopy);
    }

    fn write_copy(&mut self, step: Conversion) {
        self.conversion = Some(step);
        self.superblock.sequence += 1;
        let pieces = smallvec![Bytes::from(self.superblock.encode())];
        self.issue(IoOp::Write { offset: self.superblock.slot(), pieces, fua: true }, Purpose::Conversion);
    }

    pub(super) fn conversion_copy_durable(&mut self) {
        if self.conversion == Some(Conversion::FirstCopy) && !planted(Bug::IncompatInOneCopy) {
            return self.write_copy(Conversion::SecondCopy);
        }
        self.conversion = None;
        self.syncing = false;
    }

    /// The mask of the next record; `None` before the conversion.
    pub(super) fn next_mask(&self) -> Option<Mask> {
        let log_id = self.superblock.masked_log?.id.get();
        Some(Mask { log_id, salt: self.secret.derive(Use::RecordSalt, self.superblock.mount, self.ring.next_lsn) })
    }

    /// The salt of a checkpoint's index nodes; zero before the conversion.
    pub(super) fn node_salt(&self, checkpoint: u64) -> u64 {
        self.superblock.masked_log.map_or(0, |_| self.secret.derive(Use::NodeSalt, self.superblock.mount, checkpoint))
    }
}
