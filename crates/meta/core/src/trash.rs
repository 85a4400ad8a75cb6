//! The trash. A deleted volume with a retention keeps its data, loses its name and cannot be attached. Until the retention
//! expires it can be restored completely, and it still counts as used space.
//!
//! From cluster version 4 on, retention is counted on the cluster's uptime counter, which only [`crate::retention`]
//! advances. Before, a request for what has expired goes by the clock of commands, but the leader does not send one.

use cairn_proto::meta::{
    AdvanceUptime, ErrorCode, PurgeTrashReply, PurgeTrashRequest, Trashed, UndeleteVolumeReply, UndeleteVolumeRequest,
    Volume, VolumeRecord, VolumeRef, purge_trash_request::What, volume_ref,
};
use cairn_types::{Feature, PoolId, VolumeId};

use crate::machine::{ApplyCtx, Machine};
use crate::record::name_of;
use crate::refusal::{Corrupt, Failure, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{check_name, describe_volume, shown};
use crate::{keys, record};

/// The longest time in the trash: ten years.
const MAX_RETENTION_S: u64 = 10 * 365 * 86_400;
/// Volumes that one command purges; the map's delta holds them all.
const MAX_PURGED_PER_COMMAND: usize = 256;

/// How long a volume was to be kept when it was deleted.
pub(crate) fn retention_s(trashed: Trashed) -> u64 {
    trashed.expires_at_s.saturating_sub(trashed.deleted_at_s)
}

pub(crate) fn check_retention(retention_s: Option<u64>) -> Result<(), Refusal> {
    if retention_s.is_some_and(|seconds| seconds > MAX_RETENTION_S) {
        let message = "a deleted volume is kept for ten years at most";
        return Err(Refusal::invalid(message).remedy("give a shorter time, or do not delete the volume"));
    }
    Ok(())
}

impl Machine {
    /// Adds a volume to the indexes of the trash, if it is in the trash.
    pub(crate) fn index_trashed(&mut self, volume: &Volume) {
        if let Some(trashed) = volume.trashed {
            self.trash.insert((trashed.expires_at_s, VolumeId(volume.id)));
            self.trash_by_uptime.insert((trashed.expires_at_uptime_s, VolumeId(volume.id)));
        }
    }

    fn unindex_trashed(&mut self, volume: &Volume) {
        if let Some(trashed) = volume.trashed {
            self.trash.remove(&(trashed.expires_at_s, VolumeId(volume.id)));
            self.trash_by_uptime.remove(&(trashed.expires_at_uptime_s, VolumeId(volume.id)));
        }
    }

    /// The volumes whose retention has elapsed, the earliest first.
    fn expired(&self, now_s: u64) -> impl Iterator<Item = VolumeId> {
        let (index, from, until) = match self.map.allows(Feature::ObservedRetention) {
            true => (&self.trash_by_uptime, 1, self.cluster.uptime_s),
            false => (&self.trash, 0, now_s),
        };
        index.range((from, VolumeId(0))..).take_while(move |(at, _)| *at <= until).map(|(_, id)| *id)
    }

    /// Adds to the uptime counter, starts counting for volumes that were deleted since, and purges what has expired.
    pub(crate) fn advance_uptime(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: AdvanceUptime,
    ) -> Outcome<PurgeTrashReply> {
        if request.from_s != self.cluster.uptime_s {
            return Ok(PurgeTrashReply::default());
        }
        self.cluster.uptime_s = request.from_s.saturating_add(request.elapsed_s);
        let uncounted = self.trash_by_uptime.iter().take_while(|(at, _)| *at == 0).take(MAX_PURGED_PER_COMMAND);
        for id in uncounted.map(|(_, id)| *id).collect::<Vec<_>>() {
            let mut record = of_trash(&ctx.state, id)?;
            let volume = record.volume.get_or_insert_default();
            self.unindex_trashed(volume);
            let trashed = volume.trashed.get_or_insert_default();
            // One second more, because the counter is rounded down.
            trashed.expires_at_uptime_s = self.cluster.uptime_s.saturating_add(retention_s(*trashed) + 1);
            self.index_trashed(volume);
            self.write_volume(ctx, &record);
        }
        self.purge_trash(ctx, &PurgeTrashRequest { mutation: None, what: Some(What::Expired(true)) })
    }

    /// Moves a deleted volume to the trash. Its name is already released, and it is not attached.
    pub(crate) fn put_in_trash(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        mut record: VolumeRecord,
        retention_s: u64,
    ) -> Volume {
        let expires_at_s = ctx.now_s + retention_s;
        let volume = record.volume.get_or_insert_default();
        let tally = self.tallies.entry(PoolId(volume.pool)).or_default();
        tally.remove(volume);
        volume.trashed = Some(Trashed { deleted_at_s: ctx.now_s, expires_at_s, expires_at_uptime_s: 0 });
        tally.add(volume);
        self.index_trashed(volume);
        self.write_volume(ctx, &record);
        shown(&record)
    }

    pub(crate) fn undelete_volume(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &UndeleteVolumeRequest,
    ) -> Outcome<UndeleteVolumeReply> {
        let mut record = self.trashed(&ctx.state, request.volume.as_ref())?;
        let words = describe_volume(&record);
        let volume = record.volume.get_or_insert_default();
        if !request.name.is_empty() {
            check_name("volume", &request.name)?;
            volume.name.clone_from(&request.name);
        }
        if record::volume_named(&ctx.state, &volume.name)?.is_some() {
            let name = &volume.name;
            let message = format!("{words} cannot come back as `{name}`: another volume is called that by now");
            return Err(Refusal::new(ErrorCode::AlreadyExists, message)
                .remedy("give it a new name with --name")
                .into());
        }
        self.unindex_trashed(volume);
        let tally = self.tallies.entry(PoolId(volume.pool)).or_default();
        tally.remove(volume);
        volume.trashed = None;
        tally.add(volume);
        ctx.state.put(keys::volume_name(&volume.name), volume.id.to_be_bytes().to_vec());
        self.write_volume(ctx, &record);
        Ok(UndeleteVolumeReply { volume: Some(shown(&record)) })
    }

    pub(crate) fn purge_trash(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &PurgeTrashRequest,
    ) -> Outcome<PurgeTrashReply> {
        let records = match request.what.as_ref() {
            Some(What::Volume(by)) => vec![self.trashed(&ctx.state, Some(by))?],
            Some(What::All(true)) => self.in_trash(&ctx.state, MAX_PURGED_PER_COMMAND)?,
            Some(What::Expired(true)) => {
                let expired = self.expired(ctx.now_s).take(MAX_PURGED_PER_COMMAND);
                expired.map(|id| of_trash(&ctx.state, id)).collect::<Result<_, _>>()?
            }
            _ => return Err(Refusal::invalid("the request does not say what to purge").into()),
        };
        let mut purged = Vec::new();
        for record in records {
            let volume = shown(&record);
            self.unindex_trashed(&volume);
            // Destroying an earlier volume may have changed this one, by releasing the last reference to one of its snapshots.
            let record = of_trash(&ctx.state, VolumeId(volume.id))?;
            self.destroy(ctx, record)?;
            purged.push(volume);
        }
        let more = match request.what {
            Some(What::All(_)) => !self.trash.is_empty(),
            Some(What::Expired(_)) => self.expired(ctx.now_s).next().is_some(),
            _ => false,
        };
        Ok(PurgeTrashReply { purged, more })
    }

    /// The first volumes in the trash.
    fn in_trash(&self, state: &dyn StateRead, most: usize) -> Result<Vec<VolumeRecord>, Corrupt> {
        self.trash.iter().take(most).map(|(_, id)| of_trash(state, *id)).collect()
    }

    /// The volume in the trash that `by` refers to.
    fn trashed(&self, state: &dyn StateRead, by: Option<&VolumeRef>) -> Outcome<VolumeRecord> {
        let refused = |refusal: Refusal| Err(Failure::Refused(refusal.remedy("what there is: cairn trash list")));
        match by.and_then(|by| by.by.as_ref()) {
            None => Err(Refusal::invalid("the request names no volume").into()),
            Some(volume_ref::By::Id(id)) => match self.trash.iter().find(|(_, trashed)| trashed.0 == *id) {
                Some((_, id)) => Ok(of_trash(state, *id)?),
                None => refused(Refusal::not_found(format!("there is no volume with id {id} in the trash"))),
            },
            Some(volume_ref::By::Name(name)) => {
                let all = self.in_trash(state, usize::MAX)?;
                let mut named = all.into_iter().filter(|record| shown(record).name == *name);
                let name = name.escape_debug();
                match (named.next(), named.next()) {
                    (Some(only), None) => Ok(only),
                    (Some(one), Some(two)) => {
                        let ids: Vec<String> =
                            [one, two].into_iter().chain(named).map(|r| format!("id:{}", shown(&r).id)).collect();
                        let message = format!("{} volumes in the trash were called `{name}`", ids.len());
                        Err(Refusal::precondition(message).remedy(format!("say which: {}", ids.join(", "))).into())
                    }
                    (None, _) => refused(Refusal::not_found(format!("there is no volume `{name}` in the trash"))),
                }
            }
        }
    }
}

pub(crate) fn of_trash(state: &dyn StateRead, id: VolumeId) -> Result<VolumeRecord, Corrupt> {
    let found = record::volume_known_as(state, id)?;
    found.ok_or_else(|| Corrupt::new(name_of(&keys::volume(id)), "a volume that is in the trash", "nothing"))
}
