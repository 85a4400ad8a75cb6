//! The client's side of exactly-once mutations: a random session id, a sequence number for each mutation, and the sequence
//! number through which all replies have been received.

use std::collections::BTreeSet;
use std::sync::Mutex;

use cairn_proto::convert::session_to;
use cairn_proto::meta::Mutation;
use cairn_types::SessionId;

/// Assigns sequence numbers and tracks those in flight.
pub(crate) struct Mutations {
    state: Mutex<State>,
}

struct State {
    session: SessionId,
    next: u64,
    in_flight: BTreeSet<u64>,
}

impl State {
    fn new() -> Self {
        Self { session: SessionId(uuid::Uuid::new_v4().as_u128()), next: 1, in_flight: BTreeSet::new() }
    }
}

/// One mutation in flight. Dropping it acknowledges its sequence number.
pub(crate) struct Ticket<'a> {
    mutations: &'a Mutations,
    session: SessionId,
    seq: u64,
}

impl Mutations {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::new(State::new()) }
    }

    pub(crate) fn begin(&self) -> Ticket<'_> {
        let mut state = self.state.lock().expect("the lock is not poisoned");
        let seq = state.next;
        state.next += 1;
        state.in_flight.insert(seq);
        Ticket { mutations: self, session: state.session, seq }
    }

    /// Starts a new session for later mutations, because the service evicted the ticket's. In a cluster with many clients, a
    /// session that is idle for long gets evicted.
    pub(crate) fn renew(&self, expired: &Ticket<'_>) {
        let mut state = self.state.lock().expect("the lock is not poisoned");
        if state.session == expired.session {
            *state = State::new();
        }
    }
}

impl Ticket<'_> {
    /// The mutation header of the request. Only `acked_through` changes between attempts.
    pub(crate) fn mutation(&self, request_id: &str) -> Mutation {
        let state = self.mutations.state.lock().expect("the lock is not poisoned");
        // An abandoned session acknowledges nothing further.
        let oldest = state.in_flight.first().filter(|_| state.session == self.session);
        Mutation {
            session: session_to(self.session),
            seq: self.seq,
            acked_through: oldest.map_or(0, |oldest| oldest - 1),
            request_id: request_id.to_owned(),
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.mutations.state.lock().expect("the lock is not poisoned");
        if state.session == self.session {
            state.in_flight.remove(&self.seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_stays_below_the_oldest_in_flight() {
        let mutations = Mutations::new();
        let first = mutations.begin();
        let second = mutations.begin();
        assert_eq!(second.mutation("r").acked_through, 0);
        drop(first);
        assert_eq!(second.mutation("r").acked_through, 1);
        assert_eq!(second.mutation("r").seq, 2);
        drop(second);
        assert_eq!(mutations.begin().mutation("r").acked_through, 2);
    }

    #[test]
    fn a_forgotten_session_is_followed_by_a_new_one_that_starts_afresh() {
        let mutations = Mutations::new();
        let (old, other) = (mutations.begin(), mutations.begin());
        mutations.renew(&old);
        let new = mutations.begin();
        assert_eq!((new.seq, new.mutation("r").acked_through), (1, 0));
        assert_ne!(new.mutation("r").session, old.mutation("r").session);
        assert_eq!(other.mutation("r").seq, 2, "what is under way keeps its name");
        mutations.renew(&other);
        drop(old);
        drop(other);
        assert_eq!(mutations.begin().seq, 2, "the session is renewed once, and old tickets do not touch it");
    }
}
