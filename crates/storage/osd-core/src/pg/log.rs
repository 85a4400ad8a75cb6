//! The log of one PG: hash-chained entries, the commit point, and the locally durable position.
//!
//! Entries above the commit point keep their data, so that any new primary can resend them and roll them forward. Asserted
//! invariants: positions rise by one, the hash chain holds, and the commit point never moves back and is never truncated
//! (I4).

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_types::ObjectId;
use cairn_types::peer::{EntryOp, LogEntry, LogPoint, Logged};

/// A retained log entry.
#[derive(Debug)]
pub(crate) struct RetainedEntry {
    /// The entry without its data.
    pub(crate) entry: LogEntry,
    /// The chain hash including this entry.
    hash: u64,
    /// The entry's data, while it may still have to be sent.
    data: Option<Bytes>,
}

impl RetainedEntry {
    fn point(&self) -> LogPoint {
        LogPoint { version: self.entry.version, hash: self.hash }
    }

    /// The entry with its data, if the data is still here.
    pub(crate) fn logged(&self) -> Option<Logged> {
        Some(Logged { entry: self.entry.clone(), data: self.data.clone()? })
    }
}

/// The retained part of a PG's log.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The point before the first kept entry.
    base: LogPoint,
    retained: VecDeque<RetainedEntry>,
    /// Entries up to this position are committed.
    commit: u64,
    /// Entries up to this position are durable on this OSD.
    persisted: u64,
    /// Changes whenever positions may be reused, so that a late persist completion is not applied to the wrong entry.
    lineage: u64,
    /// The newest lineage with a durable transaction.
    settled: u64,
    /// Entries at or below have no data any more.
    data_from: u64,
    data_bytes: usize,
}

/// The loaded entries do not form a continuous log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the PG log on disk is broken after position {after}: the next entry is missing or does not match")]
pub struct BrokenLog {
    /// The last valid position.
    pub after: u64,
}

impl Log {
    /// Builds the log from loaded entries, all of which are durable.
    pub(crate) fn load(
        base: LogPoint,
        commit: u64,
        entries: Vec<LogEntry>,
        pending: Vec<(u64, Bytes)>,
    ) -> Result<Self, BrokenLog> {
        let mut log =
            Self { base, commit: base.seq(), persisted: base.seq(), data_from: base.seq(), ..Self::default() };
        let mut data = pending.into_iter().collect::<std::collections::BTreeMap<_, _>>();
        for entry in entries.into_iter().filter(|entry| entry.version.seq > base.seq()) {
            let end = log.end();
            if entry.version.seq != end.seq() + 1 || entry.prev != end.hash {
                return Err(BrokenLog { after: end.seq() });
            }
            let seq = entry.version.seq;
            let data = if seq > commit { Some(data.remove(&seq).unwrap_or_default()) } else { None };
            let blocks = matches!(entry.op, EntryOp::Write { .. }).then(|| entry.op.range().1).unwrap_or(0);
            if data.as_ref().is_some_and(|data| data.len() != blocks as usize) {
                return Err(BrokenLog { after: end.seq() });
            }
            log.data_bytes += data.as_ref().map_or(0, Bytes::len);
            log.retained.push_back(RetainedEntry { hash: entry.hash(), entry, data });
        }
        if commit > log.end().seq() {
            return Err(BrokenLog { after: log.end().seq() });
        }
        log.commit = commit.max(base.seq());
        log.data_from = log.commit;
        log.persisted = log.end().seq();
        Ok(log)
    }

    /// The point before the first kept entry.
    pub(crate) fn base(&self) -> LogPoint {
        self.base
    }

    /// The point of the last entry.
    pub(crate) fn end(&self) -> LogPoint {
        self.retained.back().map_or(self.base, RetainedEntry::point)
    }

    /// The commit point's position.
    pub(crate) fn commit(&self) -> u64 {
        self.commit
    }

    /// The commit point with its hash.
    pub(crate) fn commit_point(&self) -> LogPoint {
        self.point_at(self.commit).expect("the commit point is at or above the base and at or below the end")
    }

    /// The highest position that is durable on this OSD.
    pub(crate) fn persisted(&self) -> u64 {
        self.persisted
    }

    /// Whether all truncations are durable, so that a power cut cannot bring entries back.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled == self.lineage
    }

    /// See [`Log::mark_persisted`].
    pub(crate) fn lineage(&self) -> u64 {
        self.lineage
    }

    /// Number of retained committed entries.
    pub(crate) fn committed_kept(&self) -> usize {
        (self.commit - self.base.seq()) as usize
    }

    /// Payload bytes held for entries that may still have to be sent.
    pub(crate) fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    /// Bytes written by the retained entries after a position; 0 if any entry is uncommitted.
    pub(crate) fn bytes_at_rest(&self, after: u64) -> usize {
        if self.commit < self.end().seq() {
            return 0;
        }
        let writes =
            self.after(after).map(|retained| &retained.entry.op).filter(|op| matches!(op, EntryOp::Write { .. }));
        writes.map(|op| op.range().1 as usize).sum()
    }

    /// The kept entry at a position.
    pub(crate) fn at(&self, seq: u64) -> Option<&RetainedEntry> {
        self.retained.get(seq.checked_sub(self.base.seq() + 1)? as usize)
    }

    /// The point at a position that is kept, or the base.
    pub(crate) fn point_at(&self, seq: u64) -> Option<LogPoint> {
        if seq == self.base.seq() { Some(self.base) } else { self.at(seq).map(RetainedEntry::point) }
    }

    /// Whether this point lies on this log's chain, as far as is kept.
    pub(crate) fn holds(&self, point: LogPoint) -> bool {
        self.point_at(point.seq()) == Some(point)
    }

    /// Retained entries after a position, in order.
    pub(crate) fn after(&self, seq: u64) -> impl Iterator<Item = &RetainedEntry> {
        self.retained.iter().skip(seq.saturating_sub(self.base.seq()) as usize)
    }

    /// Retained entries up to a position, in order.
    pub(crate) fn through(&self, seq: u64) -> impl DoubleEndedIterator<Item = &RetainedEntry> {
        self.retained.iter().take(seq.saturating_sub(self.base.seq()) as usize)
    }

    /// The points after a position, in order.
    pub(crate) fn points_after(&self, seq: u64) -> Vec<LogPoint> {
        self.after(seq).map(RetainedEntry::point).collect()
    }

    /// The highest uncommitted position that touches this range.
    pub(crate) fn touched_by(&self, object: ObjectId, offset: u32, len: u32) -> Option<u64> {
        let start = (self.commit - self.base.seq()) as usize;
        let open = self.retained.iter().skip(start).rev();
        open.map(|retained| &retained.entry)
            .find(|entry| entry.op.touches(object, offset, len))
            .map(|entry| entry.version.seq)
    }

    /// Like `touched_by`, over all layers of the object.
    pub(crate) fn touched_beside(&self, object: ObjectId, offset: u32, len: u32) -> Option<u64> {
        let start = (self.commit - self.base.seq()) as usize;
        let open = self.retained.iter().skip(start).rev().map(|retained| &retained.entry);
        open.into_iter().find(|entry| entry.op.touches_beside(object, offset, len)).map(|entry| entry.version.seq)
    }

    /// Reserves capacity for this many entries in total once the log is in use. Gradual growth would copy it repeatedly.
    pub(crate) fn reserve(&mut self, entries: usize) {
        if self.retained.len() > entries / 32 {
            self.retained.reserve_exact(entries.saturating_sub(self.retained.len()));
        }
    }

    /// Adds the next entry.
    pub(crate) fn append(&mut self, logged: Logged) {
        let end = self.end();
        assert_eq!(logged.entry.version.seq, end.seq() + 1, "positions rise by one");
        assert!(logged.entry.version >= end.version, "versions rise");
        assert_eq!(logged.entry.prev, end.hash, "the chain holds");
        self.data_bytes += logged.data.len();
        if self.retained.len() == self.retained.capacity() {
            // A ring buffer touches all its capacity, so doubling would double the resident memory.
            self.retained.reserve_exact(self.retained.len() / 4 + 8);
        }
        self.retained.push_back(RetainedEntry {
            hash: logged.entry.hash(),
            entry: logged.entry,
            data: Some(logged.data),
        });
    }

    /// Everything that was appended in this lineage through `seq` is durable.
    pub(crate) fn mark_persisted(&mut self, lineage: u64, seq: u64) {
        if lineage == self.lineage {
            self.settled = lineage;
            self.persisted = self.persisted.max(seq);
            assert!(self.persisted <= self.end().seq(), "what is durable was appended");
        }
    }

    /// Truncates the log and returns the removed entries in order.
    pub(crate) fn rewind(&mut self, to: u64) -> Vec<RetainedEntry> {
        assert!(to >= self.commit, "a log is never rewound below a known commit point (I5)");
        let keep = (to - self.base.seq()) as usize;
        let cut = self.retained.drain(keep.min(self.retained.len())..).collect::<Vec<_>>();
        if !cut.is_empty() {
            self.lineage += 1;
            self.persisted = self.persisted.min(to);
            self.data_bytes -= cut.iter().filter_map(|retained| retained.data.as_ref()).map(Bytes::len).sum::<usize>();
        }
        cut
    }

    /// Drops all entries and restarts the log after a committed point.
    pub(crate) fn restart(&mut self, base: LogPoint) {
        assert!(base.seq() >= self.commit, "the commit point never moves back (I4)");
        self.retained.clear();
        self.base = base;
        self.commit = base.seq();
        self.persisted = base.seq();
        self.data_from = base.seq();
        self.data_bytes = 0;
        self.lineage += 1;
    }

    /// Advances the commit point.
    pub(crate) fn commit_through(&mut self, seq: u64) {
        assert!(seq >= self.commit, "the commit point never moves back (I4)");
        assert!(seq <= self.end().seq(), "only what is in the log is committed");
        self.commit = seq;
    }

    /// Drops the data of entries at or below a committed position.
    pub(crate) fn drop_data(&mut self, through: u64) {
        let through = through.min(self.commit);
        let start = self.data_from.max(self.base.seq());
        for seq in start + 1..=through {
            let index = (seq - self.base.seq() - 1) as usize;
            if let Some(data) = self.retained.get_mut(index).and_then(|retained| retained.data.take()) {
                self.data_bytes -= data.len();
            }
        }
        self.data_from = self.data_from.max(through);
    }

    /// Removes and returns the committed entries at or below a position.
    pub(crate) fn trim(&mut self, through: u64) -> Vec<RetainedEntry> {
        assert!(through <= self.commit, "only committed entries are forgotten");
        self.drop_data(through);
        let base = self.point_at(through).expect("what is trimmed is kept");
        let gone = self.retained.drain(..(through - self.base.seq()) as usize).collect();
        self.base = base;
        gone
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_types::{ConfVersion, Epoch, Generation, PoolId, RequestId, SnapId, Version, VolumeId};

    use super::*;

    fn next(log: &Log, c: u64) -> Logged {
        let end = log.end();
        let object = ObjectId { pool: PoolId(1), volume: VolumeId(1), index: end.seq(), snapshot: SnapId::HEAD };
        let entry = LogEntry {
            version: Version { c: ConfVersion(c), seq: end.seq() + 1 },
            prev: end.hash,
            epoch: Epoch(1),
            request: RequestId::default(),
            acked_through: 0,
            generation: Generation(1),
            snap_context: SnapId(0),
            op: EntryOp::Write { object, offset: 0, checksums: vec![1].into() },
        };
        Logged { entry, data: Bytes::from(vec![7; 4096]) }
    }

    fn filled(count: u64) -> Log {
        let mut log = Log::default();
        for _ in 0..count {
            log.append(next(&log, 1));
        }
        log
    }

    #[test]
    fn a_late_durability_is_not_taken_for_a_new_entry() {
        let mut log = filled(5);
        let old = log.lineage();
        log.mark_persisted(old, 3);
        log.rewind(2);
        assert_eq!(log.persisted(), 2);
        log.append(next(&log, 2));
        log.mark_persisted(old, 5);
        assert_eq!(log.persisted(), 2, "the old third entry says nothing about the new one");
        log.mark_persisted(log.lineage(), 3);
        assert_eq!(log.persisted(), 3);
    }

    #[test]
    #[should_panic(expected = "never rewound below a known commit point")]
    fn committed_entries_are_never_rewound() {
        let mut log = filled(5);
        log.commit_through(4);
        log.rewind(3);
    }

    #[test]
    fn data_is_held_until_it_is_committed_and_dropped() {
        let mut log = filled(4);
        assert_eq!(log.data_bytes(), 4 * 4096);
        log.commit_through(3);
        log.drop_data(2);
        assert_eq!(log.data_bytes(), 2 * 4096);
        assert!(log.at(2).unwrap().logged().is_none());
        assert!(log.at(3).unwrap().logged().is_some());
        assert_eq!(log.trim(3).len(), 3);
        assert_eq!((log.base().seq(), log.end().seq(), log.data_bytes()), (3, 4, 4096));
    }

    #[test]
    fn only_uncommitted_entries_hold_a_read_back() {
        let mut log = filled(3);
        let object = |index| ObjectId { pool: PoolId(1), volume: VolumeId(1), index, snapshot: SnapId::HEAD };
        assert_eq!(log.touched_by(object(1), 0, 4096), Some(2));
        assert_eq!(log.touched_by(object(1), 4096, 4096), None);
        log.commit_through(2);
        assert_eq!(log.touched_by(object(1), 0, 4096), None);
        assert_eq!(log.touched_by(object(2), 0, 4096), Some(3));
    }

    #[test]
    fn a_log_from_disk_with_a_hole_is_an_error_and_no_panic() {
        let log = filled(3);
        let mut entries = log.after(0).map(|retained| retained.entry.clone()).collect::<Vec<_>>();
        let whole = Log::load(LogPoint::default(), 2, entries.clone(), vec![(3, Bytes::from(vec![7; 4096]))]).unwrap();
        assert_eq!((whole.end(), whole.commit(), whole.data_bytes()), (log.end(), 2, 4096));
        entries.remove(1);
        assert_eq!(Log::load(LogPoint::default(), 1, entries, vec![]).unwrap_err(), BrokenLog { after: 1 });
    }
}
