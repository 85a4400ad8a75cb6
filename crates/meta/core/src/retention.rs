//! When the leader empties the trash. No wall clock decides that: a clock that is set ahead, on one host or on all, must
//! not delete data. Retention is running time that a leader has measured on its monotonic clock.
//!
//! From cluster version 4 on, leaders add what they measure to a replicated counter. Before, the measurement is only in
//! the leader's memory, so it starts again with each leader. Either way a volume is kept longer, never shorter.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::meta::command::Payload;
use cairn_proto::meta::purge_trash_request::What;
use cairn_proto::meta::{AdvanceUptime, PurgeTrashRequest, Volume, VolumeRef, volume_ref};
use cairn_types::{Feature, VolumeId};

use crate::machine::Machine;
use crate::refusal::Corrupt;
use crate::state::StateRead;
use crate::trash::{of_trash, retention_s};
use crate::volume::trashed;

/// How often measured time is committed while the trash is not empty. A change of leader loses at most this much.
const COMMIT_INTERVAL_S: u64 = 60;
/// A listing shows the stored expiry time while the estimate is this close to it.
const ESTIMATE_TOLERANCE_S: u64 = 2 * COMMIT_INTERVAL_S;

/// What one member has measured.
#[derive(Debug, Default)]
pub struct RetentionTimer {
    measurement: Option<Measurement>,
    /// Before cluster version 4: when the retention of each entry of the trash ends, on the monotonic clock.
    deadlines: BTreeMap<(u64, VolumeId), Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    /// The uptime counter had this value at `since`.
    from_s: u64,
    since: Duration,
    /// The seconds in the last proposal.
    proposed_s: u64,
}

impl RetentionTimer {
    /// The command that the leader should propose, if any. `now` is monotonic time from any fixed origin.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn poll(
        &mut self,
        machine: &Machine,
        state: &dyn StateRead,
        now: Duration,
    ) -> Result<Option<Payload>, Corrupt> {
        match machine.map.allows(Feature::ObservedRetention) {
            true => Ok(self.advance(machine, now).map(Payload::AdvanceUptime)),
            false => Ok(self.expired(machine, state, now)?.map(Payload::PurgeTrash)),
        }
    }

    fn advance(&mut self, machine: &Machine, now: Duration) -> Option<AdvanceUptime> {
        let previous = self.measurement.take();
        let (earliest_s, _) = *machine.trash_by_uptime.first()?;
        let from_s = machine.cluster.uptime_s;
        let since = match previous {
            Some(previous) if previous.from_s == from_s => previous.since,
            Some(Measurement { from_s: before_s, since, proposed_s }) if before_s + proposed_s == from_s => {
                since + Duration::from_secs(proposed_s)
            }
            _ => now,
        };
        let elapsed_s = now.saturating_sub(since).as_secs();
        let due = elapsed_s >= COMMIT_INTERVAL_S || earliest_s <= from_s + elapsed_s;
        self.measurement = Some(Measurement { from_s, since, proposed_s: if due { elapsed_s } else { 0 } });
        due.then_some(AdvanceUptime { from_s, elapsed_s })
    }

    fn expired(
        &mut self,
        machine: &Machine,
        state: &dyn StateRead,
        now: Duration,
    ) -> Result<Option<PurgeTrashRequest>, Corrupt> {
        self.deadlines.retain(|entry, _| machine.trash.contains(entry));
        for entry in &machine.trash {
            if !self.deadlines.contains_key(entry) {
                let seconds = retention_s(trashed(&of_trash(state, entry.1)?).unwrap_or_default());
                self.deadlines.insert(*entry, now + Duration::from_secs(seconds));
            }
        }
        let first = self.deadlines.iter().find(|(_, deadline)| **deadline <= now);
        Ok(first.map(|((_, id), _)| {
            let volume = VolumeRef { by: Some(volume_ref::By::Id(id.0)) };
            PurgeTrashRequest { mutation: None, what: Some(What::Volume(volume)) }
        }))
    }
}

/// For a reply: sets the expiry time of a volume in the trash to when it will be purged if the cluster keeps running.
/// `now_s` is the answering member's wall clock.
pub fn estimate_expiry(machine: &Machine, volume: &mut Volume, now_s: u64) {
    let Some(trashed) = volume.trashed.as_mut().filter(|_| machine.map.allows(Feature::ObservedRetention)) else {
        return;
    };
    let left_s = match trashed.expires_at_uptime_s {
        0 => retention_s(*trashed),
        at_s => at_s.saturating_sub(machine.cluster.uptime_s),
    };
    if (now_s + left_s).abs_diff(trashed.expires_at_s) > ESTIMATE_TOLERANCE_S {
        trashed.expires_at_s = now_s + left_s;
    }
}
