//! The primary's view of the other members: each one's log position, and what must still be sent to it.

use cairn_types::peer::{LogPoint, LogReport, PgMessage};
use cairn_types::{Incarnation, OsdId};

use super::recover::Recovery;
use super::{Ctx, Pg};
use crate::Time;

/// A message is resent after this long without a reply.
pub(super) const RESEND_MS: u64 = 300;
/// Minimum interval between resends that a gap triggers.
const GAP_MS: u64 = 20;
/// A member whose oldest unacknowledged entry is older than this stalls the PG and is removed from the in-sync set.
const STALLED_MS: u64 = 1500;
/// No more entries are added to a message with this many payload bytes. Even with the largest entry (4 MiB) last it fits in a
/// frame, and many small messages can share a frame.
const MESSAGE_BYTES: usize = 64 << 10;
/// Maximum committed data retained for lagging members outside the in-sync set.
const LAG_BYTES: usize = 16 << 20;
/// Backoff before contacting a member that fell behind or was removed as too slow.
pub(super) const BACKOFF_MS: u64 = 1000;

/// The replication state of one member.
#[derive(Debug)]
pub(super) enum Step {
    /// Not contacted in this attempt.
    Fresh,
    /// Queried for its log end.
    Asked,
    /// It has reported, and its log does not change until it is aligned.
    Reported(LogReport),
    /// Told to continue from this point.
    Starting { at: LogPoint, message: Box<PgMessage> },
    /// It receives entries as they are appended.
    Streaming,
}

/// The primary's state for one other member.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) incarnation: Incarnation,
    /// Numbers the primary's current exchange with this member, so that replies to an earlier one are ignored.
    pub(super) attempt: u64,
    pub(super) step: Step,
    /// The highest position that it has acknowledged as persisted, in this attempt or an earlier one.
    pub(super) acked: u64,
    /// The highest position sent.
    sent: u64,
    /// When the last query or resend went to it. The resend timer runs from here.
    said_at: Time,
    /// When it began to owe a reply, or last made progress.
    owes_since: Option<Time>,
    /// When sending last restarted from an earlier position, because it reported a gap.
    went_back_at: Time,
    /// The commit point last sent to it.
    told_commit: u64,
    /// Its log or its content contradicts what it acknowledged: it must leave the in-sync set.
    pub(super) corrupt: bool,
    pub(super) recovery: Option<Recovery>,
    /// It is not contacted before this time.
    backoff_until: Time,
}

impl Member {
    pub(super) fn new(now: Time, incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            attempt: 0,
            step: Step::Fresh,
            acked: 0,
            sent: 0,
            said_at: now,
            owes_since: None,
            went_back_at: Time(0),
            told_commit: 0,
            corrupt: false,
            recovery: None,
            backoff_until: Time(0),
        }
    }

    pub(super) fn is_streaming(&self) -> bool {
        matches!(self.step, Step::Streaming)
    }

    /// Starts over with this member, after a backoff if the member was at fault.
    pub(super) fn reset(&mut self, now: Time, backoff_ms: u64) {
        self.step = Step::Fresh;
        self.recovery = None;
        self.backoff_until = now.plus_ms(backoff_ms);
        self.owes_since = None;
    }

    /// Whether it has owed a reply for too long.
    pub(super) fn is_stalled(&self, now: Time) -> bool {
        self.owes_since.is_some_and(|since| now.ms_since(since) >= STALLED_MS)
    }

    /// Whether it is not streaming or has unacknowledged entries. Used only by an injected bug.
    pub(super) fn is_behind(&self) -> bool {
        !self.is_streaming() || self.acked < self.sent
    }

    /// The position after which it needs entries, if it is streaming or about to.
    fn needs_after(&self) -> Option<u64> {
        match &self.step {
            Step::Streaming => Some(self.acked),
            Step::Starting { at, .. } => Some(at.seq()),
            Step::Fresh | Step::Asked | Step::Reported(_) => None,
        }
    }

    /// Marks unacknowledged entries as unsent.
    pub(super) fn send_again(&mut self) {
        self.sent = self.acked;
    }
}

impl Pg {
    /// Queries members that were not contacted yet, and discards the state of their earlier incarnations.
    pub(super) fn query_members(&mut self, ctx: &mut Ctx<'_>) {
        let (id, c) = (self.id, self.config.c);
        let unfit: Vec<_> = self.others().filter(|osd| self.is_unfit(ctx, *osd)).collect();
        let isr = &self.config.isr;
        let Some(primary) = &mut self.primary else { return };
        for (osd, member) in &mut primary.members {
            if unfit.contains(osd) {
                member.reset(ctx.now, 0);
                continue;
            }
            let incarnation = ctx.peers.incarnation(*osd);
            if member.incarnation != incarnation {
                member.incarnation = incarnation;
                member.reset(ctx.now, 0);
            }
            let ready = matches!(member.step, Step::Fresh) && ctx.now >= member.backoff_until;
            let there = !ctx.peers.is_down(ctx.now, *osd) || isr.contains(osd) && ctx.peers.is_reachable(ctx.now, *osd);
            if ready && there {
                member.attempt = ctx.next_attempt();
                member.step = Step::Asked;
                member.said_at = ctx.now;
                member.owes_since = Some(ctx.now);
                ctx.out.send(*osd, id, c, member.attempt, PgMessage::QueryLog);
            }
        }
    }

    /// Tells a member to continue from a point.
    pub(super) fn start_member(&mut self, ctx: &mut Ctx<'_>, osd: OsdId, at: LogPoint, message: PgMessage) {
        let (id, c) = (self.id, self.config.c);
        let Some(member) = self.primary.as_mut().and_then(|primary| primary.members.get_mut(&osd)) else { return };
        ctx.out.send(osd, id, c, member.attempt, message.clone());
        member.step = Step::Starting { at, message: Box::new(message) };
        member.said_at = ctx.now;
        member.owes_since = Some(ctx.now);
    }

    /// Handles a member's report of its log end.
    pub(super) fn handle_report(&mut self, _ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, report: LogReport) {
        let Some(member) = self.primary.as_mut().and_then(|primary| primary.members.get_mut(&from)) else { return };
        if member.attempt == attempt && matches!(member.step, Step::Asked) {
            member.step = Step::Reported(report);
            member.owes_since = None;
        }
    }

    /// Handles a member's acknowledgement of its durable position.
    pub(super) fn handle_ack(&mut self, ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, point: LogPoint, gap: bool) {
        let Some(member) = self.primary.as_mut().and_then(|primary| primary.members.get_mut(&from)) else { return };
        if member.attempt != attempt {
            return;
        }
        match &member.step {
            Step::Starting { at, .. } if point == *at || (point.seq() > at.seq() && self.log.holds(point)) => {
                member.step = Step::Streaming;
                member.acked = point.seq();
                member.sent = point.seq();
                member.owes_since = None;
            }
            Step::Streaming if point.seq() > self.log.end().seq() => member.reset(ctx.now, 0),
            Step::Streaming if point.seq() > self.log.base().seq() && !self.log.holds(point) => {
                // It persisted a different entry at this position: its log has diverged.
                member.reset(ctx.now, 0);
            }
            Step::Streaming => {
                if point.seq() > member.acked {
                    member.acked = point.seq();
                    member.sent = member.sent.max(member.acked);
                    member.owes_since = None;
                }
                if gap && point.seq() >= member.acked && ctx.now.ms_since(member.went_back_at) >= GAP_MS {
                    member.went_back_at = ctx.now;
                    member.send_again();
                }
            }
            Step::Fresh | Step::Asked | Step::Reported(_) | Step::Starting { .. } => {}
        }
    }

    /// Sends every streaming member what it was not sent yet.
    pub(super) fn stream(&mut self, ctx: &mut Ctx<'_>) {
        let (id, c, commit, end) = (self.id, self.config.c, self.log.commit(), self.log.end().seq());
        let Some(primary) = &mut self.primary else { return };
        for (osd, member) in primary.members.iter_mut().filter(|(_, member)| member.is_streaming()) {
            if member.acked >= end {
                member.owes_since = None;
            } else if member.owes_since.is_none() {
                member.owes_since = Some(ctx.now);
            }
            while member.sent < end {
                let mut entries = Vec::with_capacity(1);
                let mut bytes = 0;
                for retained in self.log.after(member.sent) {
                    let Some(logged) = retained.logged() else { break };
                    bytes += logged.data.len();
                    entries.push(logged);
                    if bytes >= MESSAGE_BYTES || entries.len() >= cairn_types::peer::MAX_ENTRIES {
                        break;
                    }
                }
                if entries.is_empty() || member.sent < self.log.base().seq() {
                    // The entries it needs are no longer retained. Recover it from its dirty map.
                    member.reset(ctx.now, BACKOFF_MS);
                    break;
                }
                member.sent += entries.len() as u64;
                member.told_commit = commit;
                ctx.out.send(*osd, id, c, member.attempt, PgMessage::Replicate { commit, entries });
            }
            if member.is_streaming() && self.log.bytes_at_rest(member.told_commit) >= ctx.own.untold_bytes {
                member.told_commit = commit;
                ctx.out.send(*osd, id, c, member.attempt, PgMessage::Replicate { commit, entries: Vec::new() });
            }
        }
        self.release_data(ctx.now);
    }

    /// Entries after this position are still needed by a member that is streaming or about to.
    pub(super) fn needed_after(&self) -> u64 {
        let members = self.primary.iter().flat_map(|primary| primary.members.values());
        members.filter_map(Member::needs_after).min().unwrap_or(u64::MAX)
    }

    /// Drops the data of committed entries once no member needs it, or when it exceeds the limit.
    fn release_data(&mut self, now: Time) {
        let commit = self.log.commit();
        let Some(primary) = &mut self.primary else { return };
        let mut floor = commit;
        for member in primary.members.values_mut() {
            let Some(after) = member.needs_after().filter(|after| *after < commit) else { continue };
            if self.log.data_bytes() > LAG_BYTES {
                member.reset(now, BACKOFF_MS);
            } else {
                floor = floor.min(after);
            }
        }
        self.log.drop_data(floor);
    }

    /// Resends unanswered messages.
    pub(super) fn resend(&mut self, ctx: &mut Ctx<'_>) {
        let (id, c) = (self.id, self.config.c);
        let Some(primary) = &mut self.primary else { return };
        for (osd, member) in &mut primary.members {
            if ctx.now.ms_since(member.said_at) < RESEND_MS {
                continue;
            }
            member.said_at = ctx.now;
            match &member.step {
                Step::Asked => ctx.out.send(*osd, id, c, member.attempt, PgMessage::QueryLog),
                Step::Starting { message, .. } => ctx.out.send(*osd, id, c, member.attempt, (**message).clone()),
                Step::Streaming if member.owes_since.is_some_and(|since| ctx.now.ms_since(since) >= RESEND_MS) => {
                    member.send_again();
                }
                Step::Streaming | Step::Fresh | Step::Reported(_) => {}
            }
        }
        self.resend_pushes(ctx);
        self.resend_fetch(ctx);
    }

    /// The commit point to piggyback on a heartbeat, if the member has not been sent the current one.
    pub(crate) fn commit_update(&mut self, to: OsdId) -> Option<cairn_types::peer::PgCommit> {
        let (pg, c, commit) = (self.id, self.config.c, self.log.commit());
        let member = self.primary.as_mut()?.members.get_mut(&to)?;
        if !member.is_streaming() || member.told_commit >= commit {
            return None;
        }
        member.told_commit = commit;
        Some(cairn_types::peer::PgCommit { pg, c, attempt: member.attempt, commit })
    }
}
