//! The member's own sessions. They give exactly-once semantics to commands from clients without a session (etcd clients).
//!
//! The state machine keeps a bounded number of unacknowledged replies per session. One slow command delays the
//! acknowledgement of all later ones. So a session with a long tail is left to drain, and a new one is started.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

/// Commands after the oldest unanswered one, at which a new session is begun. Well below the state machine's bound.
const MAX_TAIL: u64 = cairn_meta_core::REPLIES as u64 / 2;

#[derive(Debug)]
pub(crate) struct OwnSessions {
    current: Uuid,
    next_seq: u64,
    open: BTreeMap<Uuid, BTreeSet<u64>>,
}

/// Identifies one command uniquely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) session: Uuid,
    pub(crate) seq: u64,
    pub(crate) acked_through: u64,
}

impl OwnSessions {
    pub(crate) fn new() -> Self {
        Self { current: Uuid::new_v4(), next_seq: 1, open: BTreeMap::new() }
    }

    pub(crate) fn name(&mut self) -> Name {
        let oldest = self.open.get(&self.current).and_then(BTreeSet::first).copied();
        if oldest.is_some_and(|oldest| self.next_seq - oldest >= MAX_TAIL) {
            self.begin_another();
        }
        let seq = self.next_seq;
        self.next_seq += 1;
        let open = self.open.entry(self.current).or_default();
        open.insert(seq);
        let oldest = open.first().copied().unwrap_or(seq);
        Name { session: self.current, seq, acked_through: oldest - 1 }
    }

    fn begin_another(&mut self) {
        self.current = Uuid::new_v4();
        self.next_seq = 1;
    }

    /// Gives up on a command whose outcome is unknown. Its session acknowledges nothing further: the state machine may never
    /// have seen the session, and treats an acknowledgement from an unknown session as an expired session.
    pub(crate) fn abandon(&mut self, name: Name) {
        if name.session == self.current {
            self.begin_another();
        }
        self.close(name);
    }

    /// The command was answered: its reply may be forgotten.
    pub(crate) fn close(&mut self, name: Name) {
        if let Some(open) = self.open.get_mut(&name.session) {
            open.remove(&name.seq);
            if open.is_empty() && name.session != self.current {
                self.open.remove(&name.session);
            }
        }
    }
}

/// 64 random bits: unpredictable, and distinct from those of other members.
pub(crate) fn random() -> u64 {
    // A version 4 uuid has 122 random bits; mixed, the fixed six do not show.
    let (high, low) = Uuid::new_v4().as_u64_pair();
    cairn_types::id::mix(high ^ low.rotate_left(32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledges_up_to_the_oldest_open_command() {
        let mut sessions = OwnSessions::new();
        let [a, b, c] = [sessions.name(), sessions.name(), sessions.name()];
        assert_eq!((a.seq, b.seq, c.seq, c.acked_through), (1, 2, 3, 0));
        sessions.close(b);
        assert_eq!(sessions.name().acked_through, 0, "the first is still open");
        sessions.close(a);
        assert_eq!(sessions.name().acked_through, 2);
    }

    #[test]
    fn an_abandoned_command_is_never_acknowledged() {
        let mut sessions = OwnSessions::new();
        let (lost, other) = (sessions.name(), sessions.name());
        sessions.abandon(lost);
        let next = sessions.name();
        assert_ne!(next.session, lost.session);
        assert_eq!((next.seq, next.acked_through), (1, 0));
        sessions.abandon(other);
        assert_eq!(sessions.name().session, next.session, "one new session is enough");
    }

    #[test]
    fn one_slow_command_does_not_stop_the_others() {
        let mut sessions = OwnSessions::new();
        let slow = sessions.name();
        for _ in 0..cairn_meta_core::REPLIES * 3 {
            let name = sessions.name();
            assert!(name.seq - name.acked_through <= MAX_TAIL + 1);
            sessions.close(name);
        }
        assert_ne!(sessions.name().session, slow.session);
        sessions.close(slow);
        assert_eq!(sessions.open.len(), 1, "the drained session is forgotten");
    }
}
