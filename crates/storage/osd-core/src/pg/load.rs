//! Rebuilds a PG from the state that the store loaded, and reports invalid records.

use bytes::Bytes;
use cairn_types::map::{Born, PgConfig};
use cairn_types::{ConfVersion, Epoch, OsdId, PgId};

use super::log::{BrokenLog, Log};
use super::record::{self, BadRecord, Record};
use super::{Ctx, Pg};
use crate::output::LoadedPg;

/// Why a loaded PG cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// An attribute is invalid.
    #[error(transparent)]
    Record(#[from] BadRecord),
    /// The log is not a continuous chain.
    #[error(transparent)]
    Log(#[from] BrokenLog),
}

/// The configuration recorded in a PG's attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remembered {
    /// The newest configuration version.
    pub c: ConfVersion,
    /// Its in-sync set.
    pub isr: Vec<OsdId>,
    /// The PG that it was split from, and the split point.
    pub born: Option<Born>,
}

/// The configuration recorded in these attributes, if any.
#[must_use]
pub fn remembered(attributes: &[(Vec<u8>, Bytes)]) -> Option<Remembered> {
    let mut found = None;
    let mut origin = None;
    for (key, value) in attributes {
        match record::read(key, value) {
            Ok(Record::Member(member)) => found = Some(member),
            Ok(Record::Origin(of)) => origin = Some(of),
            _ => {}
        }
    }
    found.map(|member| Remembered { c: member.c, isr: member.isr, born: origin })
}

impl Pg {
    /// Rebuilds the PG. Also returns the newest epoch that it took part in.
    pub(crate) fn load(id: PgId, me: OsdId, loaded: LoadedPg) -> Result<(Self, Epoch), LoadError> {
        let mut pg = Self::new(id, me);
        let mut base = cairn_types::peer::LogPoint::default();
        let mut epoch = Epoch(0);
        for (key, value) in &loaded.attributes {
            match record::read(key, value)? {
                Record::Member(member) => {
                    pg.config = PgConfig { c: member.c, isr: member.isr, ..PgConfig::default() };
                    pg.object_size = member.object_size;
                    pg.durable_c = member.c;
                    pg.usable = member.usable;
                    epoch = member.epoch;
                }
                Record::Base(point) => base = point,
                Record::Session(row) => pg.duplicates.restore(row),
                Record::Anchor(osd, points) => pg.absents.restore_anchor(osd, points),
                Record::Dirty(osd, object, blocks) => pg.absents.restore_dirty(osd, object, blocks),
                Record::Missing(object, blocks) => pg.missing.restore_blocks(object, blocks),
                Record::Backfill(fill) => pg.missing.restore_backfill(fill),
                Record::Fresh(object, blocks) => pg.missing.restore_fresh(object, blocks),
                Record::Origin(origin) => pg.origin = Some(origin),
            }
        }
        pg.log = Log::load(base, loaded.commit, loaded.log, loaded.pending)?;
        pg.stored_commit = pg.log.commit();
        for retained in pg.log.after(0) {
            pg.duplicates.record(&retained.entry);
            // Rows for entries still in the log are rebuilt from it. An extra row only costs a copy.
            pg.absents.fold(&retained.entry, pg.object_size);
        }
        Ok((pg, epoch))
    }

    /// A PG with invalid records: a member without content, which will be backfilled.
    pub(crate) fn unusable(id: PgId, me: OsdId, keys: Vec<Vec<u8>>) -> Self {
        Self { usable: false, unread: Some(keys), ..Self::new(id, me) }
    }

    /// Deletes the invalid records with the next transaction, which must start a backfill. If they were deleted earlier, the
    /// next incarnation would mistake the remainder for a valid PG.
    pub(super) fn drop_unread(&mut self) {
        let Some(keys) = self.unread.take() else { return };
        self.dropped.extend(keys.into_iter().map(|key| (key, None)));
        self.dropped.extend(self.origin.as_ref().map(record::origin));
    }

    /// Applies the pool's size settings.
    pub(super) fn follow_pool(&mut self, ctx: &Ctx<'_>) {
        if let Some(pool) = ctx.map.pools.get(&self.id.pool) {
            self.object_size = pool.object_size;
            self.size = pool.size as usize;
            self.min_size = pool.min_size as usize;
            self.parts = ctx.map.parts(self.id);
        }
    }
}
