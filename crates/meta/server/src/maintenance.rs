//! The leader's background work: marking OSDs out that have been down too long, balancing PGs a few at a time, and purging
//! expired volumes from the trash. `meta-core` decides what is due; this module only decides when to check.

use std::time::Duration;

use cairn_meta_core::moves;
use cairn_meta_core::retention::RetentionTimer;
use cairn_proto::meta::command::Payload;
use cairn_types::Epoch;
use tokio::time::Instant;

use crate::clock;
use crate::gateway::Gateway;

/// Interval between checks.
const PAUSE: Duration = Duration::from_secs(2);

/// The state of the leader's background work.
#[derive(Default)]
pub(crate) struct Maintenance {
    asked: Option<Instant>,
    /// An epoch at which there was nothing to balance.
    even: Option<Epoch>,
    /// The origin of the retention timer's clock.
    started: Option<Instant>,
    retention: RetentionTimer,
}

impl Maintenance {
    /// The command that is due, if any.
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
