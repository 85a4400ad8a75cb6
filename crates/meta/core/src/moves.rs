//! Commands that move data: marking OSDs in or out, reweighting, replacing and removing OSDs, balancing, and changing a
//! pool's copies (`copies`).
//!
//! This module copies no data. A command changes the placement of PGs (`up`). Their primaries then backfill the new members
//! before they drop the old ones, so a planned move never reduces redundancy. A command that would reduce it, or whose data
//! would have no destination, is refused.
//!
//! A dry run applies the same command to a copy of the machine, so it cannot differ from the real one.

use std::collections::BTreeSet;

use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AddOsd, BalancePgs, ChangePlacementReply, ChangePlacementRequest, Command, DropOsd, ErrorCode, OutSilentOsds,
    PlaceOsd, RegisterOsdRequest, RemoveOsd, RemoveOsdReply, ReplaceOsd, SetOsdPlaced, SetOsdPlacedReply,
};
use cairn_types::map::{ClusterMap, Osd, PgConfig, Pool};
use cairn_types::{OsdId, PgId};
use prost::Message;

use crate::capacity::{self, FULL_PERCENT};
use crate::machine::{ApplyCtx, Machine};
use crate::pg::is_up;
use crate::refusal::{Failure, Outcome, Refusal};
use crate::state::StateRead;
use crate::{copies, plan};

/// The default number of copies that one balance command moves.
const BALANCE_STEPS: u32 = 16;
/// The number that automatic balancing moves at a time.
const AUTOMATIC_STEPS: u32 = 4;
/// The most copies that one balance command moves.
const MAX_BALANCE_STEPS: u32 = 1024;

/// Returns what a request would move, without applying it.
///
/// # Errors
/// Those of the command.
pub fn dry_run(
    machine: &Machine,
    state: &dyn StateRead,
    request: &ChangePlacementRequest,
) -> Outcome<ChangePlacementReply> {
    let mut copy = machine.clone();
    let before = machine.pending_moves(false);
    let mut rescues = Vec::new();
    if let Some(change) = &request.change {
        let payload = match change {
            Change::Add(add) => Payload::RegisterOsd(simulated_registration(machine, add)),
            _ => {
                let request = ChangePlacementRequest { dry_run: false, mutation: None, ..request.clone() };
                Payload::ChangePlacement(request)
            }
        };
        let command = Command {
            version: machine.version().0,
            now_s: machine.clock_s(),
            payload: Some(payload),
            ..Command::default()
        };
        let applied = copy.apply(state, 0, &command.encode_to_vec())?;
        match applied.reply.result {
            Some(Answer::Error(error)) => {
                let refusal = Refusal::new(error.code(), error.message).remedy(error.remedy);
                return Err(Failure::Refused(refusal));
            }
            Some(Answer::ChangePlacement(reply)) => rescues = reply.rescues,
            _ => {}
        }
    }
    let mut after = copy.pending_moves(true);
    let mut notes = copies::reduced_redundancy(&machine.map, &copy.map);
    notes.append(&mut after.notes);
    Ok(ChangePlacementReply {
        bytes_before: before.bytes,
        spread_before: before.spread_before,
        notes,
        rescues,
        ..after
    })
}

/// The registration that a new disk would send.
fn simulated_registration(machine: &Machine, add: &AddOsd) -> RegisterOsdRequest {
    RegisterOsdRequest {
        // A uuid that no real disk has.
        uuid: vec![0xff; 16].into(),
        addresses: vec!["nowhere".to_owned()],
        location: add.location.clone(),
        device_class: add.device_class.clone(),
        capacity: add.capacity,
        protocol: u32::from(machine.map.min_protocol),
        ..RegisterOsdRequest::default()
    }
}

/// The automatic placement change that the leader should propose now, if any. `balance`: also consider balancing, which is
/// slower and gives the same result while the map is unchanged.
#[must_use]
pub fn due(machine: &Machine, now_s: u64, balance: bool) -> Option<ChangePlacementRequest> {
    let even = BalancePgs { most: AUTOMATIC_STEPS, automatic: true };
    let change = if machine.silent_for_too_long(now_s).is_some() {
        Change::OutSilent(OutSilentOsds {})
    } else if let Some(set) = machine.pool_that_outgrew_its_pgs() {
        Change::SetPgs(set)
    } else if balance && !machine.balanced(&even).is_empty() {
        Change::Balance(even)
    } else {
        return None;
    };
    Some(ChangePlacementRequest { change: Some(change), ..ChangePlacementRequest::default() })
}

impl Machine {
    pub(crate) fn change_placement(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &ChangePlacementRequest,
    ) -> Outcome<ChangePlacementReply> {
        if request.dry_run {
            return Err(Refusal::invalid("a dry run is no command").into());
        }
        let before = self.pending_moves(false);
        let mut rescues = Vec::new();
        match request.change.as_ref().ok_or_else(|| Refusal::invalid("the request names no change"))? {
            Change::Place(place) => self.place_osd(ctx, *place, request.force)?,
            Change::Replace(replace) => self.replace_osd(ctx, *replace, request.force)?,
            Change::Remove(remove) => self.drop_osd(ctx, *remove)?,
            Change::Balance(balance) => self.balance(ctx, balance),
            Change::OutSilent(_) => self.out_silent(ctx),
            Change::SetPgs(set) => self.set_pgs(ctx, set)?,
            Change::SetCopies(set) => self.set_copies(ctx, set, request.force)?,
            Change::Lose(lose) => rescues = self.lose_osds(ctx, lose)?,
            Change::Add(_) => {
                let refusal = Refusal::invalid("an OSD is added when it registers");
                return Err(refusal.remedy("cairn osd create DEVICE, on its host").into());
            }
        }
        let after = self.pending_moves(false);
        let changed = ctx.touched != crate::history::Touched::default();
        let epoch = if changed { self.coming_epoch() } else { self.map.epoch };
        Ok(ChangePlacementReply {
            epoch: epoch.0,
            bytes_before: before.bytes,
            spread_before: before.spread_before,
            rescues,
            ..after
        })
    }

    pub(crate) fn set_osd_placed(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &SetOsdPlaced,
    ) -> Outcome<SetOsdPlacedReply> {
        let place = PlaceOsd { id: request.id, placed: Some(request.placed), weight: request.weight };
        let before = ctx.touched.clone();
        self.place_osd(ctx, place, true)?;
        let epoch = if ctx.touched == before { self.map.epoch } else { self.coming_epoch() };
        Ok(SetOsdPlacedReply { epoch: epoch.0 })
    }

    pub(crate) fn remove_osd(&mut self, ctx: &mut ApplyCtx<'_>, request: &RemoveOsd) -> Outcome<RemoveOsdReply> {
        if !self.map.osds.contains_key(&OsdId(request.id)) {
            return Ok(RemoveOsdReply { epoch: self.map.epoch.0 });
        }
        self.drop_osd(ctx, DropOsd { id: request.id })?;
        Ok(RemoveOsdReply { epoch: self.coming_epoch().0 })
    }

    /// Whether a registering OSD is included in placement at once.
    pub(crate) fn is_placed_on_arrival(&self, before: Option<&Osd>) -> bool {
        match before {
            Some(osd) => osd.placed || self.notes.get(&osd.id).is_some_and(|notes| notes.out_by_itself),
            None => !self.map.settings.noin,
        }
    }

    fn known(&self, id: u32) -> Result<&Osd, Refusal> {
        let id = OsdId(id);
        self.map.osds.get(&id).ok_or_else(|| Refusal::not_found(format!("there is no {id}")))
    }

    fn place_osd(&mut self, ctx: &mut ApplyCtx<'_>, request: PlaceOsd, force: bool) -> Result<(), Refusal> {
        let osd = self.known(request.id)?.clone();
        let weight = request.weight.unwrap_or(osd.weight);
        if weight == 0 {
            return Err(
                Refusal::invalid("a weight of 0 places nothing").remedy("take the OSD out of placement instead")
            );
        }
        let next = Osd { placed: request.placed.unwrap_or(osd.placed), weight, ..osd.clone() };
        if next.placed && !osd.placed {
            self.check_not_replaced(osd.id)?;
        }
        if osd.placed && !next.placed && !force {
            self.check_without(&osd, None)?;
        }
        let notes = self.notes.entry(osd.id).or_default();
        let settled = notes.out_by_itself && request.placed.is_some();
        notes.out_by_itself &= !settled;
        if next != osd {
            self.write_osd(ctx, next);
            self.place_pgs(ctx);
        } else if settled {
            self.write_osd_in_same_epoch(ctx, next);
        }
        Ok(())
    }

    fn check_not_replaced(&self, id: OsdId) -> Result<(), Refusal> {
        let name = self.placement_id(id);
        let in_place = |other: &&Osd| other.id != id && other.placed && self.placement_id(other.id) == name;
        match self.map.osds.values().find(in_place) {
            Some(other) => Err(Refusal::precondition(format!("{} took the place of {id}", other.id))
                .remedy(format!("remove it (cairn osd remove {}), wipe its disk and add it as a new OSD", id.0))),
            None => Ok(()),
        }
    }

    /// The id that placement hashes for an OSD. A replacement uses the id of the OSD that it replaced.
    fn placement_id(&self, id: OsdId) -> OsdId {
        self.notes.get(&id).and_then(|notes| notes.stands_for).unwrap_or(id)
    }

    /// Refuses to mark an OSD out if its copies would have no destination.
    fn check_without(&self, osd: &Osd, instead: Option<OsdId>) -> Result<(), Refusal> {
        let mut osds = self.map.osds.clone();
        osds.insert(osd.id, Osd { placed: false, ..osd.clone() });
        if let Some(other) = instead.and_then(|id| osds.get_mut(&id)) {
            other.placed = true;
        }
        let without = ClusterMap { osds, ..ClusterMap::default() };
        for pool in self.map.pools.values() {
            let (now, then) = (capacity::domains(&self.map, pool), capacity::domains(&without, pool));
            if then < now && then < pool.size as usize {
                return Err(too_few_left(pool, osd.id, then));
            }
        }
        let holds = self.pgs_on(osd.id).next().is_some();
        let others = without.osds.values().filter(|other| other.placed && is_up(&without, other.id));
        let free_space: u64 = others.map(|o| (o.capacity / 100 * FULL_PERCENT).saturating_sub(o.used)).sum();
        if holds && osd.used > free_space {
            let (used, free_space) = (capacity::human(osd.used), capacity::human(free_space));
            let message = format!("{} holds {used}, and the others have room for {free_space}", osd.id);
            return Err(Refusal::new(ErrorCode::NoSpace, message).remedy("add OSDs first"));
        }
        Ok(())
    }

    fn replace_osd(&mut self, ctx: &mut ApplyCtx<'_>, request: ReplaceOsd, force: bool) -> Result<(), Refusal> {
        let (old, new) = (self.known(request.old)?.clone(), self.known(request.with)?.clone());
        if old.id == new.id {
            return Err(Refusal::invalid(format!("{} cannot take its own place", old.id)));
        }
        self.check_not_replaced(old.id)?;
        if !is_up(&self.map, new.id) {
            return Err(Refusal::precondition(format!("{} is down", new.id)).remedy("start it first"));
        }
        if let Some(name) = self.notes.get(&new.id).and_then(|notes| notes.stands_for) {
            return Err(Refusal::precondition(format!("{} stands for {name} already", new.id)).remedy("use a new OSD"));
        }
        if old.device_class != new.device_class && !force {
            let message =
                format!("{} is of class {}, and {} is {}", old.id, old.device_class, new.id, new.device_class);
            return Err(Refusal::precondition(message).remedy("use a disk of the same class, or --force"));
        }
        if !force {
            self.check_without(&old, Some(new.id))?;
        }
        let name = self.placement_id(old.id);
        let same = old.capacity == new.capacity;
        self.notes.entry(new.id).or_default().stands_for = Some(name);
        self.notes.entry(old.id).or_default().out_by_itself = false;
        let weight = if same { old.weight } else { new.weight };
        self.write_osd(ctx, Osd { placed: true, weight, ..new });
        self.write_osd(ctx, Osd { placed: false, ..old });
        self.place_pgs(ctx);
        Ok(())
    }

    fn drop_osd(&mut self, ctx: &mut ApplyCtx<'_>, request: DropOsd) -> Result<(), Refusal> {
        let osd = self.known(request.id)?;
        let (id, number) = (osd.id, osd.id.0);
        let member: Vec<(&PgId, &PgConfig)> = self.pgs_on(id).collect();
        let needed =
            |(_, pg): &&(&PgId, &PgConfig)| !pg.isr.iter().any(|other| *other != id && is_up(&self.map, *other));
        if let Some((pg, _)) = member.iter().find(needed) {
            let message = format!("{id} has the only copy of placement group {pg} that is up to date and not lost");
            let back =
                || format!("bring {id} back, then drain it; if its disk is lost for good: cairn osd lost {number}");
            let remedy = if osd.up { drain_first(number) } else { back() };
            return Err(Refusal::precondition(message).remedy(remedy));
        }
        if let Some(((pg, _), more)) = member.split_first() {
            let more = if more.is_empty() { String::new() } else { format!(" and of {} more", more.len()) };
            let message = format!("{id} is still a member of placement group {pg}{more}");
            return Err(Refusal::precondition(message).remedy(drain_first(number)));
        }
        if osd.up && osd.placed {
            let message = format!("{id} is up, and placement counts on it");
            return Err(Refusal::precondition(message).remedy(drain_first(number)));
        }
        self.map.osds.remove(&id);
        self.notes.remove(&id);
        ctx.state.delete(crate::keys::osd(id));
        ctx.touched.osds.insert(id);
        self.stop_awaiting(ctx, id);
        self.place_pgs(ctx);
        Ok(())
    }

    // ------------------------------------------------------------------------------------------------- automatic

    /// An OSD that has been down for too long, and whose copies can be recreated elsewhere.
    fn silent_for_too_long(&self, now_s: u64) -> Option<OsdId> {
        let settings = &self.map.settings;
        let late = |osd: &&Osd| {
            let since = self.notes.get(&osd.id).map_or(0, |notes| notes.down_since_s);
            osd.placed && !osd.up && since > 0 && since + u64::from(settings.down_out_s) <= now_s
        };
        // If half of the OSDs are down, the cause is not their disks.
        let placed = self.map.osds.values().filter(|osd| osd.placed).count();
        let enough = (placed.saturating_sub(1)) * 2 >= self.map.osds.len();
        let helps = |osd: &&Osd| self.check_without(osd, None).is_ok();
        self.map.osds.values().filter(late).find(helps).filter(|_| enough && !settings.noout).map(|osd| osd.id)
    }

    fn out_silent(&mut self, ctx: &mut ApplyCtx<'_>) {
        if self.silent_for_too_long(ctx.now_s).is_none() {
            return;
        }
        while let Some(id) = self.silent_for_too_long(ctx.now_s) {
            self.notes.entry(id).or_default().out_by_itself = true;
            let osd = Osd { placed: false, ..self.map.osds[&id].clone() };
            self.write_osd(ctx, osd);
        }
        self.place_pgs(ctx);
    }

    /// The placement exceptions that balancing would change, with their new values.
    fn balanced(&self, request: &BalancePgs) -> Vec<(PgId, Vec<cairn_placement::Exception>)> {
        let settings = &self.map.settings;
        let busy = || !self.map.pgs.values().all(plan::is_settled);
        if request.automatic && (settings.nobalance || settings.norebalance || busy()) {
            return Vec::new();
        }
        let asked = if request.most == 0 { BALANCE_STEPS } else { request.most };
        let mut left = asked.min(MAX_BALANCE_STEPS) as usize;
        let mut changes = Vec::new();
        for pool in self.map.pools.values() {
            let (placer, now) = (self.placer(pool), self.exceptions_of(pool.id));
            // A pool that is splitting is balanced only after all its PGs have split.
            if placer.domains() < pool.size as usize
                || left == 0
                || pool.is_splitting()
                || !self.spread(&placer, pool).uneven
            {
                continue;
            }
            let then = placer.balance(pool.pg_count, &now, left);
            for index in 0..pool.pg_count {
                let (old, new) = (now.get(&index), then.get(&index));
                if old != new {
                    left = left.saturating_sub(1);
                    changes.push((PgId { pool: pool.id, index }, new.cloned().unwrap_or_default()));
                }
            }
        }
        changes
    }

    fn balance(&mut self, ctx: &mut ApplyCtx<'_>, request: &BalancePgs) {
        let mut changed = BTreeSet::new();
        for (id, exceptions) in self.balanced(request) {
            self.write_exceptions(ctx, id, exceptions);
            changed.insert(id);
        }
        self.place_some(ctx, |id| changed.contains(id));
    }
}

fn drain_first(number: u32) -> String {
    format!("drain it first: cairn osd drain {number} --wait")
}

fn too_few_left(pool: &Pool, osd: OsdId, left: usize) -> Refusal {
    let level = pool.failure_domain.as_str();
    let plural = if level == "osd" { "OSDs".to_owned() } else { format!("{level}s") };
    let message = format!(
        "pool `{}` keeps {} copies on different {plural}, and without {osd} there would be {left}: \
         its copies could go nowhere",
        pool.name, pool.size
    );
    let remedy = format!("add a {level} first; with --force {osd} keeps them until there is one");
    Refusal::new(ErrorCode::TooFewDomains, message).remedy(remedy)
}
