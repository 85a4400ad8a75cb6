//! OSDs: registration with identity checks, reports, and marking them down or dead.
//!
//! `up` and `dead_through` differ. `up` comes from failure detection and may be wrong; it decides which OSDs may be primaries
//! and join PGs. `dead_through` is proven: the parent process saw the OSD exit, or its next incarnation registered. Only a
//! dead incarnation's leases may be treated as ended.
//!
//! `placed` is what Ceph calls `in`: placement gives the OSD data. An OSD that stays down is taken out automatically
//! (`out_by_itself`). One that replaced another `stands_for` it: placement hashes the old id, so that no other data moves.

use cairn_proto::convert::uuid_from;
use cairn_proto::meta::{
    DownEvidence, ErrorCode, GrowOsdReply, GrowOsdRequest, OsdReports, OsdReportsReply, RegisterOsdReply,
    RegisterOsdRequest, ReportDownReply, ReportDownRequest, ReportOsdReply, ReportOsdRequest, Suspicion,
};
use cairn_types::map::{Osd, WEIGHT_ONE};
use cairn_types::{Epoch, Feature, Incarnation, OsdId};
use uuid::Uuid;

use crate::machine::{ApplyCtx, Machine, OsdNotes};
use crate::pg::is_up;
use crate::refusal::{Outcome, Refusal};

/// Failure reports within this window count together. A reporter repeats its report every second.
const REPORT_WINDOW_S: u64 = 3;
/// An OSD that was marked down for silence stays down at least this long, even if it reports again.
const SUSPICION_S: u64 = 10;
/// The most addresses of one OSD.
const MAX_ADDRESSES: usize = 8;

/// The weight for a capacity. 1 TiB has weight 1.0, and no weight is zero.
fn weight_of(capacity: u64) -> u32 {
    let weight = (u128::from(capacity) * u128::from(WEIGHT_ONE)) >> 40;
    u32::try_from(weight).unwrap_or(u32::MAX).max(1)
}

impl Machine {
    pub(crate) fn register_osd(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: RegisterOsdRequest,
    ) -> Outcome<RegisterOsdReply> {
        let uuid = uuid_from("the OSD's uuid", &request.uuid)?;
        self.check_registration(&request)?;
        let known = self.map.osds.values().find(|osd| osd.uuid == uuid).map(|osd| osd.id);
        match known {
            Some(id) => self.check_return(id, &request)?,
            None => self.check_new_osd(uuid, &request)?,
        }
        // After a metadata restore, a disk may know snapshots and PG configurations that the backup lacks. The OSD must list
        // its snapshot layers first, and `name_layers` asks it to. A disk that joined after the backup keeps its id.
        if !self.record_snapshot_layers(ctx, known, &request)? {
            return Ok(RegisterOsdReply { name_layers: true, ..RegisterOsdReply::default() });
        }
        let readmitted = request.id.filter(|_| known.is_none() && self.is_newer_than_backup(&request)).map(OsdId);
        let id = known.or(readmitted).unwrap_or(OsdId(self.cluster.next_osd));
        let before = self.map.osds.get(&id);
        let dead_through = match readmitted {
            Some(_) => Self::incarnation_floor(request.last_incarnation),
            None => before.map_or(Incarnation(0), |osd| osd.incarnation),
        };
        let osd = Osd {
            id,
            uuid,
            incarnation: dead_through.next(),
            dead_through,
            addresses: request.addresses,
            up: true,
            placed: self.is_placed_on_arrival(before),
            weight: before.map_or_else(|| weight_of(request.capacity), |osd| self.weight_with(osd, request.capacity)),
            location: request.location.unwrap_or_default().into(),
            device_class: request.device_class,
            capacity: request.capacity,
            used: before.map_or(0, |osd| osd.used),
            acked_epoch: before.map_or(Epoch(0), |osd| osd.acked_epoch),
        };
        let place = |osd: &Osd| (osd.location.clone(), osd.device_class.clone(), osd.placed, osd.weight);
        let moved = before.is_none_or(|old| place(old) != place(&osd));
        let incarnation = osd.incarnation;
        if known.is_none() && readmitted.is_none() {
            self.cluster.next_osd += 1;
        }
        let notes = self.notes.entry(id).or_default();
        let (confirmed, stands_for) = (notes.confirmed, notes.stands_for);
        *notes = OsdNotes { confirmed, stands_for, ..OsdNotes::default() };
        self.write_osd(ctx, osd);
        self.record_pg_configs_on_disk(ctx, id, &request.memories);
        self.restart_pg_intervals(ctx, id);
        if moved {
            self.place_pgs(ctx);
        }
        Ok(RegisterOsdReply {
            id: id.0,
            incarnation: incarnation.0,
            cluster: self.cluster.cluster.clone(),
            epoch: self.coming_epoch().0,
            name_layers: false,
        })
    }

    /// The weight of an OSD that has this capacity now. A weight that an administrator has set stays.
    fn weight_with(&self, osd: &Osd, capacity: u64) -> u32 {
        let follows = self.map.allows(Feature::GrowingOsds) && osd.weight == weight_of(osd.capacity);
        if follows { weight_of(capacity) } else { osd.weight }
    }

    pub(crate) fn grow_osd(&mut self, ctx: &mut ApplyCtx<'_>, request: &GrowOsdRequest) -> Outcome<GrowOsdReply> {
        let id = OsdId(request.id);
        self.check_alive(id, Incarnation(request.incarnation))?;
        let before = self.map.osds[&id].clone();
        if request.capacity <= before.capacity {
            return Ok(GrowOsdReply { epoch: self.map.epoch.0 });
        }
        let weight = self.weight_with(&before, request.capacity);
        let reweighted = weight != before.weight;
        self.write_osd(ctx, Osd { capacity: request.capacity, weight, ..before });
        if reweighted {
            self.place_pgs(ctx);
        }
        Ok(GrowOsdReply { epoch: self.coming_epoch().0 })
    }

    fn check_registration(&self, request: &RegisterOsdRequest) -> Result<(), Refusal> {
        let place =
            request.location.as_ref().ok_or_else(|| Refusal::invalid("the OSD does not say where it stands"))?;
        if place.host.is_empty() {
            return Err(Refusal::invalid("the OSD does not say which host it stands on"));
        }
        if request.addresses.is_empty() || request.addresses.len() > MAX_ADDRESSES {
            let message = format!("an OSD has 1 to {MAX_ADDRESSES} addresses, and not {}", request.addresses.len());
            return Err(Refusal::invalid(message));
        }
        if request.capacity == 0 {
            return Err(Refusal::invalid("an OSD without capacity can store nothing"));
        }
        let lowest = u32::from(self.map.min_protocol);
        if request.protocol < lowest {
            let message = format!("the OSD speaks data protocol {}, the cluster at least {lowest}", request.protocol);
            return Err(Refusal::new(ErrorCode::UnsupportedVersion, message).remedy("upgrade the OSD"));
        }
        if !request.cluster.is_empty() {
            let theirs = uuid_from("the cluster on the disk", &request.cluster)
                .map_err(|error| Refusal::invalid(error.to_string()))?;
            if theirs != self.map.cluster {
                let message = format!("the disk belongs to cluster {theirs}, this is cluster {}", self.map.cluster);
                return Err(mismatch(message, "check where it came from; if its data is not needed, wipe it"));
            }
        }
        Ok(())
    }

    /// Checks that a returning disk agrees with the map's record of it.
    fn check_return(&self, id: OsdId, request: &RegisterOsdRequest) -> Result<(), Refusal> {
        let osd = &self.map.osds[&id];
        let confirmed = self.notes.get(&id).map_or(0, |notes| notes.confirmed);
        if request.id.is_some_and(|theirs| theirs != id.0) {
            let theirs = OsdId(request.id.unwrap_or_default());
            let message = format!("the disk calls itself {theirs}, but its uuid {} is that of {id}", osd.uuid);
            return Err(mismatch(message, "do not copy disks of OSDs; wipe the copy"));
        }
        if request.last_incarnation > osd.incarnation.0 {
            let message = format!(
                "the disk of {id} remembers {}, but the newest this cluster gave is {}: the metadata is older than the disk",
                Incarnation(request.last_incarnation),
                osd.incarnation
            );
            return Err(mismatch(message, "bring back the newer metadata, or wipe the disk"));
        }
        // An OSD that never reported after it registered may have died before it stored its incarnation.
        if request.last_incarnation < confirmed {
            let message = format!(
                "the disk of {id} remembers {}, but {} has been at work: the disk was rolled back to an older image",
                Incarnation(request.last_incarnation),
                Incarnation(confirmed)
            );
            return Err(mismatch(message, "wipe the disk: it then joins as a new OSD and is filled from the others"));
        }
        Ok(())
    }

    fn check_new_osd(&self, uuid: Uuid, request: &RegisterOsdRequest) -> Result<(), Refusal> {
        if request.id.is_none() && request.cluster.is_empty() && request.last_incarnation == 0 {
            return Ok(());
        }
        if self.is_newer_than_backup(request) && request.id.is_some_and(|id| !self.map.osds.contains_key(&OsdId(id))) {
            return Ok(());
        }
        let claim = request.id.map_or("an OSD".to_owned(), |id| OsdId(id).to_string());
        let known = request.id.and_then(|id| self.map.osds.get(&OsdId(id)));
        let but =
            known.map_or("this cluster knows no such disk".to_owned(), |osd| format!("that has uuid {}", osd.uuid));
        let message = format!("the disk with uuid {uuid} calls itself {claim}, but {but}");
        Err(mismatch(message, "a wiped or foreign disk joins as a new OSD: wipe it and give it a new uuid"))
    }

    /// Records that the OSD ran under its current incarnation. From now on its disk must have that incarnation.
    pub(crate) fn confirm(&mut self, ctx: &mut ApplyCtx<'_>, id: OsdId) {
        let osd = self.map.osds[&id].clone();
        let notes = self.notes.entry(id).or_default();
        if notes.confirmed != osd.incarnation.0 {
            notes.confirmed = osd.incarnation.0;
            self.write_osd_in_same_epoch(ctx, osd);
        }
    }

    pub(crate) fn osd_reports(&mut self, ctx: &mut ApplyCtx<'_>, request: &OsdReports) -> Outcome<OsdReportsReply> {
        let dead: Vec<bool> = request.reports.iter().map(|report| !self.apply_report(ctx, report)).collect();
        let raised = ctx.touched != crate::history::Touched::default();
        let epoch = if raised { self.coming_epoch() } else { self.map.epoch };
        let replies =
            dead.into_iter().map(|dead| ReportOsdReply { epoch: epoch.0, dead, ..ReportOsdReply::default() }).collect();
        Ok(OsdReportsReply { replies })
    }

    /// Applies one report. `false`: the reporting OSD must stop.
    fn apply_report(&mut self, ctx: &mut ApplyCtx<'_>, report: &ReportOsdRequest) -> bool {
        let id = OsdId(report.id);
        if self.check_alive(id, Incarnation(report.incarnation)).is_err() {
            return false;
        }
        self.confirm(ctx, id);
        let mut osd = self.map.osds[&id].clone();
        let before = osd.clone();
        // An epoch that was never issued acknowledges nothing.
        if report.acked_epoch <= self.map.epoch.0 {
            osd.acked_epoch = osd.acked_epoch.max(Epoch(report.acked_epoch));
        }
        osd.used = report.used.min(osd.capacity);
        let notes = self.notes.entry(id).or_default();
        let slow = std::mem::replace(&mut notes.oldest_io_ms, report.oldest_io_ms) != report.oldest_io_ms;
        if !osd.up && !self.is_suspect(id, ctx.now_s) {
            osd.up = true;
            osd.placed = self.is_placed_on_arrival(Some(&osd));
            let notes = self.notes.entry(id).or_default();
            notes.suspicions.clear();
            (notes.down_since_s, notes.out_by_itself) = (0, false);
            let moved = osd.placed != before.placed;
            self.write_osd(ctx, osd);
            self.elect_missing_primaries(ctx, id);
            if moved {
                self.place_pgs(ctx);
            }
        } else if osd != before || slow {
            self.write_osd_in_same_epoch(ctx, osd);
        }
        true
    }

    /// Whether enough peers currently report an OSD as silent: two, or the only one that shares a PG with it. A peer
    /// that no longer shares a PG with it does not count: the fault may be that peer's, and it affects no I/O.
    fn is_reported_silent(&self, id: OsdId, now_s: u64) -> bool {
        let shares = |other: &OsdId| self.share_a_pg(id, *other);
        let reporters = self.silence_reporters(id, now_s, REPORT_WINDOW_S).filter(shares).count();
        reporters >= self.reporters_needed(id)
    }

    /// Whether enough peers did so recently. A down OSD stays down while this holds.
    fn is_suspect(&self, id: OsdId, now_s: u64) -> bool {
        self.silence_reporters(id, now_s, SUSPICION_S).count() >= self.reporters_needed(id)
    }

    /// Whether either OSD currently reports the other as silent.
    pub(crate) fn have_lost_each_other(&self, one: OsdId, other: OsdId, now_s: u64) -> bool {
        let reports = |by, of| self.silence_reporters(of, now_s, REPORT_WINDOW_S).any(|reporter| reporter == by);
        reports(one, other) || reports(other, one)
    }

    fn silence_reporters(&self, id: OsdId, now_s: u64, within_s: u64) -> impl Iterator<Item = OsdId> + '_ {
        let suspicions = self.notes.get(&id).into_iter().flat_map(|notes| &notes.suspicions);
        suspicions.filter(move |s| s.at_s + within_s >= now_s).map(|s| OsdId(s.reporter))
    }

    fn reporters_needed(&self, id: OsdId) -> usize {
        let others = self.map.osds.keys().filter(|other| **other != id && is_up(&self.map, **other));
        others.filter(|other| self.share_a_pg(id, **other)).take(2).count().max(1)
    }

    fn share_a_pg(&self, one: OsdId, other: OsdId) -> bool {
        self.pgs_on(one).any(|(_, pg)| pg.acting.contains(&one) && pg.acting.contains(&other))
    }

    pub(crate) fn report_down(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &ReportDownRequest,
    ) -> Outcome<ReportDownReply> {
        let (id, incarnation) = (OsdId(request.osd), Incarnation(request.incarnation));
        let osd = self.map.osds.get(&id).ok_or_else(|| Refusal::not_found(format!("there is no {id}")))?.clone();
        if incarnation > osd.incarnation {
            let message = format!("{id} never had {incarnation}; its newest is {}", osd.incarnation);
            return Err(Refusal::invalid(message).into());
        }
        if incarnation == osd.incarnation && incarnation > osd.dead_through {
            let reporter = request.reporter.map(OsdId);
            match request.evidence() {
                DownEvidence::Silent => self.suspect(ctx, osd, reporter)?,
                DownEvidence::Refused => self.refused(ctx, id, reporter)?,
                DownEvidence::Exited => self.declare_down(ctx, Osd { dead_through: incarnation, ..osd }),
                DownEvidence::Unspecified => return Err(Refusal::invalid("the report brings no evidence").into()),
            }
        }
        let applied = ctx.touched != crate::history::Touched::default();
        let epoch = if applied { self.coming_epoch() } else { self.map.epoch };
        Ok(ReportDownReply { epoch: epoch.0, applied })
    }

    fn check_witness(&self, osd: OsdId, reporter: Option<OsdId>) -> Result<OsdId, Refusal> {
        let reporter = reporter.ok_or_else(|| Refusal::invalid("only another OSD can say that an OSD is silent"))?;
        if reporter == osd || !is_up(&self.map, reporter) {
            return Err(Refusal::precondition(format!(
                "{reporter} is no witness: it is down, unknown or {osd} itself"
            )));
        }
        Ok(reporter)
    }

    /// Handles a report of silence. Without a reporter it comes from the leader, whose timeout is longer than any OSD's. That
    /// report alone is enough, so the silence of the last OSD is detected too. The gRPC service rejects any other report
    /// without a reporter.
    fn suspect(&mut self, ctx: &mut ApplyCtx<'_>, osd: Osd, reporter: Option<OsdId>) -> Result<(), Refusal> {
        let Some(reporter) = reporter else {
            if osd.up {
                self.declare_down(ctx, osd);
            }
            return Ok(());
        };
        let reporter = self.check_witness(osd.id, Some(reporter))?;
        let notes = self.notes.entry(osd.id).or_default();
        notes.suspicions.retain(|s| s.reporter != reporter.0 && s.at_s + SUSPICION_S >= ctx.now_s);
        notes.suspicions.push(Suspicion { reporter: reporter.0, at_s: ctx.now_s });
        if osd.up && self.is_reported_silent(osd.id, ctx.now_s) {
            self.declare_down(ctx, osd);
        } else {
            self.write_osd_in_same_epoch(ctx, osd);
        }
        Ok(())
    }

    /// Handles one OSD's report of a refused connection. It affects the PGs that the two share, but is no proof of death.
    fn refused(&mut self, ctx: &mut ApplyCtx<'_>, osd: OsdId, reporter: Option<OsdId>) -> Result<(), Refusal> {
        let reporter = self.check_witness(osd, reporter)?;
        self.leave_pgs(ctx, osd, |pg| pg.acting.contains(&reporter));
        Ok(())
    }

    pub(crate) fn declare_down(&mut self, ctx: &mut ApplyCtx<'_>, osd: Osd) {
        let id = osd.id;
        if osd.up {
            self.notes.entry(id).or_default().down_since_s = ctx.now_s.max(1);
        }
        self.write_osd(ctx, Osd { up: false, ..osd });
        self.leave_pgs(ctx, id, |_| true);
    }
}

fn mismatch(message: String, remedy: &str) -> Refusal {
    Refusal::new(ErrorCode::IdentityMismatch, message).remedy(remedy)
}
