//! Recovery of returning members by the primary. A member whose log and dirty map are known gets a delta of dirty blocks; any
//! other gets a backfill in key order. Meanwhile it receives every new entry, so a push applies only to blocks that are still
//! missing.
//!
//! An interrupted backfill resumes at its cursor, under any primary that knows what has changed since:
//! `docs/decisions/0101-fills-go-on.md`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairn_types::io::ReadData;
use cairn_types::peer::{
    BackfillCursor, BlockSet, LogPoint, LogReport, MAX_DIRTY_OBJECTS, Missing, ObjectKey, PgMessage, Push, Run,
    StartRecovery,
};
use cairn_types::{BLOCK_SIZE, ObjectId, OsdId};

use super::changed::{Blocks, mark};
use super::member::Step;
use super::read::as_runs;
use super::{Ctx, ListFor, Pg, ReadFor};
use crate::Time;
use crate::output::ReadFailure;
use crate::planted::{Bug, planted};

/// Maximum bytes and ranges in one push. Each range is a separate read.
const PIECE: u32 = 512 << 10;
const RANGES: usize = 16;
/// A push is resent if it is not acknowledged within this time.
const RESEND_MS: u64 = 1000;
/// Retry delay for a range that could not be read locally.
const REREAD_MS: u64 = 500;

/// The content of one push, which becomes one transaction on the member.
#[derive(Debug)]
struct Piece {
    object: ObjectId,
    /// Offsets and lengths, ascending.
    ranges: Vec<(u32, u32)>,
    cursor: Option<BackfillCursor>,
}

impl Piece {
    fn bytes(&self) -> u32 {
        self.ranges.iter().map(|(_, len)| len).sum()
    }
}

/// How far one push has come.
#[derive(Debug)]
enum Stage {
    /// To be read, not before this instant.
    Waiting(Time),
    /// Ready once no read is `left` and position `after` is committed. No `runs` means that a read failed.
    Reading {
        left: usize,
        after: u64,
        runs: Option<Vec<Run>>,
    },
    Sent(Box<Push>, Time),
}

/// How far the listing of objects for a backfill has come.
#[derive(Debug)]
enum Backfill {
    /// The next listing begins here.
    After(Option<ObjectKey>),
    Listing,
}

/// The recovery of one member.
#[derive(Debug)]
pub(super) struct Recovery {
    todo: VecDeque<Piece>,
    /// `None` if no objects remain to be listed, as in a delta recovery.
    fill: Option<Backfill>,
    /// Objects after the cursor that changed since the backfill was interrupted. The member must drop its copy even if the
    /// object no longer exists here and appears in no listing.
    changed: BTreeSet<ObjectKey>,
    next_id: u64,
    under_way: BTreeMap<u64, (Piece, Stage)>,
    /// Set when all pushes are durable. The member is complete once the entries that were uncommitted then are committed.
    barrier: Option<u64>,
}

impl Recovery {
    /// `cursor` is the backfill progress that the member reported.
    fn new(missing: &Missing, cursor: Option<ObjectKey>) -> Self {
        let mut todo = VecDeque::new();
        let mut changed = BTreeSet::new();
        let (blocks, fill) = match missing {
            Missing::Blocks(blocks) => (blocks.as_slice(), None),
            Missing::Everything => (&[][..], Some(Backfill::After(None))),
            Missing::Rest(blocks) => (blocks.as_slice(), Some(Backfill::After(cursor))),
        };
        for (object, blocks) in blocks {
            let key = ObjectKey::new(*object);
            if fill.is_some() && cursor.is_none_or(|cursor| key > cursor) {
                changed.insert(key);
            } else {
                blocks.ranges().for_each(|(offset, len)| cut(&mut todo, *object, offset, len, None));
            }
        }
        Self { todo, fill, changed, next_id: 0, under_way: BTreeMap::new(), barrier: None }
    }

    /// Whether the member has all data.
    pub(super) fn is_whole(&self, commit: u64) -> bool {
        self.barrier.is_some_and(|barrier| barrier <= commit)
    }
}

/// Splits a range into pieces; the last one carries the cursor. Small ranges of one object share a piece.
fn cut(todo: &mut VecDeque<Piece>, object: ObjectId, offset: u32, len: u32, cursor: Option<BackfillCursor>) {
    let mut at = offset;
    while at < offset + len {
        let piece = PIECE.min(offset + len - at);
        let last = at + piece == offset + len;
        let has_room =
            |open: &Piece| open.object == object && open.ranges.len() < RANGES && open.bytes() + piece <= PIECE;
        match todo.back_mut() {
            Some(open) if cursor.is_none() && has_room(open) => open.ranges.push((at, piece)),
            _ => todo.push_back(Piece { object, ranges: vec![(at, piece)], cursor: cursor.filter(|_| last) }),
        }
        at += piece;
    }
}

impl Pg {
    /// Starts recoveries that can start, and advances the running ones.
    pub(super) fn advance_recovery(&mut self, ctx: &mut Ctx<'_>) {
        if !self.primary.as_ref().is_some_and(|primary| primary.is_active()) {
            return;
        }
        let members = self.primary.iter().flat_map(|primary| primary.members.keys().copied());
        let outside = members.filter(|osd| !self.in_force().any(|isr| isr.contains(osd))).collect::<Vec<_>>();
        for osd in outside {
            self.begin(ctx, osd);
            self.continue_recovery(ctx, osd);
        }
    }

    fn begin(&mut self, ctx: &mut Ctx<'_>, osd: OsdId) {
        let member = self.primary.as_ref().and_then(|primary| primary.members.get(&osd));
        let Some(Step::Reported(report)) = member.map(|member| &member.step) else { return };
        if !ctx.out.reserve(self.id, osd, ctx.own.recoveries) {
            return;
        }
        let base = self.log.commit_point();
        let (rewind_to, missing) = self.missing_for(osd, report, base);
        let recovery = Recovery::new(&missing, report.filled.as_ref().map(|filled| filled.through));
        if !matches!(missing, Missing::Blocks(_)) {
            // Its old copy is useless as a base. While it is tracked as absent it does not count as backfilling, and changes
            // would not be recorded for resuming an interrupted backfill.
            self.absents.forget(osd);
        }
        let dups = self.duplicates.snapshot(base.seq());
        let absent = self.absents.snapshot(osd);
        let start = StartRecovery { rewind_to, base, missing, dups, absent };
        self.start_member(ctx, osd, base, PgMessage::StartRecovery(Box::new(start)));
        if let Some(member) = self.primary.as_mut().and_then(|primary| primary.members.get_mut(&osd)) {
            member.recovery = Some(recovery);
        }
    }

    /// Chooses between delta and backfill. A delta needs a point that both logs have, at or above the member's commit point,
    /// and a dirty map that goes back at least that far.
    fn missing_for(&self, osd: OsdId, report: &LogReport, base: LogPoint) -> (LogPoint, Missing) {
        if let Some(blocks) = self.backfill_remainder(report, base) {
            return (report.commit, Missing::Rest(blocks));
        }
        let everything = (base, Missing::Everything);
        let Some(absent) = self.absents.of(osd).filter(|_| report.usable) else { return everything };
        let Some(floor) = absent.anchor.first().map(LogPoint::seq) else { return everything };
        let points = report.tail.iter().rev().chain([&report.commit]);
        let mut shared = points.filter(|point| point.seq() >= floor && point.seq() <= base.seq());
        let careless = planted(Bug::KeepDivergedEnd);
        match shared.find(|point| careless || self.log.holds(**point) || absent.anchor.contains(point)) {
            Some(at) => {
                let dirty = absent.dirty.iter().map(|(object, blocks)| (*object, blocks.clone()));
                (*at, Missing::Blocks(dirty.collect()))
            }
            None => everything,
        }
    }

    /// What a member is missing besides everything after its cursor: the blocks it reports, and those changed since its
    /// commit point. `None` if no backfill was interrupted or the changes are unknown.
    fn backfill_remainder(&self, report: &LogReport, base: LogPoint) -> Option<Vec<(ObjectId, BlockSet)>> {
        let filled = report.filled.as_ref().filter(|_| report.commit.seq() <= base.seq())?;
        let mut lacking: Blocks = filled.missing.iter().cloned().collect();
        if !self.log.holds(report.commit) {
            for (object, blocks) in self.changed.since(report.commit, self.log.base())? {
                lacking.entry(*object).or_default().merge(blocks);
            }
        }
        let since = self.log.after(report.commit.seq()).take_while(|retained| retained.entry.version.seq <= base.seq());
        since.for_each(|retained| mark(&mut lacking, &retained.entry, self.object_size));
        (lacking.len() <= MAX_DIRTY_OBJECTS).then(|| lacking.into_iter().collect())
    }

    fn continue_recovery(&mut self, ctx: &mut Ctx<'_>, osd: OsdId) {
        let (id, c, commit, end) = (self.id, self.config.c, self.log.commit(), self.log.end().seq());
        let member = self.primary.as_mut().and_then(|primary| primary.members.get_mut(&osd));
        let Some(member) = member.filter(|member| member.is_streaming()) else { return };
        let attempt = member.attempt;
        let Some(recovery) = member.recovery.as_mut().filter(|recovery| recovery.barrier.is_none()) else { return };
        while recovery.under_way.len() < ctx.own.recovery_window {
            let Some(piece) = recovery.todo.pop_front() else { break };
            recovery.under_way.insert(recovery.next_id, (piece, Stage::Waiting(Time(0))));
            recovery.next_id += 1;
        }
        if recovery.todo.is_empty()
            && let Some(Backfill::After(after)) = recovery.fill
        {
            recovery.fill = Some(Backfill::Listing);
            ctx.out.list(id, after, ctx.own.page, ListFor::Backfill { to: osd, attempt });
        }
        let mut wanted = Vec::new();
        for (push, (piece, stage)) in &mut recovery.under_way {
            if !matches!(stage, Stage::Waiting(at) if *at <= ctx.now) {
                continue;
            }
            let (object, before) = (piece.object, wanted.len());
            let lacking = piece.ranges.iter().filter(|(offset, len)| self.missing.lacks(object, *offset, *len));
            wanted.extend(lacking.map(|(offset, len)| (object, *offset, *len)));
            *stage = if wanted.len() > before {
                Stage::Waiting(ctx.now.plus_ms(REREAD_MS))
            } else if !piece.ranges.is_empty()
                && let Err(later) = ctx.out.throttle.take(ctx.now, piece.bytes(), ctx.map.settings.client_latency_ms)
            {
                Stage::Waiting(later)
            } else {
                for &(offset, len) in &piece.ranges {
                    ctx.out.read(
                        ctx.now,
                        id,
                        object,
                        (offset, len),
                        ReadFor::Push { to: osd, attempt, id: *push, offset },
                    );
                }
                Stage::Reading { left: piece.ranges.len(), after: 0, runs: Some(Vec::new()) }
            };
        }
        // Send pushes in order, because the member accepts them only in order.
        for (push, (piece, stage)) in &mut recovery.under_way {
            match stage {
                Stage::Reading { left: 0, after, runs: Some(runs) } if *after <= commit => {
                    let mut runs = std::mem::take(runs);
                    runs.sort_unstable_by_key(|run| run.offset);
                    let push = Push { id: *push, object: piece.object, runs, cursor: piece.cursor };
                    ctx.out.send(osd, id, c, attempt, PgMessage::Push(push.clone()));
                    *stage = Stage::Sent(Box::new(push), ctx.now);
                }
                Stage::Sent(..) => {}
                Stage::Waiting(_) | Stage::Reading { .. } => break,
            }
        }
        if recovery.todo.is_empty() && recovery.under_way.is_empty() && recovery.fill.is_none() {
            recovery.barrier = Some(end);
            ctx.out.keep_reservations(|pg, member| (pg, member) != (id, osd));
        }
        for (object, offset, len) in wanted {
            self.repair.wait_for(object, &self.missing.lacking(object, offset, len), None);
        }
    }

    fn recovery_of(&mut self, osd: OsdId, attempt: u64) -> Option<&mut Recovery> {
        let member = self.primary.as_mut()?.members.get_mut(&osd)?;
        if member.attempt == attempt { member.recovery.as_mut() } else { None }
    }

    /// Handles the read of one range of a push.
    pub(super) fn push_read_done(
        &mut self,
        to: OsdId,
        attempt: u64,
        id: u64,
        offset: u32,
        result: Result<ReadData, ReadFailure>,
    ) {
        let Some((piece, _)) = self.recovery_of(to, attempt).and_then(|r| r.under_way.get(&id)) else { return };
        let object = piece.object;
        let open = match &result {
            Ok(data) => self.log.touched_by(object, offset, data.blocks.len() as u32 * BLOCK_SIZE),
            Err(ReadFailure::Corrupt { offsets }) => {
                self.miss_unreadable(object, offsets);
                None
            }
        };
        let Some((_, stage)) = self.recovery_of(to, attempt).and_then(|r| r.under_way.get_mut(&id)) else { return };
        let Stage::Reading { left, after, runs } = stage else { return };
        *left -= 1;
        *after = open.unwrap_or(0).max(*after);
        match (runs.as_mut(), result) {
            (Some(runs), Ok(data)) => runs.extend(as_runs(&data, offset)),
            _ if *left > 0 => *runs = None,
            _ => *stage = Stage::Waiting(Time(0)),
        }
    }

    /// Handles one page of objects for a backfill, in key order.
    pub(super) fn backfill_listed(&mut self, ctx: &Ctx<'_>, to: OsdId, attempt: u64, objects: Vec<ObjectId>) {
        let size = self.object_size;
        let Some(recovery) = self.recovery_of(to, attempt) else { return };
        let at_end = objects.len() < ctx.own.page;
        let mut page = objects.into_iter().map(ObjectKey::new).collect::<BTreeSet<_>>();
        let last = page.last().copied();
        let (mut within, later) = std::mem::take(&mut recovery.changed)
            .into_iter()
            .partition::<BTreeSet<_>, _>(|key| at_end || last.is_some_and(|last| *key <= last));
        recovery.changed = later;
        page.append(&mut within);
        for key in page {
            cut(&mut recovery.todo, key.object(), 0, size, Some(BackfillCursor::Through(key)));
        }
        if at_end {
            recovery.fill = None;
            let nothing = ObjectId {
                pool: cairn_types::PoolId(0),
                volume: cairn_types::VolumeId(0),
                index: 0,
                snapshot: cairn_types::SnapId::HEAD,
            };
            let end = Piece { object: nothing, ranges: Vec::new(), cursor: Some(BackfillCursor::End) };
            recovery.todo.push_back(end);
        } else {
            recovery.fill = Some(Backfill::After(last));
        }
    }

    /// Handles the member's acknowledgement that all pushes up to this one are durable.
    pub(super) fn handle_push_ack(&mut self, _ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, id: u64) {
        if let Some(recovery) = self.recovery_of(from, attempt) {
            recovery.under_way = recovery.under_way.split_off(&(id + 1));
        }
    }

    /// Sends pushes again that were not acknowledged.
    pub(super) fn resend_pushes(&mut self, ctx: &mut Ctx<'_>) {
        let (id, c) = (self.id, self.config.c);
        let Some(primary) = &mut self.primary else { return };
        for (osd, member) in &mut primary.members {
            let attempt = member.attempt;
            let Some(recovery) = &mut member.recovery else { continue };
            for (_, stage) in recovery.under_way.values_mut() {
                if let Stage::Sent(push, at) = stage
                    && ctx.now.ms_since(*at) >= RESEND_MS
                {
                    *at = ctx.now;
                    ctx.out.send(*osd, id, c, attempt, PgMessage::Push((**push).clone()));
                }
            }
        }
    }

    /// The members being recovered.
    pub(crate) fn recovering(&self) -> Vec<OsdId> {
        let members = self.primary.iter().flat_map(|primary| &primary.members);
        let under_way = members.filter(|(_, m)| m.recovery.as_ref().is_some_and(|r| r.barrier.is_none()));
        under_way.map(|(osd, _)| *osd).collect()
    }

    /// The primary's next timer, if any.
    pub(super) fn primary_deadline(&self, ctx: &Ctx<'_>) -> Option<Time> {
        let quiesce = self.primary.as_ref().and_then(|primary| primary.quiesce.deadline());
        let due = self.activation_deadline().into_iter().chain(self.proposal_deadline()).chain(quiesce);
        due.filter(|at| *at > ctx.now).min()
    }
}
