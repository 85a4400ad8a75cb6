//! Snapshot creation. A new snapshot gets an id and enters the map. Each writer of its volume then drains its outstanding
//! writes and reports that. If a writer attaches or detaches meanwhile, the snapshot is aborted, because a fenced writer's
//! outstanding writes cannot be waited for. If an earlier writer may still be active, the leader waits for its fence.
//!
//! - *Taking*: there is one writer. It continues at once with the new context, and the snapshot completes with its report.
//! - *Halting* (quiescing): there are several writers, of a shared volume or of a volume group. A write that one issues after
//!   it has drained could cause a write that another still issues before it drains. So each pauses until all have drained.
//!   One command then completes all their snapshots and gives the writers the new context. No writer has used that context
//!   before, so an abort leaves no trace.

use cairn_proto::convert::{attach_mode_from, snap_phase, snapshot_mark};
use cairn_proto::meta::{
    CreateSnapshotReply, CreateSnapshotRequest, ErrorCode, FinishSnapshot, FinishSnapshotReply, FreezeOutcome,
    ReportDrainedReply, ReportDrainedRequest, ReportFreezeReply, ReportFreezeRequest, Snapshot, SnapshotRecord,
    VolumeRecord, VolumeRef, volume_ref,
};
use cairn_types::map::SnapPhase;
use cairn_types::volume::AttachMode;
use cairn_types::{SnapId, VolumeId};

use super::{
    MAX_PARENTS, group, id_of, names, referenced_record, set_mark, set_phase, shown, volume_of, volume_record,
    was_attached,
};
use crate::machine::{ApplyCtx, Machine};
use crate::planted::{Bug, planted};
use crate::refusal::{Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{describe_volume, required};
use crate::{keys, record};

/// The most snapshots of one volume, including incomplete ones. All of them are in the map.
const SNAPSHOTS: usize = 512;

/// What `CreateSnapshotV2` and `CreateSnapshotGroupV2` add to the calls that they extend.
#[derive(Clone, Copy, Default)]
pub(crate) struct Options {
    pub(crate) name_per_volume: bool,
    pub(crate) skip_freeze: bool,
}

/// A volume of which a snapshot can be taken.
pub(super) struct Source {
    pub(super) record: VolumeRecord,
    /// The generations that may write.
    writers: Vec<u64>,
    /// Several generations may write.
    shared: bool,
}

impl Source {
    pub(super) fn of(state: &dyn StateRead, by: Option<&VolumeRef>) -> Outcome<Self> {
        let record = required(state, by)?;
        let volume = crate::volume::shown(&record);
        if volume.restoring != 0 {
            return Err(crate::attach::rollback_in_progress(state, &record).into());
        }
        crate::backups::check_restored(&record)?;
        if record.snapshots.len() >= SNAPSHOTS {
            let message = format!(
                "{} has {SNAPSHOTS} snapshots, those that are being deleted included",
                describe_volume(&record)
            );
            return Err(Refusal::precondition(message).remedy("delete some, and wait until they have gone").into());
        }
        if volume.parents.len() >= MAX_PARENTS {
            let message = format!(
                "{} has {MAX_PARENTS} parents, so a snapshot of it could not be cloned",
                describe_volume(&record)
            );
            let remedy = format!("flatten it first: cairn volume flatten {}", volume.name);
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
        let (mut writers, mut shared) = (Vec::new(), false);
        for attachment in &volume.attachments {
            let mode = attach_mode_from(attachment.mode)?;
            if mode != AttachMode::ReadOnly {
                writers.push(attachment.generation);
            }
            shared |= mode == AttachMode::Shared;
        }
        Ok(Self { record, writers, shared })
    }

    pub(super) fn id(&self) -> VolumeId {
        VolumeId(self.record.volume.as_ref().map_or(0, |volume| volume.id))
    }
}

/// Whether `by` refers to the snapshot's volume, which may have been deleted since.
pub(super) fn is_meant(snapshot: &Snapshot, by: Option<&VolumeRef>) -> bool {
    match by.and_then(|by| by.by.as_ref()) {
        Some(volume_ref::By::Id(id)) => *id == snapshot.volume,
        Some(volume_ref::By::Name(name)) => *name == snapshot.volume_name,
        None => false,
    }
}

/// The snapshots that are taken together with this one, including itself.
fn together(snapshot: &SnapshotRecord) -> Vec<SnapId> {
    match snapshot.together.as_slice() {
        [] => vec![id_of(snapshot)],
        all => all.iter().map(|id| SnapId(*id)).collect(),
    }
}

/// Marks a snapshot complete. It gets the volume's current size, because it includes writes to space that was added since the
/// request. The caller writes both records.
fn complete(snapshot: &mut SnapshotRecord, volume: &mut VolumeRecord) {
    set_phase(snapshot, SnapPhase::Ready);
    set_mark(volume, id_of(snapshot), SnapPhase::Ready);
    snapshot.unfenced = false;
    snapshot.together.clear();
    snapshot.snapshot.get_or_insert_default().size = volume.volume.as_ref().map_or(0, |volume| volume.size);
}

impl Machine {
    pub(crate) fn create_snapshot(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: CreateSnapshotRequest,
        options: Options,
    ) -> Outcome<CreateSnapshotReply> {
        crate::volume::check_name("snapshot", &request.name)?;
        crate::change::check_labels(&request.labels)?;
        if let Some(existing) = repeated(&ctx.state, &request, options)? {
            return Ok(CreateSnapshotReply { snapshot: Some(existing), existed: true, epoch: self.map.epoch.0 });
        }
        let source = Source::of(&ctx.state, request.volume.as_ref())?;
        let phase = match source {
            _ if !was_attached(&source.record) => SnapPhase::Ready,
            Source { shared: true, .. } => SnapPhase::Halting,
            _ => SnapPhase::Taking,
        };
        let id = self.next_snapshot();
        let snapshot = Snapshot { id: id.0, name: request.name, labels: request.labels, ..Snapshot::default() };
        let made = self.begin(ctx, source, snapshot, phase, vec![id.0], options)?;
        Ok(CreateSnapshotReply { snapshot: made.snapshot, existed: false, epoch: self.coming_epoch().0 })
    }

    /// The id of a new snapshot or snapshot group.
    pub(crate) fn next_snapshot(&mut self) -> SnapId {
        let id = SnapId(self.cluster.next_snapshot.max(1));
        self.cluster.next_snapshot = id.0 + 1;
        id
    }

    /// Adds a snapshot, which already has its id and name, to the map.
    pub(super) fn begin(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        source: Source,
        snapshot: Snapshot,
        phase: SnapPhase,
        together: Vec<u64>,
        options: Options,
    ) -> Outcome<SnapshotRecord> {
        let Source { record: mut volume, writers, shared } = source;
        let of = crate::volume::shown(&volume);
        let id = SnapId(snapshot.id);
        let mark = snapshot_mark(id, phase);
        let snapshot = Snapshot {
            volume: of.id,
            data: of.data,
            volume_name: of.name.clone(),
            pool: of.pool,
            pool_name: of.pool_name.clone(),
            size: of.size,
            created_at_s: ctx.now_s,
            phase: mark.phase,
            sector_size: of.sector_size,
            key_id: of.key_id,
            skip_freeze: options.skip_freeze,
            ..snapshot
        };
        let name_per_volume = options.name_per_volume;
        let named = SnapshotRecord { snapshot: Some(snapshot), name_per_volume, ..SnapshotRecord::default() };
        ctx.state.put(names::key(&named), id.0.to_be_bytes().to_vec());
        self.pin(ctx, &of.parents)?;
        // An exclusive writer started only after all earlier ones were fenced. A writer of a shared volume may have been
        // removed just now, before any OSD knows, and its writes would go into a completed snapshot.
        let unfenced = was_attached(&volume) && (writers.is_empty() || shared);
        if unfenced {
            self.fenced_at = self.coming_epoch();
        }
        let together = if phase == SnapPhase::Halting { together } else { Vec::new() };
        let made = SnapshotRecord { awaited: writers, parents: of.parents, unfenced, together, ..named };
        record::store(&mut ctx.state, keys::snapshot(id), &made);
        volume.snapshots.push(mark);
        if phase != SnapPhase::Halting {
            volume.volume.get_or_insert_default().snap_context = id.0;
        }
        self.write_volume(ctx, &volume);
        Ok(made)
    }

    /// Handles a writer's report that it has drained all writes started before this snapshot. With a single writer, the
    /// report also covers older snapshots.
    pub(crate) fn report_drained(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &ReportDrainedRequest,
    ) -> Outcome<ReportDrainedReply> {
        let Some(mut volume) = record::volume(&ctx.state, VolumeId(request.volume))? else {
            return Ok(ReportDrainedReply {});
        };
        let before = volume.clone();
        let mut halted = Vec::new();
        for mark in before.snapshots.iter().filter(|mark| mark.id <= request.snapshot) {
            let phase = snap_phase(mark.phase());
            if phase != SnapPhase::Taking && (phase != SnapPhase::Halting || mark.id != request.snapshot) {
                continue;
            }
            let mut snapshot = referenced_record(&ctx.state, SnapId(mark.id))?;
            let count = snapshot.awaited.len();
            snapshot.awaited.retain(|generation| *generation != request.generation);
            if snapshot.awaited.len() == count {
                continue;
            }
            if phase == SnapPhase::Halting {
                halted = together(&snapshot);
            } else if snapshot.awaited.is_empty() {
                complete(&mut snapshot, &mut volume);
            }
            record::store(&mut ctx.state, keys::snapshot(SnapId(mark.id)), &snapshot);
        }
        if volume != before {
            self.write_volume(ctx, &volume);
        }
        self.settle(ctx, &halted)?;
        Ok(ReportDrainedReply {})
    }

    /// Records a node's freeze while the snapshot waits for that node. Of several nodes, a failure counts.
    pub(crate) fn report_freeze(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: ReportFreezeRequest,
    ) -> Outcome<ReportFreezeReply> {
        let freeze = request.freeze.ok_or_else(|| Refusal::invalid("the report has no outcome"))?;
        if freeze.error != cairn_proto::announced_text(&freeze.error) {
            return Err(Refusal::invalid("the error may have at most 256 bytes, and no control characters").into());
        }
        let id = SnapId(request.snapshot);
        let waiting = record::snapshot(&ctx.state, id)?.filter(|found| found.awaited.contains(&request.generation));
        if let Some(mut found) = waiting {
            let recorded = &mut found.snapshot.get_or_insert_default().freeze;
            if recorded.as_ref().is_none_or(|earlier| earlier.outcome() != FreezeOutcome::Failed) {
                *recorded = Some(freeze);
                record::store(&mut ctx.state, keys::snapshot(id), &found);
            }
        }
        Ok(ReportFreezeReply {})
    }

    /// Completes these snapshots atomically, if they have nothing left to wait for.
    pub(super) fn settle(&mut self, ctx: &mut ApplyCtx<'_>, together: &[SnapId]) -> Outcome<()> {
        let mut members = Vec::new();
        for id in together {
            let member = referenced_record(&ctx.state, *id)?;
            let halting = snap_phase(shown(&member).phase()) == SnapPhase::Halting;
            if !halting || (!member.awaited.is_empty() && !planted(Bug::HaltForOne)) || member.unfenced {
                return Ok(());
            }
            members.push(member);
        }
        for mut member in members {
            let id = id_of(&member);
            let mut volume = volume_record(&ctx.state, volume_of(&member))?;
            complete(&mut member, &mut volume);
            record::store(&mut ctx.state, keys::snapshot(id), &member);
            let context = &mut volume.volume.get_or_insert_default().snap_context;
            *context = id.0.max(*context);
            self.write_volume(ctx, &volume);
        }
        Ok(())
    }

    /// Ends the leader's wait: completes a snapshot whose fence is in effect, or aborts one whose writer timed out.
    pub(crate) fn finish_snapshot(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &FinishSnapshot,
    ) -> Outcome<FinishSnapshotReply> {
        let id = SnapId(request.snapshot);
        let missing = || Refusal::not_found(format!("there is no snapshot with id {}", id.0));
        let mut snapshot = record::snapshot(&ctx.state, id)?.ok_or_else(missing)?;
        match snap_phase(shown(&snapshot).phase()) {
            SnapPhase::Taking | SnapPhase::Halting if !request.taken => self.give_up(ctx, &snapshot)?,
            SnapPhase::Taking if snapshot.awaited.is_empty() => {
                let mut volume = volume_record(&ctx.state, volume_of(&snapshot))?;
                complete(&mut snapshot, &mut volume);
                record::store(&mut ctx.state, keys::snapshot(id), &snapshot);
                self.write_volume(ctx, &volume);
            }
            SnapPhase::Halting if snapshot.unfenced => {
                snapshot.unfenced = false;
                record::store(&mut ctx.state, keys::snapshot(id), &snapshot);
                self.settle(ctx, &together(&snapshot))?;
            }
            _ => {}
        }
        // The snapshot of a volume that was never attached is already gone.
        let snapshot = record::snapshot(&ctx.state, id)?.and_then(|record| record.snapshot);
        Ok(FinishSnapshotReply { snapshot })
    }

    /// Writes a volume's record after its set of writers changed, and aborts its incomplete snapshots.
    pub(crate) fn write_attachments(&mut self, ctx: &mut ApplyCtx<'_>, volume: &VolumeRecord) -> Outcome<()> {
        self.fenced_at = self.coming_epoch();
        self.write_volume(ctx, volume);
        for mark in &volume.snapshots {
            let snapshot = record::snapshot(&ctx.state, SnapId(mark.id))?;
            let on_its_way = |snapshot: &SnapshotRecord| {
                matches!(snap_phase(shown(snapshot).phase()), SnapPhase::Taking | SnapPhase::Halting)
            };
            if let Some(snapshot) = snapshot.filter(on_its_way) {
                self.give_up(ctx, &snapshot)?;
            }
        }
        Ok(())
    }

    /// Aborts a snapshot and all that are taken together with it.
    fn give_up(&mut self, ctx: &mut ApplyCtx<'_>, snapshot: &SnapshotRecord) -> Outcome<()> {
        group::forget(ctx, snapshot)?;
        for id in together(snapshot) {
            let mut member = referenced_record(&ctx.state, id)?;
            self.drop_snapshot(ctx, &mut member)?;
        }
        Ok(())
    }
}

/// The snapshot that an earlier, equal request made. Refused if the name is taken by another.
fn repeated(state: &dyn StateRead, request: &CreateSnapshotRequest, options: Options) -> Outcome<Option<Snapshot>> {
    let (name, by) = (&request.name, request.volume.as_ref());
    if !options.name_per_volume
        && let Some(existing) = names::in_cluster(state, name)?
    {
        return if is_meant(&existing, by) { Ok(Some(existing)) } else { Err(taken_name(&existing).into()) };
    }
    let volume = VolumeId(crate::volume::shown(&required(state, by)?).id);
    if let Some(existing) = names::of_volume(state, volume, name)? {
        return Ok(Some(existing));
    }
    if !options.name_per_volume
        && let Some(other) = names::any(state, name)?
    {
        return Err(taken_name(&other).into());
    }
    Ok(None)
}

/// The refusal for a name that this snapshot already has.
pub(super) fn taken_name(existing: &Snapshot) -> Refusal {
    let message = format!("there is a snapshot `{}` already, of volume `{}`", existing.name, existing.volume_name);
    Refusal::new(ErrorCode::AlreadyExists, message).remedy("choose another name")
}
