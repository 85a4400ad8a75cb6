//! A member's part in a scrub. It describes its copies of the next objects piece by piece, and on its own fetches from a peer
//! any block that it finds corrupt. The primary compares the descriptions; see `scrub`.

use std::collections::VecDeque;

use cairn_types::io::BlockState;
use cairn_types::peer::{BlockSet, EntryOp, PgMessage};
use cairn_types::scrub::{BlockCopy, MAX_SCRUB_OBJECTS, Mend, ScrubAsk, ScrubFound};
use cairn_types::{BLOCK_SIZE, ConfVersion, ObjectId, OsdId};

use super::read::ClientRead;
use super::{Ctx, ListFor, Pg};

/// Maximum bytes inspected in one read.
const PIECE: u32 = 512 << 10;

/// The purpose of an inspection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InspectFor {
    /// A client's block status request.
    Client { serial: u64, read: Box<ClientRead> },
    /// The scrub inspection with this serial number.
    Scrub { serial: u64 },
    /// The repair of this range, which needs the expected block states.
    Repair { c: ConfVersion, object: ObjectId, offset: u32 },
}

/// A scrub request in progress.
#[derive(Debug)]
pub(super) struct Inspection {
    serial: u64,
    from: OsdId,
    attempt: u64,
    ask: ScrubAsk,
    /// The log's end when the inspection began.
    at: u64,
    todo: VecDeque<ObjectId>,
    /// The blocks of the current object inspected so far.
    blocks: Vec<BlockCopy>,
    done: Vec<(ObjectId, Vec<BlockCopy>)>,
    /// The listing reached the PG's last object.
    end: bool,
}

impl Pg {
    /// Handles the primary's scrub request. A duplicate does not restart the inspection.
    pub(super) fn handle_scrub_ask(&mut self, ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, ask: ScrubAsk) {
        if self.replica.follows(attempt) {
            self.inspect(ctx, from, attempt, ask);
        }
    }

    /// Starts inspecting the local copies.
    pub(super) fn inspect(&mut self, ctx: &mut Ctx<'_>, from: OsdId, attempt: u64, ask: ScrubAsk) {
        let same = |known: &Inspection| (known.from, known.attempt, known.ask) == (from, attempt, ask);
        let able = self.usable && self.config.isr.contains(&self.me);
        if !able || ask.limit == 0 || self.inspection.as_ref().is_some_and(same) {
            return;
        }
        self.inspections += 1;
        let serial = self.inspections;
        self.inspection = Some(Inspection {
            serial,
            from,
            attempt,
            ask,
            // The result will include the log at least up to this position.
            at: self.log.end().seq(),
            todo: VecDeque::new(),
            blocks: Vec::new(),
            done: Vec::new(),
            end: false,
        });
        let limit = (ask.limit as usize).min(MAX_SCRUB_OBJECTS);
        ctx.out.list(self.id, ask.after, limit, ListFor::Inspect { serial });
    }

    /// Drops an inspection that was requested under another configuration.
    pub(super) fn forget_inspection(&mut self) {
        self.inspection = None;
    }

    /// Handles the list of objects to inspect.
    pub(super) fn inspect_listed(&mut self, ctx: &mut Ctx<'_>, serial: u64, objects: Vec<ObjectId>) {
        let Some(inspection) = self.inspection.as_mut().filter(|one| one.serial == serial) else { return };
        inspection.end = objects.len() < (inspection.ask.limit as usize).min(MAX_SCRUB_OBJECTS);
        inspection.todo = objects.into();
        self.inspect_on(ctx);
    }

    /// Inspects the next piece, or sends the result.
    fn inspect_on(&mut self, ctx: &mut Ctx<'_>) {
        let Some(inspection) = &mut self.inspection else { return };
        let offset = inspection.blocks.len() as u32 * BLOCK_SIZE;
        if let Some(object) = inspection.todo.front().copied().filter(|_| offset < self.object_size) {
            let range = (offset, PIECE.min(self.object_size - offset));
            let what = InspectFor::Scrub { serial: inspection.serial };
            return ctx.out.inspect(self.id, object, range, inspection.ask.deep, what);
        }
        if let Some(object) = inspection.todo.pop_front() {
            let mut blocks = std::mem::take(&mut inspection.blocks);
            let len = blocks.iter().rposition(|block| *block != BlockCopy::Absent).map_or(0, |last| last + 1);
            blocks.truncate(len);
            inspection.done.push((object, blocks));
            return self.inspect_on(ctx);
        }
        let Some(Inspection { from, attempt, ask, at, done, end, .. }) = self.inspection.take() else { return };
        let found = ScrubFound { id: ask.id, at, objects: done, end };
        if from == self.me {
            self.take_found(ctx, from, found);
        } else {
            ctx.out.send(from, self.id, self.config.c, attempt, PgMessage::ScrubFound(found));
        }
    }

    /// Handles the result for one piece.
    pub(super) fn piece_inspected(&mut self, ctx: &mut Ctx<'_>, serial: u64, copies: &[BlockCopy]) {
        let Some(inspection) = self.inspection.as_mut().filter(|one| one.serial == serial) else { return };
        let Some(object) = inspection.todo.front().copied() else { return };
        let (first, deep, since) = (inspection.blocks.len() as u32 * BLOCK_SIZE, inspection.ask.deep, inspection.at);
        inspection.blocks.extend(copies);
        if copies.is_empty() {
            // Blocks beyond the store's maximum object size are absent.
            inspection.blocks.resize((self.object_size / BLOCK_SIZE) as usize, BlockCopy::Absent);
        }
        self.note_copies(object, first, copies, (deep, since));
        self.inspect_on(ctx);
    }

    /// Marks corrupt blocks as missing, unless they were overwritten since. A block that was missing only because it was
    /// unreadable, and now reads correctly, is no longer missing.
    fn note_copies(&mut self, object: ObjectId, first: u32, copies: &[BlockCopy], (deep, since): (bool, u64)) {
        if !self.config.isr.contains(&self.me) {
            return;
        }
        let offset = |i: usize| first + i as u32 * BLOCK_SIZE;
        let bad = copies.iter().enumerate().filter(|(_, copy)| !copy.is_good()).map(|(i, _)| offset(i));
        let written =
            |at: &u32| self.log.after(since).any(|retained| retained.entry.op.touches(object, *at, BLOCK_SIZE));
        let bad = bad.filter(|at| !written(at)).collect::<Vec<_>>();
        if !bad.is_empty() {
            self.note_rotten(object, &bad);
        }
        let suspected = self.missing.lacking(object, first, copies.len() as u32 * BLOCK_SIZE);
        if !deep || suspected.is_empty() {
            return;
        }
        for (i, copy) in copies.iter().enumerate().filter(|(i, copy)| copy.is_good() && suspected.contains(offset(*i)))
        {
            let at = offset(i);
            let logged = self.logged_state(object, at);
            let certain = logged == copy.state() || (logged.is_none() && self.repair.is_suspect(object, at));
            // An uncommitted entry may still be truncated, which would expose the block below it.
            if certain && self.open_entry(object, at).is_none() {
                self.missing.found_good(object, at, BLOCK_SIZE);
            }
        }
    }

    /// Marks unreadable blocks of an in-sync member for repair from peers.
    pub(super) fn note_rotten(&mut self, object: ObjectId, offsets: &[u32]) {
        self.miss_unreadable(object, offsets);
        let mut set = BlockSet::default();
        offsets.iter().for_each(|at| set.insert(*at, BLOCK_SIZE));
        self.repair.wait_for(object, &set, None);
    }

    /// Marks unreadable blocks as missing.
    pub(super) fn miss_unreadable(&mut self, object: ObjectId, offsets: &[u32]) {
        let fresh = offsets.iter().copied().filter(|at| !self.missing.lacks(object, *at, BLOCK_SIZE));
        let fresh = fresh.collect::<Vec<_>>();
        if !fresh.is_empty() {
            self.missing.add(object, &fresh);
            self.repair.suspects(object, &fresh);
        }
    }

    /// Handles the primary's report that this member's index contradicts the log. The member checks that against its own log.
    pub(super) fn handle_mend(&mut self, attempt: u64, mend: &Mend) {
        if self.replica.follows(attempt) {
            self.mend(mend);
        }
    }

    /// See [`Pg::handle_mend`].
    pub(super) fn mend(&mut self, mend: &Mend) {
        let inside = |at: u32| at.is_multiple_of(BLOCK_SIZE) && at < self.object_size;
        let agreed = |(at, state): &&(u32, BlockState)| {
            let (at, state) = (*at, *state);
            inside(at)
                && self.logged_state(mend.object, at) == Some(state)
                && self.open_entry(mend.object, at).is_none()
        };
        let offsets = mend.blocks.iter().filter(agreed).map(|(at, _)| *at).collect::<Vec<_>>();
        if self.config.isr.contains(&self.me) && !offsets.is_empty() {
            self.note_rotten(mend.object, &offsets);
            offsets.iter().for_each(|at| self.repair.dispute(mend.object, *at));
        }
    }

    /// A block's state according to the newest retained committed entry; `None` if none touches it.
    pub(super) fn logged_state(&self, object: ObjectId, at: u32) -> Option<BlockState> {
        self.state_through(object, at, self.log.commit())
    }

    /// A block's state according to the retained entries up to `through`.
    pub(super) fn state_through(&self, object: ObjectId, at: u32, through: u64) -> Option<BlockState> {
        let retained = self.log.through(through).rev().map(|retained| &retained.entry);
        let entry = retained.into_iter().find(|entry| entry.op.touches(object, at, BLOCK_SIZE))?;
        Some(match &entry.op {
            EntryOp::Write { offset, checksums, .. } => {
                BlockState::Data { checksum: checksums[((at - offset) / BLOCK_SIZE) as usize] }
            }
            EntryOp::Zero { unmap: false, .. } => BlockState::Zero,
            EntryOp::Zero { unmap: true, .. } | EntryOp::Remove { .. } => BlockState::Absent,
        })
    }

    /// The position of an uncommitted entry that touches a block.
    pub(super) fn open_entry(&self, object: ObjectId, at: u32) -> Option<u64> {
        self.log.touched_by(object, at, BLOCK_SIZE)
    }
}
