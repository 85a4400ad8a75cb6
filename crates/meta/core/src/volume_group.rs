//! Volume groups: volumes that are snapshotted or moved together. A volume is in at most one group, and its record names that
//! group. A volume can be deleted only after it has left its group, and a group only when it is empty. So deleting a group
//! never deletes data.

use std::collections::BTreeSet;

use cairn_proto::meta::{
    ChangeVolumeGroupReply, ChangeVolumeGroupRequest, CreateVolumeGroupReply, CreateVolumeGroupRequest,
    DeleteVolumeGroupReply, DeleteVolumeGroupRequest, ErrorCode, ListVolumeGroupsReply, ListVolumeGroupsRequest,
    Volume, VolumeGroup, VolumeGroupRecord, VolumeGroupRef, VolumeRef, volume_group_ref,
};
use cairn_types::VolumeId;

use crate::machine::{ApplyCtx, Machine};
use crate::page::{Entry, page};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{check_name, shown};
use crate::{keys, record, volume};

/// The most volumes in a volume group or a snapshot group. All their writers pause during a group snapshot.
pub(crate) const MEMBERS: usize = 64;

/// A group, with its volumes as they are now.
fn with_volumes(state: &dyn StateRead, record: &VolumeGroupRecord) -> Result<VolumeGroup, Corrupt> {
    let volumes = record.volumes.iter().map(|id| {
        let missing = || Corrupt::new(record::name_of(&keys::volume(VolumeId(*id))), "a volume of a group", "nothing");
        Ok(shown(&record::volume_known_as(state, VolumeId(*id))?.ok_or_else(missing)?))
    });
    Ok(VolumeGroup { volumes: volumes.collect::<Result<_, Corrupt>>()?, ..record.group.clone().unwrap_or_default() })
}

fn find(state: &dyn StateRead, by: Option<&VolumeGroupRef>) -> Result<Option<VolumeGroupRecord>, Corrupt> {
    match by.and_then(|by| by.by.as_ref()) {
        Some(volume_group_ref::By::Id(id)) => record::load(state, &keys::volume_group(*id)),
        Some(volume_group_ref::By::Name(name)) => {
            record::named(state, &keys::volume_group_name(name), keys::volume_group)
        }
        None => Ok(None),
    }
}

fn known(state: &dyn StateRead, by: Option<&VolumeGroupRef>) -> Outcome<VolumeGroupRecord> {
    if let Some(record) = find(state, by)? {
        return Ok(record);
    }
    Err(match by.and_then(|by| by.by.as_ref()) {
        Some(volume_group_ref::By::Id(id)) => Refusal::not_found(format!("there is no group of volumes with id {id}")),
        Some(volume_group_ref::By::Name(name)) => {
            Refusal::not_found(format!("there is no group of volumes `{}`", name.escape_debug()))
        }
        None => Refusal::invalid("the request names no group of volumes"),
    }
    .into())
}

/// A group by id or name. A missing one is a refusal.
pub(crate) fn required(state: &dyn StateRead, by: Option<&VolumeGroupRef>) -> Outcome<VolumeGroup> {
    Ok(with_volumes(state, &known(state, by)?)?)
}

/// Groups in the order of their ids, a page at a time.
pub(crate) fn list(state: &dyn StateRead, request: &ListVolumeGroupsRequest) -> Outcome<ListVolumeGroupsReply> {
    let asked = (request.page_token.as_str(), request.page_size);
    let (groups, next_page_token) = page(state, keys::VOLUME_GROUPS, asked, |record: VolumeGroupRecord| {
        let shown = with_volumes(state, &record)?;
        Ok(Some(Entry { id: shown.id, shown, records: 1 + record.volumes.len() }))
    })?;
    Ok(ListVolumeGroupsReply { groups, next_page_token })
}

/// Whether a volume may be deleted.
pub(crate) fn check_free(state: &dyn StateRead, volume: &Volume) -> Outcome<()> {
    match named(state, volume.volume_group)? {
        None => Ok(()),
        Some(group) => {
            let message = format!("volume `{}` is in the group of volumes `{group}`", volume.name);
            Err(Refusal::precondition(message)
                .remedy(format!("take it out first: cairn volume-group set {group} --volume ..., with those that stay"))
                .into())
        }
    }
}

/// The name of the group with this id.
fn named(state: &dyn StateRead, id: u64) -> Result<Option<String>, Corrupt> {
    let record: Option<VolumeGroupRecord> = record::load(state, &keys::volume_group(id))?;
    Ok(record.map(|record| record.group.unwrap_or_default().name))
}

/// The sorted ids of the volumes, without duplicates. Refuses a volume that is in another group.
fn members(state: &dyn StateRead, group: u64, volumes: &[VolumeRef]) -> Outcome<Vec<u64>> {
    let mut ids = BTreeSet::new();
    for by in volumes {
        let volume = shown(&volume::required(state, Some(by))?);
        if let Some(other) = named(state, volume.volume_group)?.filter(|_| volume.volume_group != group) {
            let message = format!("volume `{}` is in the group of volumes `{other}` already", volume.name);
            return Err(Refusal::precondition(message).remedy("take it out there first").into());
        }
        ids.insert(volume.id);
    }
    if ids.len() > MEMBERS {
        let message = format!("a group has at most {MEMBERS} volumes, and not {}", ids.len());
        return Err(Refusal::new(ErrorCode::QuotaExceeded, message).remedy("make several groups").into());
    }
    Ok(ids.into_iter().collect())
}

impl Machine {
    pub(crate) fn create_volume_group(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: CreateVolumeGroupRequest,
    ) -> Outcome<CreateVolumeGroupReply> {
        check_name("group of volumes", &request.name)?;
        let by = VolumeGroupRef { by: Some(volume_group_ref::By::Name(request.name.clone())) };
        if let Some(existing) = find(&ctx.state, Some(&by))? {
            let asked = members(&ctx.state, id_of(&existing), &request.volumes)?;
            // More volumes may have been added since.
            if !asked.iter().all(|volume| existing.volumes.contains(volume)) {
                let message = format!("there is a group of volumes `{}` already, with others in it", request.name);
                let remedy = "choose another name, or change that group";
                return Err(Refusal::new(ErrorCode::AlreadyExists, message).remedy(remedy).into());
            }
            return Ok(CreateVolumeGroupReply { group: Some(with_volumes(&ctx.state, &existing)?), existed: true });
        }
        let id = self.cluster.next_volume;
        let volumes = members(&ctx.state, id, &request.volumes)?;
        self.cluster.next_volume += 1;
        ctx.state.put(keys::volume_group_name(&request.name), id.to_be_bytes().to_vec());
        let group = VolumeGroup { id, name: request.name, created_at_s: ctx.now_s, volumes: Vec::new() };
        let record = VolumeGroupRecord { group: Some(group), volumes: Vec::new() };
        Ok(CreateVolumeGroupReply { group: Some(self.set_volumes(ctx, record, volumes)?), existed: false })
    }

    pub(crate) fn change_volume_group(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &ChangeVolumeGroupRequest,
    ) -> Outcome<ChangeVolumeGroupReply> {
        let record = known(&ctx.state, request.group.as_ref())?;
        let volumes = members(&ctx.state, id_of(&record), &request.volumes)?;
        Ok(ChangeVolumeGroupReply { group: Some(self.set_volumes(ctx, record, volumes)?) })
    }

    /// Sets the group's volumes, and updates their records.
    fn set_volumes(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        mut group: VolumeGroupRecord,
        volumes: Vec<u64>,
    ) -> Outcome<VolumeGroup> {
        let id = id_of(&group);
        let old = std::mem::replace(&mut group.volumes, volumes);
        let leaving = old.iter().filter(|volume| !group.volumes.contains(volume)).map(|volume| (*volume, 0));
        let coming = group.volumes.iter().filter(|volume| !old.contains(volume)).map(|volume| (*volume, id));
        for (volume, group) in leaving.chain(coming) {
            let mut record = record::volume_known_as(&ctx.state, VolumeId(volume))?.unwrap_or_default();
            record.volume.get_or_insert_default().volume_group = group;
            self.write_volume(ctx, &record);
        }
        record::store(&mut ctx.state, keys::volume_group(id), &group);
        Ok(with_volumes(&ctx.state, &group)?)
    }

    pub(crate) fn delete_volume_group(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &DeleteVolumeGroupRequest,
    ) -> Outcome<DeleteVolumeGroupReply> {
        let Some(record) = find(&ctx.state, request.group.as_ref())? else {
            return Ok(DeleteVolumeGroupReply { existed: false });
        };
        let group = with_volumes(&ctx.state, &record)?;
        if let Some(volume) = group.volumes.first() {
            let (name, count) = (&group.name, group.volumes.len());
            let message = format!("the group `{name}` has {count} volumes, `{}` first", volume.name);
            return Err(Refusal::precondition(message)
                .remedy(format!("take them out first: cairn volume-group set {name}"))
                .into());
        }
        ctx.state.delete(keys::volume_group(group.id));
        ctx.state.delete(keys::volume_group_name(&group.name));
        Ok(DeleteVolumeGroupReply { existed: true })
    }
}

fn id_of(record: &VolumeGroupRecord) -> u64 {
    record.group.as_ref().map_or(0, |group| group.id)
}

pub(crate) fn check_exists(state: &dyn StateRead, id: u64) -> Outcome<()> {
    known(state, Some(&VolumeGroupRef { by: Some(volume_group_ref::By::Id(id)) })).map(drop)
}
