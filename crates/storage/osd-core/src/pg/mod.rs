//! One placement group on one OSD: the state that all roles share, and event dispatch. `order` and `activate` implement the
//! primary, and `replica` the other members. `read`, `recover`, `propose`, `purge` and `join` are the primary's other tasks,
//! and `fence` checks generations.

mod absent;
mod activate;
mod changed;
mod config;
mod dups;
mod fence;
mod inspect;
mod join;
mod load;
mod log;
mod member;
mod missing;
mod order;
mod propose;
mod purge;
mod read;
mod record;
mod recover;
mod repair;
mod replica;
mod scrub;
mod split;
mod store;

use std::collections::VecDeque;

use cairn_types::io::{ClientRequest, ReadData};
use cairn_types::map::{Born, ClusterMap, PgConfig};
use cairn_types::peer::{PeerMessage, PgMessage, PgState, PgStatus, Room};
use cairn_types::scrub::BlockCopy;
use cairn_types::{ConfVersion, Epoch, Incarnation, ObjectId, OsdId, PgId};

use crate::Time;
use crate::backfills::BackfillSlots;
use crate::cleanup::Cleanup;
use crate::outbox::Outbox;
use crate::output::{Config, ConnId, ReadFailure};
use crate::peers::Peers;
use crate::planted::{Bug, planted};

pub(crate) use self::fence::needs_key;
pub(crate) use inspect::InspectFor;
pub use load::{LoadError, Remembered, remembered};
pub use log::BrokenLog;
pub use record::{BadRecord, check_record_versions};

/// Maximum number of peer messages per PG that wait for the map with their configuration.
const MAX_PARKED: usize = 128;

/// The OSD-wide state that a PG borrows for one event.
pub(crate) struct Ctx<'a> {
    pub(crate) now: Time,
    /// This OSD's settings.
    pub(crate) own: &'a Config,
    pub(crate) map: &'a ClusterMap,
    pub(crate) peers: &'a Peers,
    pub(crate) backfills: &'a mut BackfillSlots,
    pub(crate) cleanup: &'a Cleanup,
    pub(crate) out: &'a mut Outbox,
    /// Which writes this OSD's store has space for.
    pub(crate) room: Room,
    /// The store has no space for data.
    pub(crate) full: bool,
    /// Counter for the activations and queries of this incarnation.
    pub(crate) attempt_counter: &'a mut u64,
}

impl Ctx<'_> {
    /// An attempt number that is unique across all incarnations of this OSD.
    fn next_attempt(&mut self) -> u64 {
        *self.attempt_counter += 1;
        (self.own.incarnation.0 << 32) | *self.attempt_counter
    }
}

/// What becomes durable for a PG with a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Durable {
    /// This member's participation in this configuration.
    c: Option<ConfVersion>,
    /// The log: lineage and position.
    log: Option<(u64, u64)>,
    /// A push: attempt and push id.
    push: Option<(u64, u64)>,
    /// The removal of a batch of old objects, in this attempt.
    emptied: Option<u64>,
    /// A step of a split.
    split: bool,
}

impl Durable {
    pub(crate) fn is_split_step(self) -> bool {
        self.split
    }
}

/// The purpose of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadFor {
    /// A client.
    Client { serial: u64, read: read::ClientRead },
    /// A member that lacks the blocks.
    Push { to: OsdId, attempt: u64, id: u64, offset: u32 },
    /// A layer that is joined with the one below.
    Join { serial: u64, number: u64 },
    /// Another member, whose copy is bad.
    Pull { to: OsdId, attempt: u64, id: u64, object: ObjectId, offset: u32, len: u32 },
}

/// The purpose of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListFor {
    /// The backfill of a member, in this attempt.
    Backfill { to: OsdId, attempt: u64 },
    /// The removal of this member's own copy, in this attempt.
    Empty { attempt: u64 },
    /// The purge of deleted volumes. Numbered, because an abandoned listing may be followed by another.
    Purge { number: u64 },
    /// The joining of layers above deleted snapshots. Numbered for the same reason.
    Join { number: u64 },
    /// This member's part in a scrub.
    Inspect { serial: u64 },
}

/// The state of one PG on this OSD.
#[derive(Debug)]
pub(crate) struct Pg {
    id: PgId,
    me: OsdId,
    object_size: u32,
    size: usize,
    min_size: usize,
    /// The number of hash ranges of the pool, of which this PG is one.
    parts: u32,
    /// The progress of a split on this member.
    split: split::Split,
    /// The split that created this copy. Persisted in case the metadata service loses it.
    origin: Option<Born>,
    /// The configuration in force here: the newest one from a map.
    config: PgConfig,
    /// Time of the last configuration change, placement change or refused proposal.
    steady_since: Time,
    /// `config.c` is on this disk (I1).
    durable_c: ConfVersion,
    log: log::Log,
    /// The requests that were already executed, so that a resent one is not executed twice.
    duplicates: dups::DuplicateTable,
    /// What each member that left the in-sync set has missed.
    absents: absent::Absents,
    changed: changed::Changed,
    /// The blocks that this OSD's own copy lacks.
    missing: missing::Missing,
    /// The content up to the commit point is complete, except for what `missing` names.
    usable: bool,
    /// The keys of its records, if those were invalid at startup. The store keeps them, and a log, until a backfill starts.
    unread: Option<Vec<Vec<u8>>>,
    /// This incarnation has verified that no data of the PG remains since it was last a member.
    cleared: bool,
    /// The commit point last sent to the store.
    stored_commit: u64,
    /// When it was sent.
    stored_at: Time,
    primary: Option<Box<order::Primary>>,
    replica: replica::Replica,
    /// Repairs of this OSD's own bad blocks.
    repair: repair::Repair,
    /// This member's current scrub inspection, and the number of inspections so far.
    inspection: Option<inspect::Inspection>,
    inspections: u64,
    scrub: scrub::Scrub,
    /// Peer messages for a newer configuration, held until the map brings it.
    parked: VecDeque<(OsdId, Incarnation, PeerMessage)>,
    /// Records to delete with the next transaction, mostly rows of the duplicate request table.
    dropped: Vec<record::Attribute>,
    /// Something happened since the last `advance`.
    touched: bool,
}

impl Pg {
    /// A PG that is new to this OSD.
    pub(crate) fn new(id: PgId, me: OsdId) -> Self {
        Self {
            id,
            me,
            object_size: cairn_types::OBJECT_SIZE,
            size: 1,
            min_size: 1,
            parts: 1,
            split: split::Split::default(),
            origin: None,
            config: PgConfig::default(),
            steady_since: Time(0),
            durable_c: ConfVersion(0),
            log: log::Log::default(),
            duplicates: dups::DuplicateTable::default(),
            absents: absent::Absents::default(),
            changed: changed::Changed::default(),
            missing: missing::Missing::default(),
            usable: true,
            unread: None,
            cleared: false,
            stored_commit: 0,
            stored_at: Time(0),
            primary: None,
            replica: replica::Replica::default(),
            repair: repair::Repair::default(),
            inspection: None,
            inspections: 0,
            scrub: scrub::Scrub::default(),
            parked: VecDeque::new(),
            dropped: Vec::new(),
            touched: false,
        }
    }

    /// Whether `advance` is due.
    pub(crate) fn is_touched(&self) -> bool {
        self.touched
    }

    /// The other OSDs that are members of this PG or may become members.
    pub(crate) fn others(&self) -> impl Iterator<Item = OsdId> + '_ {
        let all = self.config.acting.iter().chain(&self.config.isr).chain(&self.config.backfill);
        let wanted = self.config.up.iter().filter(|_| self.is_primary());
        all.chain(wanted).copied().filter(|osd| *osd != self.me)
    }

    /// Whether this OSD is a member.
    pub(crate) fn is_member(&self) -> bool {
        is_member(&self.config, self.me)
    }

    /// Whether this OSD is the primary.
    pub(crate) fn is_primary(&self) -> bool {
        self.primary.is_some()
    }

    /// Whether this primary wants that OSD's lease.
    pub(crate) fn wants_lease_of(&self, osd: OsdId) -> bool {
        self.is_primary() && self.config.acting.iter().chain(&self.config.backfill).any(|id| *id == osd)
    }

    /// Handles a client request whose configuration and epoch are not newer than this OSD's.
    pub(crate) fn handle_client(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, request: ClientRequest) {
        self.touched = true;
        self.take_request(ctx, conn, request, ctx.now);
    }

    /// Handles another OSD's message about this PG.
    pub(crate) fn handle_peer(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: OsdId,
        incarnation: Incarnation,
        message: PeerMessage,
    ) {
        let PeerMessage::Pg { c, attempt, body, .. } = message else { return };
        if c < self.config.c {
            if let (true, PgMessage::Replicate { entries, .. }) = (planted(Bug::AckOldConfiguration), &body)
                && let Some(last) = entries.last()
            {
                let body = PgMessage::Ack { persisted: last.entry.point(), gap: false };
                ctx.out.send(from, self.id, c, attempt, body);
            }
            return;
        }
        if c > self.config.c {
            if self.parked.len() < MAX_PARKED {
                let message = PeerMessage::Pg { pg: self.id, c, attempt, body };
                self.parked.push_back((from, incarnation, message));
            }
            return;
        }
        if self.is_splitting() {
            return;
        }
        self.touched = true;
        let from_primary = self.config.primary == Some(from);
        match body {
            PgMessage::QueryLog if from_primary => self.handle_query(ctx, from, attempt),
            PgMessage::FetchLog { after, through } if from_primary => {
                self.handle_fetch(ctx, from, attempt, after, through);
            }
            PgMessage::Align { at } if from_primary => self.handle_align(ctx, attempt, at),
            PgMessage::Replicate { commit, entries } if from_primary => {
                self.handle_replicate(ctx, attempt, commit, entries);
            }
            PgMessage::StartRecovery(start) if from_primary => self.handle_start_recovery(ctx, attempt, *start),
            PgMessage::Push(push) if from_primary => self.handle_push(ctx, attempt, push),
            PgMessage::Ack { persisted, gap } => self.handle_ack(ctx, from, attempt, persisted, gap),
            PgMessage::Fenced { seq, epoch } => self.handle_fenced(ctx, from, attempt, seq, epoch),
            PgMessage::LogReport(report) => self.handle_report(ctx, from, attempt, report),
            PgMessage::LogEntries { entries } => self.handle_fetched(ctx, from, attempt, entries),
            PgMessage::PushAck { id } => self.handle_push_ack(ctx, from, attempt, id),
            PgMessage::Pull { id, object, offset, len } => {
                self.handle_pull(ctx, from, attempt, id, object, (offset, len))
            }
            PgMessage::PullReply { id, runs } => self.handle_pull_reply(ctx, from, id, runs),
            PgMessage::ScrubAsk(ask) if from_primary => self.handle_scrub_ask(ctx, from, attempt, ask),
            PgMessage::ScrubFound(found) => self.handle_scrub_found(ctx, from, attempt, found),
            PgMessage::Mend(mend) if from_primary => self.handle_mend(attempt, &mend),
            // Accept these only from the primary of the current configuration (I1).
            PgMessage::QueryLog
            | PgMessage::FetchLog { .. }
            | PgMessage::Align { .. }
            | PgMessage::Replicate { .. }
            | PgMessage::StartRecovery(_)
            | PgMessage::Push(_)
            | PgMessage::ScrubAsk(_)
            | PgMessage::Mend(_) => {}
        }
    }

    /// A transaction of this PG is durable.
    pub(crate) fn handle_durable(&mut self, ctx: &mut Ctx<'_>, durable: Durable) {
        self.touched = true;
        if let Some(c) = durable.c {
            self.durable_c = self.durable_c.max(c);
        }
        if let Some((lineage, seq)) = durable.log {
            self.log.mark_persisted(lineage, seq);
        }
        if durable.log.is_some() || durable.c.is_some() {
            self.note_durable();
        }
        if let Some((attempt, id)) = durable.push {
            self.push_durable(ctx, attempt, id);
        }
        if durable.split {
            self.split.step_is_durable();
        }
        if let Some(attempt) = durable.emptied {
            self.empty_more(ctx, attempt);
        }
    }

    /// Dispatches a read result.
    pub(crate) fn handle_read(&mut self, ctx: &mut Ctx<'_>, what: ReadFor, result: Result<ReadData, ReadFailure>) {
        self.touched = true;
        match what {
            ReadFor::Client { serial, read } => self.client_read_done(ctx, serial, read, result),
            ReadFor::Push { to, attempt, id, offset } => self.push_read_done(to, attempt, id, offset, result),
            ReadFor::Join { serial, number } => self.join_read_done(ctx, serial, number, result),
            ReadFor::Pull { to, attempt, id, object, offset, len } => {
                self.pull_read_done(ctx, (to, attempt, id), (object, offset, len), result);
            }
        }
    }

    /// Dispatches a listing result.
    pub(crate) fn handle_list(&mut self, ctx: &mut Ctx<'_>, what: ListFor, objects: Vec<ObjectId>) {
        self.touched = true;
        match what {
            ListFor::Backfill { to, attempt } => self.backfill_listed(ctx, to, attempt, objects),
            ListFor::Empty { attempt } => self.empty_listed(ctx, attempt, objects),
            ListFor::Purge { number } => self.purge_listed(ctx, number, objects),
            ListFor::Join { number } => self.join_listed(ctx, number, objects),
            ListFor::Inspect { serial } => self.inspect_listed(ctx, serial, objects),
        }
    }

    /// Dispatches an inspection result.
    pub(crate) fn handle_inspected(&mut self, ctx: &mut Ctx<'_>, what: InspectFor, copies: &[BlockCopy]) {
        self.touched = true;
        match what {
            InspectFor::Client { serial, read } => self.client_inspected(ctx, serial, *read, copies),
            InspectFor::Scrub { serial } => self.piece_inspected(ctx, serial, copies),
            InspectFor::Repair { c, object, offset } => self.repair_inspected(c, (object, offset), copies),
        }
    }

    /// Handles the periodic tick: resends and timeouts.
    pub(crate) fn handle_tick(&mut self, ctx: &mut Ctx<'_>) {
        self.touched = true;
        self.resend(ctx);
        self.store_idle_commit(ctx);
        self.clear_stray(ctx);
    }

    /// Performs the work that the events since the last call have made possible.
    pub(crate) fn advance(&mut self, ctx: &mut Ctx<'_>) {
        self.touched = false;
        if self.primary.is_some() {
            self.advance_primary(ctx);
        } else {
            self.advance_replica(ctx);
        }
        self.store_large_commit(ctx);
        self.advance_repair(ctx);
        self.advance_scrub(ctx);
    }

    /// The PG's next timer, if any.
    pub(crate) fn deadline(&self, ctx: &Ctx<'_>) -> Option<Time> {
        self.primary_deadline(ctx).into_iter().chain(self.scrub_deadline(ctx)).min()
    }

    /// The PG's status as this OSD sees it.
    pub(crate) fn status(&self) -> PgStatus {
        PgStatus {
            pg: self.id,
            c: self.config.c,
            state: self.state(),
            end: self.log.end(),
            committed: self.log.commit_point(),
            missing_blocks: self.missing.count(),
            recovering: self.recovering(),
            requests: self.requests(),
            scrubbing: self.scrub.under_way(),
            damaged_blocks: self.scrub.damaged(),
        }
    }

    fn state(&self) -> PgState {
        match &self.primary {
            Some(primary) if !primary.is_active() => PgState::Activating,
            Some(_) if self.is_held() => PgState::Held,
            Some(_) => PgState::Active,
            None if self.is_member() => PgState::Replica,
            None => PgState::Stray,
        }
    }

    /// Whether fewer members are, or may be, in sync than the pool requires.
    fn is_held(&self) -> bool {
        self.in_force().any(|isr| isr.len() < self.min_size)
    }

    /// Asserts what must hold between any two events.
    pub(crate) fn invariants(&self) {
        assert!(self.stored_commit <= self.log.commit(), "the store never knows more than the core");
        assert!(self.log.persisted() <= self.log.end().seq());
        assert!(self.durable_c <= self.config.c);
        if let Some(primary) = &self.primary {
            assert_eq!(self.config.primary, Some(self.me), "I1");
            primary.invariants(&self.log);
        }
    }
}

/// Whether an OSD is a member in a configuration.
fn is_member(config: &PgConfig, osd: OsdId) -> bool {
    config.acting.contains(&osd) || config.isr.contains(&osd) || config.backfill.contains(&osd)
}

/// Whether a request names a newer epoch or configuration, and must wait for the map.
pub(crate) fn is_ahead(request: &ClientRequest, epoch: Epoch, config: Option<&PgConfig>) -> bool {
    request.epoch > epoch || config.is_some_and(|config| request.c > config.c)
}
