//! Conversions between the types of the replication core and those of the store. Neither crate depends on the other.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_osd_core as core;
use cairn_store as store;
use cairn_types::io::ReadData;
use cairn_types::{Epoch, PgId};

/// Name of the store attribute that holds the newest epoch this OSD has seen.
const EPOCH: &[u8] = b"epoch";

/// The newest epoch recorded on the disk.
pub(crate) fn stored_epoch(store: &store::Store) -> Epoch {
    let bytes = store.note(EPOCH).and_then(|note| <[u8; 8]>::try_from(&note[..]).ok());
    Epoch(bytes.map_or(0, u64::from_le_bytes))
}

/// Records the epoch on the disk.
pub(crate) fn put_epoch(store: &mut store::Store, epoch: Epoch) -> store::Token {
    store.put_note(EPOCH, Bytes::copy_from_slice(&epoch.0.to_le_bytes()))
}

/// Converts the PGs that the store loaded to the core's type.
pub(crate) fn core_pgs(pgs: BTreeMap<PgId, store::LoadedPg>) -> Vec<(PgId, core::LoadedPg)> {
    let loaded = |pg: store::LoadedPg| core::LoadedPg {
        commit: pg.commit,
        log: pg.log,
        pending: pg.pending,
        attributes: pg.attributes,
    };
    pgs.into_iter().map(|(id, pg)| (id, loaded(pg))).collect()
}

/// Converts a transaction to the store's type.
pub(crate) fn store_transaction(transaction: core::Transaction) -> store::Transaction {
    let core::Transaction { pg, rewind, append, commit, restart, content, remove, trim, attributes } = transaction;
    store::Transaction { pg, rewind, commit, restart, append, content, remove, trim, attributes }
}

/// Converts a read result to the core's type, and logs a failure.
pub(crate) fn core_read(result: Result<store::ReadReply, store::ReadFailure>) -> Result<ReadData, core::ReadFailure> {
    match result {
        Ok(reply) => Ok(ReadData { data: reply.data, blocks: reply.blocks }),
        Err(failure) => {
            tracing::warn!(%failure, "object read failed on this OSD's disk; this copy is treated as corrupt");
            Err(core::ReadFailure::Corrupt { offsets: failure.offsets })
        }
    }
}
