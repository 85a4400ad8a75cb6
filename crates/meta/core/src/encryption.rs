//! The wrapped data keys of encrypted volumes. The metadata service never sees a key itself.
//!
//! Each volume, snapshot and parent names its key by id. A volume's record has one envelope for each key that the volume or
//! one of its snapshots needs, so rotation replaces one list, and a clone does not depend on its source's envelopes.

use std::collections::BTreeSet;

use cairn_proto::meta::{
    EnterPoolReply, ErrorCode, KeyEnvelope, ListVolumeKeysReply, ListVolumeKeysRequest, Parent, RekeyVolumeRequest,
    RewrapVolumeKeysReply, RewrapVolumeKeysRequest, SnapshotPhase, SnapshotRecord, Volume, VolumeKeys, VolumeRecord,
};
use cairn_types::volume::AttachMode;
use cairn_types::{PoolId, SnapId, VolumeId};

use crate::attach::{rollback_in_progress, superseded};
use crate::backups::{check_restored, lasting_snapshots};
use crate::capacity::human;
use crate::health::counted;
use crate::machine::{ApplyCtx, Machine};
use crate::page::{Entry, page};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{data_of, describe_volume, required, shown};
use crate::{keys, record, snapshot};

const MAX_ENVELOPES: usize = 128;
/// The longest provider and wrapping key name, in bytes.
const MAX_NAME: usize = 256;
const MAX_WRAPPED: usize = 1024;

/// The key of a new volume, as its creator asks for it.
#[derive(Default)]
pub(crate) struct Requested {
    /// 0: that of the source snapshot, or none.
    pub(crate) key_id: u64,
    pub(crate) envelopes: Vec<KeyEnvelope>,
}

fn key_ids(own: u64, parents: &[Parent]) -> impl Iterator<Item = u64> + '_ {
    parents.iter().map(|parent| parent.key_id).chain([own]).filter(|id| *id != 0)
}

fn check_envelopes(envelopes: &[KeyEnvelope]) -> Result<(), Refusal> {
    let is_name = |name: &str| name.len() <= MAX_NAME && !name.chars().any(char::is_control);
    let is_valid = |envelope: &KeyEnvelope| {
        envelope.key_id != 0
            && !envelope.provider.is_empty()
            && is_name(&envelope.provider)
            && is_name(&envelope.wrapping_key)
            && (1..=MAX_WRAPPED).contains(&envelope.wrapped.len())
    };
    if envelopes.len() <= MAX_ENVELOPES && envelopes.iter().all(is_valid) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "a request may have {MAX_ENVELOPES} key envelopes, each with a key id, a provider, names of at most {MAX_NAME} \
         bytes, and a wrapped key of 1 to {MAX_WRAPPED} bytes"
    )))
}

/// One envelope for each id, in the order of the ids. The first that matches is taken.
fn select(ids: &BTreeSet<u64>, envelopes: &[KeyEnvelope]) -> Result<Vec<KeyEnvelope>, Refusal> {
    let find = |id: &u64| {
        let found = envelopes.iter().find(|envelope| envelope.key_id == *id).cloned();
        found.ok_or_else(|| Refusal::invalid(format!("the request has no envelope for data key {id:016x}")))
    };
    ids.iter().map(find).collect()
}

/// The envelopes that the volume or one of its visible snapshots needs.
fn in_use(state: &dyn StateRead, record: &VolumeRecord) -> Result<Vec<KeyEnvelope>, Corrupt> {
    if record.envelopes.is_empty() || record.deleting {
        return Ok(Vec::new());
    }
    let own = record.volume.iter().filter(|_| !record.retired);
    let mut ids: BTreeSet<u64> = own.flat_map(|volume| key_ids(volume.key_id, &volume.parents)).collect();
    for mark in record.snapshots.iter().filter(|mark| mark.phase() != SnapshotPhase::Going) {
        if ids.len() == record.envelopes.len() {
            break;
        }
        if let Some(taken) = record::snapshot(state, SnapId(mark.id))?.filter(|taken| !taken.retired) {
            ids.extend(key_ids(snapshot::shown(&taken).key_id, &taken.parents));
        }
    }
    Ok(record.envelopes.iter().filter(|envelope| ids.contains(&envelope.key_id)).cloned().collect())
}

/// Erases the envelopes of keys that only former parents had.
pub(crate) fn prune(state: &dyn StateRead, record: &mut VolumeRecord) -> Result<(), Corrupt> {
    record.envelopes = in_use(state, record)?;
    Ok(())
}

impl Requested {
    /// The key id and the envelopes of a new volume with these parents. A clone of an encrypted snapshot is encrypted.
    pub(crate) fn resolve(
        &self,
        state: &dyn StateRead,
        source: Option<&SnapshotRecord>,
        parents: &[Parent],
    ) -> Outcome<(u64, Vec<KeyEnvelope>)> {
        check_envelopes(&self.envelopes)?;
        if self.key_id != 0 {
            return Ok((self.key_id, select(&key_ids(self.key_id, parents).collect(), &self.envelopes)?));
        }
        if !self.envelopes.is_empty() {
            return Err(Refusal::invalid("the request has key envelopes and no key id").into());
        }
        let Some(source) = source.map(snapshot::shown).filter(|source| source.key_id != 0) else {
            return Ok((0, Vec::new()));
        };
        let theirs = record::volume(state, source.data_id())?.unwrap_or_default().envelopes;
        Ok((source.key_id, select(&key_ids(source.key_id, parents).collect(), &theirs)?))
    }

    /// A repeated request brings another random key, so only whether the volume is encrypted has to agree.
    pub(crate) fn check_existing(&self, existing: &Volume, is_clone: bool) -> Result<(), Refusal> {
        let differs = match (self.key_id != 0, existing.key_id != 0) {
            (true, false) => "is not encrypted",
            (false, true) if !is_clone => "is encrypted",
            _ => return Ok(()),
        };
        let message = format!("there is a volume `{}` already, and it {differs}", existing.name);
        Err(Refusal::new(ErrorCode::AlreadyExists, message).remedy("choose another name, or ask for the same"))
    }
}

fn keys_of(state: &dyn StateRead, record: &VolumeRecord) -> Result<VolumeKeys, Corrupt> {
    let volume = shown(record);
    Ok(VolumeKeys {
        data: volume.data_id().0,
        volume: volume.id,
        deleted: record.retired || record.deleting || volume.trashed.is_some(),
        name: volume.name,
        envelopes: in_use(state, record)?,
    })
}

fn required_record(state: &dyn StateRead, data: u64) -> Outcome<VolumeRecord> {
    let missing = || Refusal::not_found(format!("there is no volume with data id {data}"));
    Ok(record::volume(state, VolumeId(data))?.ok_or_else(missing)?)
}

/// The envelopes of the volume with this data id, which may be deleted.
///
/// # Errors
/// When there is none, or a record cannot be read.
pub fn volume_keys(state: &dyn StateRead, data: u64) -> Outcome<VolumeKeys> {
    Ok(keys_of(state, &required_record(state, data)?)?)
}

/// The envelopes of all encrypted volumes, a page at a time. Deleted volumes count while a key can still be needed.
///
/// # Errors
/// When the token is invalid, or a record cannot be read.
pub fn list_volume_keys(state: &dyn StateRead, request: &ListVolumeKeysRequest) -> Outcome<ListVolumeKeysReply> {
    let asked = (request.page_token.as_str(), request.page_size);
    let (volumes, next_page_token) = page(state, keys::VOLUMES, asked, |record: VolumeRecord| {
        let shown = keys_of(state, &record)?;
        let (id, records) = (data_of(&record).0, shown.envelopes.len());
        Ok((records > 0).then_some(Entry { id, shown, records }))
    })?;
    Ok(ListVolumeKeysReply { volumes, next_page_token })
}

impl Machine {
    /// Compare-and-swap of a volume's envelopes.
    pub(crate) fn rewrap_volume_keys(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &RewrapVolumeKeysRequest,
    ) -> Outcome<RewrapVolumeKeysReply> {
        check_envelopes(&request.envelopes)?;
        let mut record = required_record(&ctx.state, request.data)?;
        let current = in_use(&ctx.state, &record)?;
        if current != request.previous {
            let message = format!("the keys of {} changed during the rotation", describe_volume(&record));
            return Err(Refusal::new(ErrorCode::Conflict, message).remedy("rotate the key again").into());
        }
        record.envelopes = select(&current.iter().map(|envelope| envelope.key_id).collect(), &request.envelopes)?;
        self.write_volume(ctx, &record);
        Ok(RewrapVolumeKeysReply { keys: Some(keys_of(&ctx.state, &record)?) })
    }

    /// Moves the volume to a new location in its own pool, with a new key; see [`crate::relocation`]. The attached node has no
    /// outstanding I/O. A retry after a lost reply returns the current location.
    pub(crate) fn rekey_volume(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: RekeyVolumeRequest,
    ) -> Outcome<EnterPoolReply> {
        let envelope = request.envelope.unwrap_or_default();
        check_envelopes(std::slice::from_ref(&envelope))?;
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        let volume = shown(&record);
        let attachment = volume.attachments.iter().find(|attachment| attachment.generation == request.generation);
        let mode = attachment.ok_or_else(|| superseded(&record, request.generation))?.mode;
        if volume.key_id == envelope.key_id {
            return Ok(EnterPoolReply { volume: Some(volume), epoch: self.map.epoch.0 });
        }
        check_rekey(&ctx.state, &record, cairn_proto::convert::attach_mode_from(mode)?)?;
        let pool = self.map.pools.get(&PoolId(volume.pool)).cloned();
        let pool = pool.ok_or_else(|| Refusal::not_found("the pool of the volume is gone"))?;
        let what = format!("re-encrypting {} needs up to {}", describe_volume(&record), human(volume.size));
        self.check_space(&pool, volume.size, &what)?;

        record = self.drop_base_snapshots(ctx, record)?;
        let key_id = envelope.key_id;
        let ids = key_ids(volume.key_id, &volume.parents).chain([key_id]).collect();
        record.envelopes.insert(0, envelope);
        record.envelopes = select(&ids, &record.envelopes)?;
        record.volume.get_or_insert_default().moves_to.clone_from(&pool.name);
        let moved = self.switch_location(ctx, record, &pool, key_id)?;
        Ok(EnterPoolReply { volume: Some(shown(&moved)), epoch: self.coming_epoch().0 })
    }
}

fn check_rekey(state: &dyn StateRead, record: &VolumeRecord, mode: AttachMode) -> Outcome<()> {
    check_restored(record)?;
    let (name, volume) = (describe_volume(record), shown(record));
    let (message, remedy) = if mode != AttachMode::Exclusive {
        (format!("{name} is attached shared or read-only"), "detach it everywhere, and try again".to_owned())
    } else if volume.restoring != 0 {
        return Err(rollback_in_progress(state, record).into());
    } else if !volume.moves_to.is_empty() {
        let remedy = format!("finish that first: cairn volume move {} --pool {} --wait", volume.name, volume.moves_to);
        (format!("{name} is being moved or re-encrypted"), remedy)
    } else if let lasting @ 1.. = lasting_snapshots(state, record)? {
        let snapshots = counted(lasting, "snapshot", "snapshots");
        let remedy = "delete them first (cairn snapshot ls), and flatten the clones that still read deleted ones";
        (format!("{name} has {snapshots}, which cannot be re-encrypted"), remedy.to_owned())
    } else if volume.parents.len() >= snapshot::GENERATIONS {
        let remedy = format!("flatten it first: cairn volume flatten {}", volume.name);
        (format!("{name} has {} parents", volume.parents.len()), remedy)
    } else {
        return Ok(());
    };
    Err(Refusal::precondition(message).remedy(remedy).into())
}
