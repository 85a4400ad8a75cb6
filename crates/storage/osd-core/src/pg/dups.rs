//! The duplicate request table, which makes each request execute once (I6). Per session it holds the executed requests above
//! the acked-through mark, with their log positions. It is derived from the log, so every member has it. Rows for trimmed
//! entries are persisted as attributes.

use std::collections::{BTreeMap, BTreeSet};

use cairn_types::map::ClusterMap;
use cairn_types::peer::{LogEntry, SessionDups};
use cairn_types::{Generation, RequestId, SessionId, VolumeId};

/// What the table knows of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// Not seen before: execute it.
    New,
    /// Already executed, as the entry at this log position.
    Executed(u64),
    /// The client has already acknowledged the reply: refuse it.
    Forgotten,
}

/// The executed requests of one client session.
#[derive(Debug, Clone)]
struct Session {
    volume: VolumeId,
    generation: Generation,
    /// The client has the replies to all requests up to this number.
    acked_through: u64,
    /// The log position of each executed request, by request number.
    executed: BTreeMap<u64, u64>,
}

/// The duplicate request table of one PG.
#[derive(Debug, Default)]
pub(crate) struct DuplicateTable {
    sessions: BTreeMap<SessionId, Session>,
}

impl DuplicateTable {
    /// Looks up a request.
    pub(crate) fn seen(&self, id: RequestId) -> Seen {
        let Some(session) = self.sessions.get(&id.session) else { return Seen::New };
        if let Some(at) = session.executed.get(&id.seq) {
            return Seen::Executed(*at);
        }
        if id.seq <= session.acked_through { Seen::Forgotten } else { Seen::New }
    }

    /// Number of replies kept for one session.
    pub(crate) fn kept(&self, session: SessionId) -> usize {
        self.sessions.get(&session).map_or(0, |session| session.executed.len())
    }

    /// Records a log entry.
    pub(crate) fn record(&mut self, entry: &LogEntry) {
        if entry.request.session == SessionId::default() {
            return;
        }
        let session = self.sessions.entry(entry.request.session).or_insert_with(|| Session {
            volume: entry.volume(),
            generation: entry.generation,
            acked_through: 0,
            executed: BTreeMap::new(),
        });
        session.executed.insert(entry.request.seq, entry.version.seq);
        if session.acked_through < entry.acked_through {
            session.acked_through = entry.acked_through;
            session.executed.extract_if(..=entry.acked_through, |_, _| true).for_each(drop);
        }
    }

    /// Removes an entry that was truncated from the log.
    pub(crate) fn forget(&mut self, entry: &LogEntry) {
        if let Some(session) = self.sessions.get_mut(&entry.request.session)
            && session.executed.get(&entry.request.seq) == Some(&entry.version.seq)
        {
            session.executed.remove(&entry.request.seq);
        }
    }

    /// Drops and returns the sessions whose generation is no longer valid in this map.
    pub(crate) fn drop_fenced(&mut self, map: &ClusterMap) -> Vec<SessionId> {
        let valid = |session: &Session| {
            map.volumes.get(&session.volume).is_some_and(|fence| fence.generations.contains(&session.generation))
        };
        let gone = self.sessions.iter().filter(|(_, s)| !valid(s)).map(|(id, _)| *id).collect::<Vec<_>>();
        for id in &gone {
            self.sessions.remove(id);
        }
        gone
    }

    /// All sessions, with only the requests at or below `commit`.
    pub(crate) fn snapshot(&self, commit: u64) -> Vec<SessionDups> {
        self.sessions.keys().filter_map(|id| self.session(*id, commit)).collect()
    }

    /// One session, with only the requests at or below `commit`.
    pub(crate) fn session(&self, id: SessionId, commit: u64) -> Option<SessionDups> {
        let session = self.sessions.get(&id)?;
        Some(SessionDups {
            session: id,
            volume: session.volume,
            generation: session.generation,
            acked_through: session.acked_through,
            executed: session.executed.iter().filter(|(_, at)| **at <= commit).map(|(seq, at)| (*seq, *at)).collect(),
        })
    }

    /// Replaces the table and returns the sessions that it had before.
    pub(crate) fn replace(&mut self, dups: Vec<SessionDups>) -> BTreeSet<SessionId> {
        let before = self.sessions.keys().copied().collect();
        self.sessions.clear();
        for one in dups {
            self.restore(one);
        }
        before
    }

    /// Restores one persisted session.
    pub(crate) fn restore(&mut self, dups: SessionDups) {
        let session = Session {
            volume: dups.volume,
            generation: dups.generation,
            acked_through: dups.acked_through,
            executed: dups.executed.into_iter().collect(),
        };
        self.sessions.insert(dups.session, session);
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::map::VolumeFence;
    use cairn_types::peer::EntryOp;
    use cairn_types::{ConfVersion, Epoch, ObjectId, PoolId, SnapId, Version};

    use super::*;

    fn entry(seq: u64, at: u64, acked_through: u64) -> LogEntry {
        let object = ObjectId { pool: PoolId(1), volume: VolumeId(1), index: 0, snapshot: SnapId::HEAD };
        LogEntry {
            version: Version { c: ConfVersion(1), seq: at },
            prev: 0,
            epoch: Epoch(1),
            request: RequestId { session: SessionId(9), seq },
            acked_through,
            generation: Generation(2),
            snap_context: SnapId(0),
            op: EntryOp::Remove { object },
        }
    }

    fn id(seq: u64) -> RequestId {
        RequestId { session: SessionId(9), seq }
    }

    #[test]
    fn a_request_is_new_then_executed_then_forgotten() {
        let mut dups = DuplicateTable::default();
        assert_eq!(dups.seen(id(1)), Seen::New);
        dups.record(&entry(1, 10, 0));
        dups.record(&entry(3, 11, 0));
        assert_eq!(dups.seen(id(1)), Seen::Executed(10));
        assert_eq!(dups.seen(id(2)), Seen::New, "2 may still be under way");
        dups.record(&entry(4, 12, 2));
        assert_eq!(dups.seen(id(1)), Seen::Forgotten);
        assert_eq!(dups.seen(id(2)), Seen::Forgotten);
        assert_eq!(dups.seen(id(3)), Seen::Executed(11));
    }

    #[test]
    fn a_cut_entry_was_never_executed() {
        let mut dups = DuplicateTable::default();
        dups.record(&entry(1, 10, 0));
        dups.forget(&entry(1, 10, 0));
        assert_eq!(dups.seen(id(1)), Seen::New);
        dups.record(&entry(1, 12, 0));
        dups.forget(&entry(1, 10, 0));
        assert_eq!(dups.seen(id(1)), Seen::Executed(12), "executed again at another position");
    }

    #[test]
    fn a_session_goes_only_with_its_generation() {
        let mut dups = DuplicateTable::default();
        dups.record(&entry(1, 10, 0));
        let mut map = ClusterMap::default();
        let fence = VolumeFence { generations: [Generation(2)].into(), ..VolumeFence::default() };
        map.volumes.insert(VolumeId(1), fence);
        assert!(dups.drop_fenced(&map).is_empty());
        map.volumes.get_mut(&VolumeId(1)).unwrap().generations = [Generation(3)].into();
        assert_eq!(dups.drop_fenced(&map), vec![SessionId(9)]);
    }

    #[test]
    fn only_what_is_committed_is_kept_for_later() {
        let mut dups = DuplicateTable::default();
        dups.record(&entry(1, 10, 0));
        dups.record(&entry(2, 11, 0));
        assert_eq!(dups.session(SessionId(9), 10).unwrap().executed, vec![(1, 10)]);
    }
}
