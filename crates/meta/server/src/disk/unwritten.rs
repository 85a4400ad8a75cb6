//! A buffer of applied changes that are not in RocksDB yet. The commands of one driver iteration share one write, so a key
//! that all of them change (counters, the session, the applied position) is written once.
//!
//! Durability does not depend on it: the log has these commands, and the member applies them again after a crash.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_meta_core::{Batch, Change};
use cairn_meta_raft::Position;
use rocksdb::{DB, WriteBatch};

use super::database::{APPLIED, CONF, STATE, encode_position, family, put_record, sealed};

/// Bytes of keys and values at which the buffer is written.
const MAX_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Unwritten {
    /// `None`: deleted.
    pub(super) records: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
    through: Option<Position>,
    conf_state: Option<Bytes>,
}

impl Unwritten {
    /// Returns `true` if the buffer must be written now.
    pub(super) fn add(&mut self, at: Position, batch: &Batch, conf_state: Option<Bytes>) -> bool {
        for change in &batch.changes {
            let (key, value) = match change {
                Change::Put(key, value) => (key, Some(value)),
                Change::Delete(key) => (key, None),
            };
            self.bytes += key.len() + value.map_or(0, Bytes::len);
            self.records.insert(key.clone(), value.cloned());
        }
        self.through = Some(at);
        self.conf_state = conf_state.or(self.conf_state.take());
        self.bytes >= MAX_BYTES || self.conf_state.is_some()
    }

    /// Writes the buffer atomically, without a sync.
    pub(super) fn write(&mut self, db: &DB) -> Result<(), rocksdb::Error> {
        let Some(through) = self.through else { return Ok(()) };
        let (mut batch, state) = (WriteBatch::default(), family(db, STATE));
        for (key, value) in &self.records {
            match value {
                Some(value) => batch.put_cf(state, key, sealed(key, value)),
                None => batch.delete_cf(state, key),
            }
        }
        put_record(&mut batch, APPLIED, &encode_position(through));
        if let Some(conf_state) = &self.conf_state {
            put_record(&mut batch, CONF, conf_state);
        }
        db.write(batch)?;
        *self = Self::default();
        Ok(())
    }
}
