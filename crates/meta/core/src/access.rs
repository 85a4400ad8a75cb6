//! Authorization by object: whether a principal may use the volume, node or OSD that a request names.
//!
//! The member has checked already that the role may call the method. Commands are checked here when they are applied, so
//! the decision and the change see the same state. A volume of another owner is reported as missing.

use cairn_proto::meta::change_backups_request::Change as Backups;
use cairn_proto::meta::change_placement_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::purge_trash_request::What;
use cairn_proto::meta::{
    AttachMode, AttachRequest, CreateSnapshotV2Request, CreateVolumeRequest, DownEvidence, ErrorCode,
    GrantAttachRequest, Snapshot, SnapshotRef, Volume, VolumeRecord, VolumeRef, volume_ref,
};
use cairn_types::map::Osd;
use cairn_types::security::{Principal, Role};
use cairn_types::{BLOCK_SIZE, OsdId, SnapId, VolumeId};

use crate::attach::PROGRAM;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Corrupt, Failure, Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{by_id, describe_volume, find, required, shown};
use crate::{record, snapshot};

/// The node name of the CSI controller's background attachments.
pub const BACKGROUND_NODE: &str = "admin:csi-driver";

/// The label of the snapshots that the CSI driver takes for itself.
const TEMPORARY_LABEL: &str = "cairn.io/temporary";

/// The most unused grants of one volume. A further one replaces the oldest.
const MAX_GRANTS: usize = 256;

/// The `owner` of the volumes that this principal creates; `None` if its role is not limited to its own volumes.
#[must_use]
pub fn owner_of(principal: &Principal) -> Option<String> {
    matches!(principal.role(), Role::Tenant | Role::Backup).then(|| principal.to_string())
}

/// The owner of a snapshot's volume; empty if it has none.
///
/// # Errors
/// When the volume's record cannot be read.
pub fn snapshot_owner(state: &dyn StateRead, snapshot: &Snapshot) -> Result<String, Corrupt> {
    data_owner(state, snapshot.data_id())
}

/// The same by a volume's data id.
///
/// # Errors
/// When the volume's record cannot be read.
pub fn data_owner(state: &dyn StateRead, data: VolumeId) -> Result<String, Corrupt> {
    Ok(record::volume(state, data)?.and_then(|record| record.volume).map(|volume| volume.owner).unwrap_or_default())
}

/// The refusal for an object of another owner.
#[must_use]
pub fn not_owned(owner: &str, kind: &str) -> Refusal {
    Refusal::not_found(format!("{owner} has no such {kind}"))
        .remedy(format!("`cairn {kind} ls` lists those that it has"))
}

fn denied(caller: &Principal, what: &str) -> Refusal {
    Refusal::new(ErrorCode::PermissionDenied, format!("{caller} may not {what}"))
}

fn require(allowed: bool, caller: &Principal, what: &str) -> Outcome<()> {
    if allowed { Ok(()) } else { Err(denied(caller, what).remedy("use an administrator's credential").into()) }
}

/// A missing volume passes, because the command reports that itself.
fn check_volume(state: &dyn StateRead, owner: &str, by: Option<&VolumeRef>) -> Outcome<Option<Volume>> {
    let found = match by.and_then(|by| by.by.as_ref()) {
        // Also in the trash, so that the command's refusal does not name it.
        Some(volume_ref::By::Id(id)) => record::volume_known_as(state, VolumeId(*id))?,
        _ => find(state, by)?,
    };
    match found.as_ref().map(shown) {
        Some(volume) if volume.owner != owner => Err(not_owned(owner, "volume").into()),
        volume => Ok(volume),
    }
}

/// A snapshot of this owner; `None` if no snapshot has the name or the id.
///
/// # Errors
/// When it is another owner's, or several have the name.
pub fn check_snapshot(state: &dyn StateRead, owner: &str, by: Option<&SnapshotRef>) -> Outcome<Option<Snapshot>> {
    let found = snapshot::find(state, by).map_err(|failure| match failure {
        // It lists the snapshots of all owners.
        Failure::Refused(_) => {
            Refusal::precondition("several snapshots have this name").remedy("write VOLUME@NAME, or use the id").into()
        }
        corrupt => corrupt,
    })?;
    match found.as_ref().map(snapshot::shown) {
        Some(snapshot) if snapshot_owner(state, &snapshot)? != owner => Err(not_owned(owner, "snapshot").into()),
        snapshot => Ok(snapshot),
    }
}

/// A snapshot named `a@b` would be found in place of snapshot `b` of volume `a`, which may be another owner's.
fn check_snapshot_name(name: &str) -> Outcome<()> {
    match name.contains('@') {
        true => Err(Refusal::invalid("a snapshot's name cannot contain `@`").remedy("choose another name").into()),
        false => Ok(()),
    }
}

/// Whether the CSI controller has this volume attached for background work, and the caller's request comes first.
///
/// # Errors
/// When the volume's record cannot be read.
pub fn may_preempt(state: &dyn StateRead, caller: Option<&Principal>, by: &VolumeRef) -> Result<bool, Corrupt> {
    let Some(record) = find(state, Some(by))? else { return Ok(false) };
    let volume = shown(&record);
    let may_use = caller.is_none_or(|caller| match caller.role() {
        Role::Node => volume.published_nodes.iter().chain(&record.granted_nodes).any(|node| node == caller.name()),
        _ => owner_of(caller).is_none_or(|owner| owner == volume.owner),
    });
    Ok(may_use && volume.attachments.iter().any(|attachment| attachment.node == BACKGROUND_NODE))
}

/// The volume and the generation of a command that an attached client sends about its own attachment.
fn attachment_named(state: &dyn StateRead, payload: &Payload) -> Outcome<Option<(Vec<VolumeRecord>, u64)>> {
    let named = |by: &Option<VolumeRef>| find(state, by.as_ref()).map(Vec::from_iter);
    Ok(Some(match payload {
        Payload::Detach(r) => (named(&r.volume)?, r.generation),
        Payload::ReleaseParents(r) => (named(&r.volume)?, r.generation),
        Payload::EnterPool(r) => (named(&r.volume)?, r.generation),
        Payload::RekeyVolume(r) => (named(&r.volume)?, r.generation),
        Payload::ReportDrained(r) => {
            let id = VolumeId(r.volume);
            (record::volume(state, id)?.into_iter().chain(record::volume_known_as(state, id)?).collect(), r.generation)
        }
        Payload::ReportFreeze(r) => {
            let data = record::snapshot(state, SnapId(r.snapshot))?.map(|record| snapshot::shown(&record).data_id());
            (Vec::from_iter(data.map(|id| record::volume(state, id)).transpose()?.flatten()), r.generation)
        }
        _ => return Ok(None),
    }))
}

impl Machine {
    /// It may also fill in a default that depends on the caller.
    pub(crate) fn authorize(&self, state: &dyn StateRead, caller: &Principal, payload: &mut Payload) -> Outcome<()> {
        self.check_not_revoked(caller)?;
        if let Payload::ChangeBackups(request) = payload {
            return authorize_backups(state, caller, request.change.as_ref());
        }
        match caller.role() {
            Role::BackupWorker => authorize_worker(state, caller, payload),
            Role::Osd => self.authorize_osd(caller, payload),
            Role::Node => authorize_node(state, caller, payload),
            Role::Tenant | Role::Backup => self.authorize_owner(state, caller, payload),
            Role::CsiController => match payload {
                Payload::Attach(r) => require(r.node == BACKGROUND_NODE, caller, "attach a volume for a node"),
                _ => Ok(()),
            },
            Role::Operator => match payload {
                Payload::ChangePlacement(r) => {
                    let loses_copies = matches!(r.change, Some(Change::Lose(_) | Change::SetCopies(_)));
                    require(!loses_copies, caller, "give up copies of data")
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn authorize_osd(&self, caller: &Principal, payload: &Payload) -> Outcome<()> {
        let osd = match payload {
            Payload::RegisterOsd(r) => {
                let host = r.location.as_ref().map_or("", |location| &location.host);
                // A disk that was moved here is down on its former host.
                let runs_elsewhere =
                    |osd: &Osd| osd.up && osd.uuid.as_bytes()[..] == r.uuid[..] && osd.location.host != host;
                if let Some(osd) = self.map.osds.values().find(|osd| runs_elsewhere(osd)) {
                    let refusal =
                        denied(caller, &format!("register {}, which is up on host `{}`", osd.id, osd.location.host));
                    return Err(refusal
                        .remedy("stop it there; if the disk was moved, wait until the OSD is down")
                        .into());
                }
                if host == caller.name() {
                    return Ok(());
                }
                let refusal = denied(caller, &format!("register an OSD of host `{}`", host.escape_debug()));
                return Err(refusal.remedy("give the OSD the credential of its own host, or correct --host").into());
            }
            Payload::ReportDown(r) if r.evidence() == DownEvidence::Exited => r.osd,
            Payload::ReportDown(r) => r.reporter.unwrap_or(r.osd),
            Payload::ChangePgs(r) => r.reporter,
            Payload::ReportPurged(r) => r.reporter,
            Payload::ReportScrub(r) => r.reporter,
            Payload::GrowOsd(r) => r.id,
            _ => return require(false, caller, "send this command"),
        };
        let is_own = self.map.osds.get(&OsdId(osd)).is_none_or(|osd| osd.location.host == caller.name());
        require(is_own, caller, "report for an OSD of another host")
    }

    fn authorize_owner(&self, state: &dyn StateRead, caller: &Principal, payload: &mut Payload) -> Outcome<()> {
        let owner = caller.to_string();
        let tenant = (caller.role() == Role::Tenant).then(|| self.tenant(caller.name())).transpose()?;
        if let Some((volumes, _)) = attachment_named(state, payload)? {
            let is_own = volumes.iter().all(|record| shown(record).owner == owner);
            return if is_own { Ok(()) } else { Err(not_owned(&owner, "volume").into()) };
        }
        let own = |by: &Option<VolumeRef>| check_volume(state, &owner, by.as_ref());
        match payload {
            Payload::CreateVolume(r) => self.authorize_creation(state, caller, r),
            Payload::CreateVolumeV2(r) if !r.backup.is_empty() => require(false, caller, "restore a backup"),
            Payload::CreateVolumeV2(r) => self.authorize_creation(state, caller, r.volume.get_or_insert_default()),
            Payload::ResizeVolume(r) => match (own(&r.volume)?, &tenant) {
                (Some(volume), Some(tenant)) => {
                    Ok(Self::check_tenant_quota(tenant, 0, whole_blocks(r.size).saturating_sub(volume.size))?)
                }
                _ => Ok(()),
            },
            Payload::MoveVolume(r) => {
                own(&r.volume)?;
                Ok(tenant.map_or(Ok(()), |tenant| Self::check_tenant_pool(&tenant, &r.pool))?)
            }
            Payload::DeleteVolume(r) => own(&r.volume).map(drop),
            Payload::ChangeVolume(r) => own(&r.volume).map(drop),
            Payload::SetSectorSize(r) => own(&r.volume).map(drop),
            Payload::GrantAttach(r) => own(&r.volume).map(drop),
            Payload::Attach(r) => {
                own(&r.volume)?;
                require(r.node.starts_with(PROGRAM) && r.node != BACKGROUND_NODE, caller, "attach a volume for a node")
            }
            Payload::UndeleteVolume(r) => self.resolve_in_trash(state, &owner, r.volume.get_or_insert_default()),
            Payload::PurgeTrash(r) => match &mut r.what {
                Some(What::Volume(by)) => self.resolve_in_trash(state, &owner, by),
                _ => Err(denied(caller, "purge the whole trash").remedy("name each volume").into()),
            },
            Payload::RewrapVolumeKeys(r) if data_owner(state, VolumeId(r.data))? == owner => Ok(()),
            Payload::RewrapVolumeKeys(_) => Err(not_owned(&owner, "volume").into()),
            Payload::CreateSnapshot(_)
            | Payload::CreateSnapshotV2(_)
            | Payload::DeleteSnapshot(_)
            | Payload::CreateSnapshotGroup(_)
            | Payload::CreateSnapshotGroupV2(_)
            | Payload::DeleteSnapshotGroup(_)
                if tenant.is_none() =>
            {
                Ok(())
            }
            // A tenant's names must not collide with those of other owners.
            Payload::CreateSnapshot(r) => {
                let snapshot = Some(std::mem::take(r));
                *payload = Payload::CreateSnapshotV2(CreateSnapshotV2Request { snapshot, ..Default::default() });
                self.authorize_owner(state, caller, payload)
            }
            Payload::CreateSnapshotV2(r) => {
                r.name_per_volume = true;
                let request = r.snapshot.get_or_insert_default();
                own(&request.volume)?.ok_or_else(|| not_owned(&owner, "volume"))?;
                check_snapshot_name(&request.name)
            }
            Payload::DeleteSnapshot(r) => check_snapshot(state, &owner, r.snapshot.as_ref()).map(drop),
            _ => require(false, caller, "send this command"),
        }
    }

    /// Replaces a name with the id of the owner's volume in the trash, where other owners may have the same name.
    fn resolve_in_trash(&self, state: &dyn StateRead, owner: &str, by: &mut VolumeRef) -> Outcome<()> {
        let mut own = Vec::new();
        for (_, id) in &self.trash {
            let volume = shown(&crate::trash::of_trash(state, *id)?);
            let is_named = match &by.by {
                Some(volume_ref::By::Id(id)) => volume.id == *id,
                Some(volume_ref::By::Name(name)) => volume.name == *name,
                None => false,
            };
            own.extend((is_named && volume.owner == owner).then_some(volume.id));
        }
        match own[..] {
            [] => Err(Refusal::not_found(format!("{owner} has no such volume in the trash")).into()),
            [id] => {
                by.by = Some(volume_ref::By::Id(id));
                Ok(())
            }
            _ => Err(Refusal::precondition("several volumes in the trash had this name")
                .remedy("name one by its id")
                .into()),
        }
    }

    fn authorize_creation(
        &self,
        state: &dyn StateRead,
        caller: &Principal,
        request: &mut CreateVolumeRequest,
    ) -> Outcome<()> {
        let owner = caller.to_string();
        let existing = find(state, Some(&VolumeRef { by: Some(volume_ref::By::Name(request.name.clone())) }))?;
        if existing.as_ref().is_some_and(|record| shown(record).owner != owner) {
            let message = format!("the volume name `{}` is taken", request.name.escape_debug());
            return Err(Refusal::new(ErrorCode::AlreadyExists, message).remedy("choose another name").into());
        }
        if caller.role() == Role::Backup {
            return Ok(());
        }
        let tenant = self.tenant(caller.name())?;
        let source = check_snapshot(state, &owner, request.source.as_ref())?;
        if request.pool.is_empty() {
            request.pool = match (&source, &tenant.pools[..]) {
                (Some(source), _) => source.pool_name.clone(),
                (None, [only]) => only.clone(),
                (None, _) => "default".to_owned(),
            };
        }
        Self::check_tenant_pool(&tenant, &request.pool)?;
        let size = whole_blocks(request.size).max(source.map_or(0, |source| source.size));
        match existing {
            Some(_) => Ok(()),
            None => Ok(Self::check_tenant_quota(&tenant, 1, size)?),
        }
    }

    pub(crate) fn grant_attach(&mut self, ctx: &mut ApplyCtx<'_>, request: GrantAttachRequest) -> Outcome<()> {
        if self.map.security.is_off() {
            return Ok(());
        }
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        self.check_node(&request.node)?;
        if !record.granted_nodes.contains(&request.node) {
            record.granted_nodes.drain(..record.granted_nodes.len().saturating_sub(MAX_GRANTS - 1));
            record.granted_nodes.push(request.node);
            self.write_volume(ctx, &record);
        }
        Ok(())
    }
}

fn whole_blocks(size: u64) -> u64 {
    size.checked_next_multiple_of(BLOCK_SIZE.into()).unwrap_or(u64::MAX)
}

fn authorize_backups(state: &dyn StateRead, caller: &Principal, change: Option<&Backups>) -> Outcome<()> {
    let allowed = match (caller.role(), change) {
        (Role::Admin | Role::BackupWorker, _) => true,
        (Role::CsiController, Some(Backups::SubmitJob(_) | Backups::CancelJob(_) | Backups::RemoveBackups(_))) => true,
        (Role::Node, Some(Backups::ReportRestore(report))) => {
            let attachments = shown(&required(state, Some(&by_id(report.volume)))?).attachments;
            attachments.iter().any(|held| held.generation == report.generation && held.node == caller.name())
        }
        _ => false,
    };
    require(allowed, caller, "make this change to backups")
}

/// A backup worker writes only the volumes that are being restored, and only while no node needs them.
fn authorize_worker(state: &dyn StateRead, caller: &Principal, payload: &Payload) -> Outcome<()> {
    if let Some((volumes, generation)) = attachment_named(state, payload)? {
        let mut attachments = volumes.iter().flat_map(|record| &record.volume).flat_map(|volume| &volume.attachments);
        let is_own = attachments.all(|held| held.generation != generation || held.node == BACKGROUND_NODE);
        return require(is_own, caller, "act for an attachment on a node");
    }
    let Payload::Attach(request) = payload else { return Ok(()) };
    let is_restoring = shown(&required(state, request.volume.as_ref())?).backup_source.is_some();
    let is_modest = request.node == BACKGROUND_NODE && !request.steal && request.replaces == 0;
    require(is_restoring && is_modest, caller, "attach a volume, except to restore it")
}

fn authorize_node(state: &dyn StateRead, caller: &Principal, payload: &Payload) -> Outcome<()> {
    let node = caller.name();
    if let Some((volumes, generation)) = attachment_named(state, payload)? {
        let mut attachments = volumes.iter().flat_map(|record| &record.volume).flat_map(|volume| &volume.attachments);
        let is_own = attachments.all(|attachment| attachment.generation != generation || attachment.node == node);
        return require(is_own, caller, "act for an attachment on another node");
    }
    match payload {
        Payload::RegisterNode(r) if r.name == node => Ok(()),
        Payload::RegisterNode(r) => {
            let refusal = denied(caller, &format!("register node `{}`", r.name.escape_debug()));
            Err(refusal.remedy("give the daemon the credential of its own node, or correct --node").into())
        }
        Payload::Attach(r) => authorize_attach(state, caller, r),
        // The CSI node plugin takes a temporary snapshot around a filesystem repair or resize, and rotates keys.
        Payload::CreateSnapshot(r) | Payload::CreateSnapshotV2(CreateSnapshotV2Request { snapshot: Some(r), .. }) => {
            check_snapshot_name(&r.name)?;
            check_written_by(caller, find(state, r.volume.as_ref())?)
        }
        Payload::RewrapVolumeKeys(r) => check_written_by(caller, record::volume(state, VolumeId(r.data))?),
        Payload::DeleteSnapshot(r) => {
            let Some(found) = snapshot::find(state, r.snapshot.as_ref())?.as_ref().map(snapshot::shown) else {
                return Ok(());
            };
            require(found.labels.contains_key(TEMPORARY_LABEL), caller, "delete a snapshot that is not temporary")?;
            check_written_by(caller, record::volume(state, found.data_id())?)
        }
        // It asks about a move, or cancels one that it cannot carry out.
        Payload::MoveVolume(r) => {
            let volume = shown(&required(state, r.volume.as_ref())?);
            let is_attached = volume.attachments.iter().any(|attachment| attachment.node == node);
            require(
                is_attached && (r.dry_run || r.pool == volume.pool_name || r.pool == volume.moves_to),
                caller,
                "move a volume",
            )
        }
        _ => require(false, caller, "send this command"),
    }
}

/// A missing volume passes, because the command reports that itself.
fn check_written_by(caller: &Principal, record: Option<VolumeRecord>) -> Outcome<()> {
    let Some(record) = record else { return Ok(()) };
    let attached = record.volume.iter().flat_map(|volume| &volume.attachments).map(|held| (&held.node, held.mode()));
    let mut users = attached.chain(record.publications.iter().map(|published| (&published.node, published.mode())));
    let writes = users.any(|(node, mode)| node == caller.name() && mode != AttachMode::ReadOnly);
    require(writes, caller, "change a volume that is not published to it for writing")
}

fn authorize_attach(state: &dyn StateRead, caller: &Principal, request: &AttachRequest) -> Outcome<()> {
    let node = caller.name();
    require(
        request.node == node && request.restores == 0,
        caller,
        "attach a volume for another node, or roll one back",
    )?;
    let record = required(state, request.volume.as_ref())?;
    let volume = shown(&record);
    let resumes = volume.attachments.iter().any(|held| held.node == node && held.mode == request.mode);
    if resumes || volume.published_nodes.iter().chain(&record.granted_nodes).any(|allowed| allowed == node) {
        let other = volume.attachments.iter().any(|held| held.generation == request.replaces && held.node != node);
        return require(!other, caller, "replace an attachment on another node");
    }
    // An attachment that was taken over is refused in the same way for every role, because clients act on that refusal.
    if request.replaces != 0
        && volume.attachments.iter().all(|held| held.generation != request.replaces && held.node != node)
    {
        return Ok(());
    }
    let refusal = denied(caller, &format!("attach {}, which is not published to it", describe_volume(&record)));
    Err(refusal.remedy("use it through a claim, or run `cairn volume attach` on that node").into())
}
