//! Snapshot groups: snapshots of several volumes at one point in time, deleted together. `taking` describes their consistency.

use std::collections::BTreeSet;

use cairn_proto::meta::{
    CreateSnapshotGroupReply, CreateSnapshotGroupRequest, DeleteSnapshotGroupReply, DeleteSnapshotGroupRequest,
    ErrorCode, ListSnapshotGroupsReply, ListSnapshotGroupsRequest, Snapshot, SnapshotGroup, SnapshotGroupRecord,
    SnapshotGroupRef, SnapshotRecord, Volume, VolumeGroup, VolumeRef, snapshot_group_ref, volume_group_ref, volume_ref,
};
use cairn_types::SnapId;
use cairn_types::map::SnapPhase;

use super::taking::{Options, Source, is_meant, taken_name};
use super::{check_unused, names, referenced_record, shown};
use crate::machine::{ApplyCtx, Machine};
use crate::page::{Entry, page};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume_group::{self, MEMBERS};
use crate::{keys, record};

/// The longest group name. A member snapshot's name combines the names of the group and the volume.
const MAX_NAME_BYTES: usize = 100;

/// A group, with its snapshots as they are now.
fn with_snapshots(state: &dyn StateRead, record: &SnapshotGroupRecord) -> Result<SnapshotGroup, Corrupt> {
    let snapshots = record.snapshots.iter().map(|id| Ok(shown(&referenced_record(state, SnapId(*id))?)));
    let snapshots = snapshots.collect::<Result<_, Corrupt>>()?;
    Ok(SnapshotGroup { snapshots, ..record.group.clone().unwrap_or_default() })
}

fn find_record(state: &dyn StateRead, by: Option<&SnapshotGroupRef>) -> Result<Option<SnapshotGroupRecord>, Corrupt> {
    match by.and_then(|by| by.by.as_ref()) {
        Some(snapshot_group_ref::By::Id(id)) => record::load(state, &keys::snapshot_group(*id)),
        Some(snapshot_group_ref::By::Name(name)) => {
            record::named(state, &keys::snapshot_group_name(name), keys::snapshot_group)
        }
        None => Ok(None),
    }
}

/// A group by id or name, with its snapshots.
pub(crate) fn find(state: &dyn StateRead, by: Option<&SnapshotGroupRef>) -> Result<Option<SnapshotGroup>, Corrupt> {
    find_record(state, by)?.map(|record| with_snapshots(state, &record)).transpose()
}

/// Groups in the order of their ids, a page at a time.
pub(crate) fn list(state: &dyn StateRead, request: &ListSnapshotGroupsRequest) -> Outcome<ListSnapshotGroupsReply> {
    let asked = (request.page_token.as_str(), request.page_size);
    let (groups, next_page_token) = page(state, keys::SNAPSHOT_GROUPS, asked, |record: SnapshotGroupRecord| {
        let shown = with_snapshots(state, &record)?;
        Ok(Some(Entry { id: shown.id, shown, records: 1 + record.snapshots.len() }))
    })?;
    Ok(ListSnapshotGroupsReply { groups, next_page_token })
}

/// The group that a snapshot was taken with, if it is still there.
pub(super) fn of(state: &dyn StateRead, snapshot: &SnapshotRecord) -> Result<Option<SnapshotGroup>, Corrupt> {
    let record: Option<SnapshotGroupRecord> = record::load(state, &keys::snapshot_group(shown(snapshot).group))?;
    Ok(record.and_then(|record| record.group))
}

/// The refusal to delete a single snapshot of a group.
pub(super) fn inseparable(snapshot: &Snapshot, group: &SnapshotGroup) -> Refusal {
    let message = format!("snapshot `{}` was taken with group `{}`, and goes with it", snapshot.name, group.name);
    Refusal::precondition(message).remedy(format!("delete the group: cairn snapshot-group rm {}", group.name))
}

/// Removes the group of an aborted snapshot.
pub(super) fn forget(ctx: &mut ApplyCtx<'_>, snapshot: &SnapshotRecord) -> Outcome<()> {
    if let Some(group) = of(&ctx.state, snapshot)? {
        remove(ctx, &group);
    }
    Ok(())
}

fn remove(ctx: &mut ApplyCtx<'_>, group: &SnapshotGroup) {
    ctx.state.delete(keys::snapshot_group(group.id));
    ctx.state.delete(keys::snapshot_group_name(&group.name));
}

fn check_name(name: &str) -> Outcome<()> {
    crate::volume::check_name("group of snapshots", name)?;
    if name.len() > MAX_NAME_BYTES {
        let message = format!("`{}` cannot be the name of a group of snapshots", name.escape_debug());
        return Err(Refusal::invalid(message).remedy(format!("use at most {MAX_NAME_BYTES} bytes")).into());
    }
    Ok(())
}

/// The name that a snapshot has in a group.
fn member_name(group: &str, source: &Source) -> String {
    let volume = source.record.volume.as_ref().map_or("", |volume| &volume.name);
    match format!("{group}.{volume}") {
        name if name.len() <= 128 => name,
        _ => format!("{group}.{}", source.id().0),
    }
}

impl Machine {
    pub(crate) fn create_snapshot_group(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        mut request: CreateSnapshotGroupRequest,
        options: Options,
    ) -> Outcome<CreateSnapshotGroupReply> {
        check_name(&request.name)?;
        crate::change::check_labels(&request.labels)?;
        if request.volume_group.is_some() && !request.volumes.is_empty() {
            return Err(Refusal::invalid("the request names volumes, and a group of volumes").into());
        }
        // Check for a retry before looking up the volumes, which may have changed or been deleted since.
        let by = SnapshotGroupRef { by: Some(snapshot_group_ref::By::Name(request.name.clone())) };
        if let Some(record) = find_record(&ctx.state, Some(&by))? {
            let existing = with_snapshots(&ctx.state, &record)?;
            check_same(&record, &existing, &request)?;
            let epoch = self.map.epoch.0;
            return Ok(CreateSnapshotGroupReply { group: Some(existing), existed: true, epoch });
        }
        let origin = match request.volume_group.take() {
            Some(by) => volume_group::required(&ctx.state, Some(&by))?,
            None => VolumeGroup::default(),
        };
        let by_id = |of: &Volume| VolumeRef { by: Some(volume_ref::By::Id(of.id)) };
        request.volumes.extend(origin.volumes.iter().map(by_id));
        let sources = sources_of(&ctx.state, &request)?;
        let group = self.next_snapshot();
        let members: Vec<_> = sources.into_iter().map(|source| (self.next_snapshot(), source)).collect();
        let together: Vec<u64> = members.iter().map(|(id, _)| id.0).collect();
        let ids: Vec<SnapId> = members.iter().map(|(id, _)| *id).collect();
        let shown =
            SnapshotGroup { id: group.0, name: request.name.clone(), created_at_s: ctx.now_s, snapshots: Vec::new() };
        let record = SnapshotGroupRecord {
            group: Some(shown),
            snapshots: together.clone(),
            volume_group: origin.id,
            volume_group_name: origin.name,
        };
        record::store(&mut ctx.state, keys::snapshot_group(group.0), &record);
        ctx.state.put(keys::snapshot_group_name(&request.name), group.0.to_be_bytes().to_vec());
        for (id, source) in members {
            let name = member_name(&request.name, &source);
            let labels = request.labels.clone();
            let snapshot = Snapshot { id: id.0, name, labels, group: group.0, ..Snapshot::default() };
            self.begin(ctx, source, snapshot, SnapPhase::Halting, together.clone(), options)?;
        }
        // If none of the volumes was ever attached, there is nothing to wait for.
        self.settle(ctx, &ids)?;
        let group = Some(with_snapshots(&ctx.state, &record)?);
        Ok(CreateSnapshotGroupReply { group, existed: false, epoch: self.coming_epoch().0 })
    }

    pub(crate) fn delete_snapshot_group(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &DeleteSnapshotGroupRequest,
    ) -> Outcome<DeleteSnapshotGroupReply> {
        let Some(record) = find_record(&ctx.state, request.group.as_ref())? else {
            return Ok(DeleteSnapshotGroupReply { existed: false });
        };
        check_members_unused(&ctx.state, &record)?;
        for id in &record.snapshots {
            let mut snapshot = referenced_record(&ctx.state, SnapId(*id))?;
            self.delete_one(ctx, &mut snapshot)?;
        }
        remove(ctx, &record.group.unwrap_or_default());
        Ok(DeleteSnapshotGroupReply { existed: true })
    }
}

fn check_members_unused(state: &dyn StateRead, record: &SnapshotGroupRecord) -> Outcome<()> {
    record.snapshots.iter().try_for_each(|id| check_unused(state, &referenced_record(state, SnapId(*id))?))
}

/// Refuses what a deletion of the group would refuse.
pub(crate) fn check_deletable(state: &dyn StateRead, group: u64) -> Outcome<()> {
    check_members_unused(state, &record::load(state, &keys::snapshot_group(group))?.unwrap_or_default())
}

/// The volumes of a new group, ordered by id. Checks for duplicates, and that their snapshots' names are free.
fn sources_of(state: &dyn StateRead, request: &CreateSnapshotGroupRequest) -> Outcome<Vec<Source>> {
    if request.volumes.is_empty() || request.volumes.len() > MEMBERS {
        let message = format!("a group has 1 to {MEMBERS} volumes, and not {}", request.volumes.len());
        return Err(Refusal::invalid(message).into());
    }
    let sources = request.volumes.iter().map(|by| Source::of(state, Some(by)));
    let mut sources = sources.collect::<Outcome<Vec<_>>>()?;
    sources.sort_unstable_by_key(Source::id);
    if let Some(pair) = sources.windows(2).find(|pair| pair[0].id() == pair[1].id()) {
        let message = format!("{} is named twice", crate::volume::describe_volume(&pair[0].record));
        return Err(Refusal::invalid(message).remedy("name each volume once").into());
    }
    let mut used = BTreeSet::new();
    for source in &sources {
        let name = member_name(&request.name, source);
        if let Some(existing) = names::any(state, &name)? {
            return Err(taken_name(&existing).into());
        }
        // A snapshot name built from one volume's name may equal one built from another volume's id.
        if !used.insert(name.clone()) {
            return Err(Refusal::invalid(format!("two snapshots of the group would be called `{name}`"))
                .remedy("give the group a shorter name")
                .into());
        }
    }
    Ok(sources)
}

/// Handles a name that is in use: accepts a retry of the same request, and refuses anything else.
fn check_same(
    record: &SnapshotGroupRecord,
    existing: &SnapshotGroup,
    request: &CreateSnapshotGroupRequest,
) -> Outcome<()> {
    let is_asked_for = |snapshot| request.volumes.iter().any(|by| is_meant(snapshot, Some(by)));
    let is_same = match request.volume_group.as_ref().and_then(|group| group.by.as_ref()) {
        Some(volume_group_ref::By::Id(id)) => record.volume_group != 0 && record.volume_group == *id,
        Some(volume_group_ref::By::Name(name)) => record.volume_group != 0 && record.volume_group_name == *name,
        // The same volumes exactly: one volume must not be named twice in place of another.
        None => existing.snapshots.len() == request.volumes.len() && existing.snapshots.iter().all(is_asked_for),
    };
    if is_same {
        return Ok(());
    }
    let volumes: Vec<_> = existing.snapshots.iter().map(|snapshot| format!("`{}`", snapshot.volume_name)).collect();
    let message = format!("there is a group `{}` already, of volumes {}", existing.name, volumes.join(", "));
    Err(Refusal::new(ErrorCode::AlreadyExists, message).remedy("choose another name").into())
}
