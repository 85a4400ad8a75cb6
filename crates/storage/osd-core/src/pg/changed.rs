//! Tracks the blocks changed by entries that were trimmed from the log. An interrupted backfill can then resume at its cursor
//! even though the log has moved on.
//!
//! Unlike `absent`, this is not per member. It names every block changed since some committed point, so a member that knows
//! what it was missing at a later point can be told the rest. Every member keeps it, in memory only, while a backfill is
//! running or possible. Losing it costs a full backfill, never correctness (I12).

use std::collections::BTreeMap;

use cairn_types::peer::{BlockSet, LogEntry, LogPoint, MAX_DIRTY_OBJECTS};
use cairn_types::{ConfVersion, ObjectId};

/// Blocks by object.
pub(super) type Blocks = BTreeMap<ObjectId, BlockSet>;

/// Adds the blocks that an entry changes.
pub(super) fn mark(blocks: &mut Blocks, entry: &LogEntry, object_size: u32) {
    let (offset, len) = entry.op.span(object_size);
    blocks.entry(entry.op.object()).or_default().insert(offset, len);
}

/// The blocks changed in a trimmed range of the log.
#[derive(Debug, Default)]
pub(super) struct Changed {
    /// Start of the range, exclusive.
    after: LogPoint,
    /// End of the range, inclusive. If it is not the log's base, the log was restarted and this record is obsolete.
    through: LogPoint,
    /// The first and last position that each configuration appended. Its single primary commits one entry per position (I1),
    /// so a committed entry is identified without its hash.
    ordered: BTreeMap<ConfVersion, (u64, u64)>,
    blocks: Blocks,
    /// The position of each object's last change, so that objects unchanged since a point are not copied again.
    last: BTreeMap<ObjectId, u64>,
}

impl Changed {
    /// Adds entries that are being trimmed from the log. They lie between two committed points.
    pub(super) fn fold<'a>(
        &mut self,
        after: LogPoint,
        gone: impl Iterator<Item = &'a LogEntry>,
        through: LogPoint,
        object_size: u32,
    ) {
        if self.through != after {
            *self = Self { after, ..Self::default() };
        }
        for entry in gone {
            let seq = entry.version.seq;
            self.ordered.entry(entry.version.c).or_insert((seq, seq)).1 = seq;
            mark(&mut self.blocks, entry, object_size);
            self.last.insert(entry.op.object(), seq);
        }
        self.through = through;
        if self.blocks.len() > MAX_DIRTY_OBJECTS {
            // Members that are receiving entries now can still resume from this point on.
            *self = Self { after: through, through, ..Self::default() };
        }
    }

    /// The objects changed between a committed point and the log's base, with a superset of their changed blocks. `None` if
    /// that is unknown.
    pub(super) fn since(
        &self,
        point: LogPoint,
        base: LogPoint,
    ) -> Option<impl Iterator<Item = (&ObjectId, &BlockSet)>> {
        let seq = point.seq();
        let ordered = self.ordered.get(&point.version.c).is_some_and(|(first, last)| (*first..=*last).contains(&seq));
        let known = self.through == base && (point == self.after || ordered);
        let changed = move |object: &ObjectId| self.last.get(object).is_none_or(|last| *last > seq);
        known.then(|| self.blocks.iter().filter(move |(object, _)| changed(object)))
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::peer::EntryOp;
    use cairn_types::{Epoch, Generation, PoolId, RequestId, SnapId, Version, VolumeId};

    use super::*;

    fn point(c: u64, seq: u64) -> LogPoint {
        LogPoint { version: Version { c: ConfVersion(c), seq }, hash: seq }
    }

    fn write(c: u64, seq: u64) -> LogEntry {
        let object = ObjectId { pool: PoolId(1), volume: VolumeId(1), index: seq, snapshot: SnapId::HEAD };
        LogEntry {
            version: point(c, seq).version,
            prev: seq - 1,
            epoch: Epoch(1),
            request: RequestId::default(),
            acked_through: 0,
            generation: Generation(1),
            snap_context: SnapId(0),
            op: EntryOp::Write { object, offset: 0, checksums: vec![0].into() },
        }
    }

    #[test]
    fn only_a_point_that_is_known_to_have_been_committed_counts() {
        let mut changed = Changed::default();
        changed.fold(point(1, 4), [write(1, 5), write(3, 6)].iter(), point(3, 6), 4 << 20);
        changed.fold(point(3, 6), [write(3, 7)].iter(), point(3, 7), 4 << 20);
        let known = |c, seq| changed.since(point(c, seq), point(3, 7)).map(Iterator::count);
        assert_eq!([known(1, 4), known(1, 5), known(3, 6)], [Some(3), Some(2), Some(1)]);
        assert_eq!([known(1, 3), known(1, 6), known(2, 6), known(3, 5)], [None; 4], "before it, or of another log");
        assert!(changed.since(point(3, 6), point(3, 9)).is_none(), "the log was restarted");
        changed.fold(point(4, 20), [write(4, 21)].iter(), point(4, 21), 4 << 20);
        assert!(changed.since(point(3, 7), point(4, 21)).is_none(), "nothing is known of what was between");
    }

    #[test]
    fn what_grows_too_large_begins_anew() {
        let mut changed = Changed::default();
        let many = (1..=MAX_DIRTY_OBJECTS as u64 + 1).map(|seq| write(1, seq)).collect::<Vec<_>>();
        let end = point(1, many.len() as u64);
        changed.fold(point(0, 0), many.iter(), end, 4 << 20);
        assert!(changed.since(point(1, 9), end).is_none());
        assert_eq!(changed.since(end, end).map(Iterator::count), Some(0));
    }
}
