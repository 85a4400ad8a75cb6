//! What the leader asks for by itself: OSDs that have been down for too long go out, uneven PGs are evened out, a few at
//! a time, and what has been in the trash for long enough is purged. Whether it is time is `meta-core`'s to say; here is
//! only when it is asked.

use std::time::Duration;

use cairn_meta_core::moves;
use cairn_meta_core::retention::RetentionTimer;
use cairn_proto::meta::command::Payload;
use cairn_types::Epoch;
use tokio::time::Instant;

use crate::clock;
use crate::gateway::Gateway;

/// Between questions.
const PAUSE: Duration = Duration::from_secs(2);

/// See the file's head.
#[derive(Default)]
pub(crate) struct Tended {
    asked: Option<Instant>,
    /// At this epoch there was nothing to even out.
    even: Option<Epoch>,
    /// The origin of the retention timer's clock.
    started: Option<Instant>,
    retention: RetentionTimer,
}

impl Tended {
    /// What is due, if anything is.
    pub(crate) async fn due(&mut self, gateway: &Gateway) -> Option<Payload> {
        if self.asked.is_some_and(|at| at.elapsed() < PAUSE) {
            return None;
        }
        self.asked = Some(Instant::now());
        let started = *self.started.get_or_insert_with(Instant::now);
        let (even, mut retention) = (self.even, std::mem::take(&mut self.retention));
        let answer = gateway.query_here(move |machine, state| {
            let epoch = machine.map().epoch;
            let purge = retention.poll(machine, state, started.elapsed())?;
            let due = if purge.is_some() { None } else { moves::due(machine, clock::now_s(), even != Some(epoch)) };
            Ok((epoch, retention, purge, due))
        });
        let (epoch, retention, purge, due) = answer.await.ok()?;
        self.retention = retention;
        if purge.is_some() {
            return purge;
        }
        self.even = due.is_none().then_some(epoch);
        due.map(Payload::ChangePlacement)
    }
}
