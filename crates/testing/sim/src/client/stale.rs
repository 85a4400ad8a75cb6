//! A faulty client that writes with a stale snapshot context.
//!
//! The client core never does this: a snapshot becomes complete only after every writer has reported that it has no
//! older write in flight. The OSDs must not rely on that, because a write that they accept changes the snapshot (I15).

use cairn_types::io::{ClientReply, ClientRequest, Refusal};
use cairn_types::{SessionId, SnapId};

use super::ClientHost;
use crate::bus::{Bus, Nanos, SECOND};
use crate::scripts::STALE_REFUSED;

/// Time for the client's last snapshot commands to take effect. Deleting a snapshot lowers the oldest valid context, so
/// an OSD would be right to accept a copy that races with a deletion.
const SETTLE: Nanos = SECOND;

impl ClientHost {
    pub(crate) fn begin_stale_writes(&mut self, now: Nanos) {
        self.profile.snapshots = 0;
        self.stale_from = Some(now + SETTLE);
    }

    /// The same write, aimed at the top layer of the newest complete snapshot. It has its own session, so that it is
    /// not taken for a duplicate and the core ignores its reply.
    pub(super) fn stale_copy(&self, now: Nanos, request: &ClientRequest) -> Option<ClientRequest> {
        if self.stale_from.is_none_or(|from| now < from) || !request.op.is_write() {
            return None;
        }
        let stale = self.map.volumes.get(&request.volume)?.oldest_context().0.checked_sub(1)?;
        let mut copy = ClientRequest { snap_context: SnapId(stale), ..request.clone() };
        copy.id.session = SessionId(!self.session);
        Some(copy)
    }

    /// Only counts. A copy that is accepted is left to the checks of snapshot contents.
    pub(super) fn count_stale_reply(&self, bus: &mut Bus, reply: &ClientReply) {
        if reply.id.session == SessionId(!self.session) && reply.result == Err(Refusal::StaleSnapContext) {
            bus.stats.sometimes(STALE_REFUSED);
        }
    }
}
