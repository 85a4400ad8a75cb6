//! What was applied and is not in RocksDB yet. The commands of one turn share one write, in which a key that each of them changes
//! (counters, the session, the applied position) stands once.
//!
//! Nothing is promised by it: the log has these commands, and a crash only makes the member apply them again.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_meta_core::{Batch, Change};
use cairn_meta_raft::Position;
use rocksdb::{DB, WriteBatch};

use super::database::{APPLIED, CONF, STATE, encode_position, family, put_record, sealed};

/// Of keys and values.
const MOST_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Unwritten {
    /// `None`: deleted.
    pub(super) records: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
    through: Option<Position>,
    conf_state: Option<Bytes>,
}

impl Unwritten {
    /// `true`: it is to be written now.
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
        self.bytes >= MOST_BYTES || self.conf_state.is_some()
    }

    /// All of it or nothing; not synced.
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
