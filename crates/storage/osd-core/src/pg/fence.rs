//! Fencing: refuses the I/O of a client whose attachment has ended. Each attachment of a volume has a generation number, and
//! the cluster map lists the valid ones.
//!
//! A request or entry is accepted only if its attachment generation is in the volume's valid set at this OSD's epoch (I8 in
//! `docs/design/replication.md`). An unknown generation waits for the map. One that left the set is refused by the primary
//! and by every replica.
//!
//! A replica's refusal leaves the primary with an entry that can never be committed. Once the primary's own map fences that
//! entry, the primary commits only the entries before it, proposes a new configuration, and truncates its log there.
//!
//! `planted(Bug::..)` is true only in test builds that inject that bug, to prove that the simulation detects it.

use cairn_types::io::{ClientOp, ClientRequest, Refusal};
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::peer::{EntryOp, LogEntry, Logged};
use cairn_types::{ConfVersion, Epoch, OsdId, PgId, SnapId};

use super::log::RetainedEntry;
use super::record;
use super::{Ctx, Pg};
use crate::output::Output;
use crate::planted::{Bug, planted};

/// Whether a request's generation is valid at this map.
pub(super) fn admit(map: &ClusterMap, request: &ClientRequest) -> Result<(), Refusal> {
    if planted(Bug::NoFence) {
        return Ok(());
    }
    let Some(fence) = map.volumes.get(&request.volume) else { return Err(Refusal::Fenced) };
    if fence.purging || fence.pool != request.pg.pool {
        return Err(Refusal::Fenced);
    }
    // A snapshot never changes, so reading it needs no attachment.
    let view = request.op.object().snapshot;
    let is_known = |snapshot| fence.snapshots.get(&snapshot) == Some(&SnapPhase::Ready);
    if let ClientOp::Status { since, .. } = request.op
        && since != SnapId(0)
        && !is_known(since)
    {
        return Err(Refusal::NoSnapshot);
    }
    // A block status query returns no data, so it needs no attachment.
    if matches!(request.op, ClientOp::Status { .. }) && view == SnapId::HEAD {
        return Ok(());
    }
    if !request.op.is_write() && view != SnapId::HEAD {
        return if is_known(view) { Ok(()) } else { Err(Refusal::NoSnapshot) };
    }
    if !fence.generations.contains(&request.generation) {
        return Err(Refusal::Fenced);
    }
    if !request.op.is_write() {
        return Ok(());
    }
    if fence.read_only.contains(&request.generation) {
        return Err(Refusal::ReadOnly);
    }
    // A writer with an older context does not know of a completed snapshot, and would modify it (I15).
    if request.snap_context < fence.oldest_context() && !planted(Bug::AcceptStaleContext) {
        return Err(Refusal::StaleSnapContext);
    }
    Ok(())
}

/// Whether the request reads or changes the data of an encrypted volume. Block status needs no key.
pub(crate) fn needs_key(map: &ClusterMap, request: &ClientRequest) -> bool {
    !matches!(request.op, ClientOp::Status { .. })
        && map.volumes.get(&request.volume).is_some_and(|fence| fence.encrypted)
}

/// Whether an entry's generation is no longer valid in this map. The primary's internal entries have no generation.
pub(super) fn is_fenced(map: &ClusterMap, entry: &LogEntry) -> bool {
    entry.generation.0 != 0
        && !planted(Bug::NoFence)
        && !map.volumes.get(&entry.volume()).is_some_and(|fence| fence.generations.contains(&entry.generation))
}

impl Pg {
    /// Reacts to changes of the valid generations in a newer map.
    pub(super) fn follow_fences(&mut self, ctx: &mut Ctx<'_>) {
        for session in self.duplicates.drop_fenced(ctx.map) {
            self.dropped.push(record::session(session, None));
        }
        let commit = self.log.commit();
        let fenced = self.log.after(commit).find(|retained| is_fenced(ctx.map, &retained.entry));
        let fenced = fenced.map(|retained| retained.entry.version.seq);
        if let (Some(primary), Some(seq)) = (&mut self.primary, fenced)
            && primary.is_active()
            && primary.knows_commit
        {
            primary.cut_above = Some(primary.cut_above.map_or(seq - 1, |earlier| earlier.min(seq - 1)));
        }
    }

    /// Handles a member's permanent refusal of a fenced entry.
    pub(super) fn handle_fenced(&mut self, ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, seq: u64, epoch: Epoch) {
        let known = self.primary.as_ref().and_then(|primary| primary.members.get(&from));
        if known.is_none_or(|member| member.attempt != attempt || !member.is_streaming()) || seq <= self.log.commit() {
            return;
        }
        if epoch > ctx.map.epoch {
            ctx.out.push(Output::NeedMap { epoch });
        } else if !self.primary.as_ref().is_some_and(|primary| primary.is_active()) {
            // This map fences inherited entries: choose the log again, without them.
            self.activate_again(ctx);
        }
    }

    /// Truncates the log before the first fenced entry above `floor`. Requests of valid generations whose entries are
    /// truncated are queued again.
    pub(super) fn cut_fenced(&mut self, ctx: &mut Ctx<'_>, floor: u64) {
        let fenced = self.log.after(floor).find(|retained| is_fenced(ctx.map, &retained.entry));
        if let Some(seq) = fenced.map(|retained| retained.entry.version.seq) {
            self.cut_back(ctx, seq - 1);
        }
    }

    /// Truncates the primary's own log and handles the clients that wait for the removed entries.
    pub(super) fn cut_back(&mut self, ctx: &mut Ctx<'_>, keep_through: u64) {
        let removed = self.rewind(ctx, keep_through);
        let Some(primary) = &mut self.primary else { return };
        primary.join = primary.join.carry_over();
        primary.release_bytes_above(ctx.out, keep_through);
        let mut waiting = primary.waiting.split_off(&(keep_through + 1));
        for retained in removed {
            for (conn, id) in waiting.remove(&retained.entry.version.seq).unwrap_or_default() {
                match as_request(&retained, self.id, self.config.c, ctx.map.epoch) {
                    Some(request) if !is_fenced(ctx.map, &retained.entry) => {
                        primary.queue.push_back((conn, request, ctx.now));
                    }
                    _ => ctx.out.reply(conn, id, Err(Refusal::Fenced)),
                }
            }
        }
    }
}

/// The request that an entry was made from.
fn as_request(retained: &RetainedEntry, pg: PgId, config_version: ConfVersion, epoch: Epoch) -> Option<ClientRequest> {
    let Logged { entry, data } = retained.logged()?;
    let volume = entry.volume();
    let op = match entry.op {
        // The primary's internal entries have no request.
        _ if entry.generation.0 == 0 => return None,
        EntryOp::Write { object, offset, checksums } => {
            ClientOp::Write { object: object.at(SnapId::HEAD), offset, data, checksums }
        }
        EntryOp::Zero { object, offset, len, unmap } => {
            ClientOp::Zero { object: object.at(SnapId::HEAD), offset, len, unmap }
        }
        EntryOp::Remove { .. } => return None,
    };
    Some(ClientRequest {
        id: entry.request,
        acked_through: entry.acked_through,
        trace: cairn_types::TraceId(0),
        pg,
        c: config_version,
        epoch,
        volume,
        generation: entry.generation,
        snap_context: entry.snap_context,
        op,
    })
}
