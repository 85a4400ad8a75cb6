//! Why the oldest request has no answer yet.

use std::time::Duration;

use cairn_types::io::Refusal;
use cairn_types::{OsdId, PgId};

use super::Core;

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StallCause {
    /// The session has no map that is recent enough.
    #[error("the metadata service has not sent a current cluster map")]
    NoMap,
    /// No in-sync OSD of the PG is up.
    #[error("PG {0} is unavailable: no OSD with a current copy is up")]
    NoPrimary(PgId),
    /// The PG has fewer in-sync copies than its pool's minimum.
    #[error("PG {pg} is unavailable: it has {copies} of the {needed} copies that it needs")]
    TooFewCopies {
        /// The PG.
        pg: PgId,
        /// Its in-sync copies.
        copies: usize,
        /// The pool's `min_size`.
        needed: u32,
    },
    /// The primary rejects the write for lack of space.
    #[error("an OSD of PG {0} is full, or the filesystem that holds its file is")]
    Full(PgId),
    /// The primary asks for the request to be sent again later.
    #[error("{0} is overloaded")]
    Busy(OsdId),
    /// The primary cannot be reached, or has not answered.
    #[error("{0} does not answer")]
    NoAnswer(OsdId),
    /// A read needs blocks of the backup that the volume is being restored from.
    #[error("the backup that the volume is being restored from cannot be read")]
    Backing,
}

impl Core {
    /// How long the oldest request has waited, and for what.
    #[must_use]
    pub fn stall(&self, now: Duration) -> Option<(Duration, StallCause)> {
        let fetch = self.fetches.values().map(|fetch| (now.saturating_sub(fetch.since), StallCause::Backing));
        fetch.chain(self.request_stall(now)).max_by_key(|(waited, _)| *waited)
    }

    fn request_stall(&self, now: Duration) -> Option<(Duration, StallCause)> {
        let request = self.requests.oldest()?;
        let waited = now.saturating_sub(request.since?);
        let object = request.what.object();
        let map = self.map.as_deref().filter(|map| map.epoch >= self.config.min_epoch);
        let Some((map, (pg, config))) = map.and_then(|map| Some((map, map.pg_of(object.pool, object.hash())?))) else {
            return Some((waited, StallCause::NoMap));
        };
        let Some(primary) = config.primary else { return Some((waited, StallCause::NoPrimary(pg))) };
        let (copies, needed) = (config.isr.len(), map.pools.get(&object.pool).map_or(0, |pool| pool.min_size));
        let connected = self.links.get(&primary).is_some_and(|link| link.up);
        let cause = match request.last_refusal.filter(|_| connected) {
            _ if copies < needed as usize => StallCause::TooFewCopies { pg, copies, needed },
            Some(Refusal::NoSpace) => StallCause::Full(pg),
            Some(Refusal::Busy) => StallCause::Busy(primary),
            _ => StallCause::NoAnswer(primary),
        };
        Some((waited, cause))
    }
}
