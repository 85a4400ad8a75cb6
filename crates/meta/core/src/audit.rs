//! The audit log: the latest destructive and administrative calls with their principals, as part of the replicated state.

use cairn_proto::meta::change_backups_request::Change as Backups;
use cairn_proto::meta::change_placement_request::Change as Placement;
use cairn_proto::meta::change_security_request::Change as Security;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::purge_trash_request::What;
use cairn_proto::meta::{
    AuditEvent, ListAuditEventsReply, ListAuditEventsRequest, SnapshotRef, VolumeRef, snapshot_group_ref, snapshot_ref,
    volume_group_ref, volume_ref,
};
use cairn_types::Feature;

use crate::machine::{ApplyCtx, Machine};
use crate::refusal::Corrupt;
use crate::state::StateRead;
use crate::{backups, keys, record, snapshot, version, volume};

/// The number of events that are kept.
pub const KEPT: u64 = 10_000;
/// The most events in one page.
const PAGE: usize = 1000;
/// The longest target or error, in bytes.
const MAX_TEXT_LEN: usize = 512;

/// The action and the target of a command that is audited. With the state, an id is shown with its name.
#[must_use]
pub fn describe(state: Option<&dyn StateRead>, payload: &Payload) -> Option<(&'static str, String)> {
    let volume = |by: &Option<VolumeRef>| volume_name(state, by.as_ref());
    Some(match payload {
        Payload::DeleteVolume(r) => ("delete-volume", volume(&r.volume)),
        Payload::PurgeTrash(r) => match &r.what {
            Some(What::Volume(by)) => ("purge-trash", volume_name(state, Some(by))),
            Some(What::All(_)) => ("purge-trash", "all".to_owned()),
            _ => return None,
        },
        // Every backup deletes one, which would push all other events out of the log.
        Payload::DeleteSnapshot(r) if state.is_some_and(|state| is_backup_base(state, r.snapshot.as_ref())) => {
            return None;
        }
        Payload::ChangeBackups(r) => match r.change.as_ref()? {
            Backups::SetTarget(target) => ("set-backup-target", format!("{} at {}", target.name, target.url)),
            Backups::RemoveTarget(name) => ("remove-backup-target", name.clone()),
            Backups::SetPolicy(policy) => ("set-backup-policy", policy.name.clone()),
            Backups::RemovePolicy(name) => ("remove-backup-policy", name.clone()),
            Backups::RemoveBackups(all) if !all.dry_run => ("delete-backups", all.ids.join(" ")),
            Backups::HoldBackup(hold) if !hold.held => ("release-backup", hold.id.clone()),
            _ => return None,
        },
        Payload::CreateVolumeV2(r) if !r.backup.is_empty() => {
            ("restore-backup", format!("{} as {}", r.backup, r.volume.as_ref()?.name))
        }
        Payload::DeleteSnapshot(r) => ("delete-snapshot", snapshot_name(state, r.snapshot.as_ref())),
        Payload::DeleteSnapshotGroup(r) => match r.group.as_ref()?.by.as_ref()? {
            snapshot_group_ref::By::Id(id) => ("delete-snapshot-group", format!("id:{id}")),
            snapshot_group_ref::By::Name(name) => ("delete-snapshot-group", name.clone()),
        },
        Payload::DeleteVolumeGroup(r) => match r.group.as_ref()?.by.as_ref()? {
            volume_group_ref::By::Id(id) => ("delete-volume-group", format!("id:{id}")),
            volume_group_ref::By::Name(name) => ("delete-volume-group", name.clone()),
        },
        Payload::Attach(r) if r.restores != 0 => {
            ("roll-back-volume", format!("{} to id:{}", volume(&r.volume), r.restores))
        }
        Payload::Attach(r) | Payload::AttachRestoring(r) if r.steal => {
            ("take-over-volume", format!("{} on {}", volume(&r.volume), r.node))
        }
        Payload::GrantAttach(r) => ("grant-attach", format!("{} on {}", volume(&r.volume), r.node)),
        Payload::RekeyVolume(r) => ("rekey-volume", volume(&r.volume)),
        Payload::RewrapVolumeKeys(r) => ("rotate-volume-key", format!("id:{}", r.data)),
        Payload::PurgeOrphans(_) => ("purge-orphans", String::new()),
        Payload::ChangePool(r) => ("change-pool", r.pool.clone()),
        Payload::MuteHealth(r) if !r.unmute => ("mute-health-check", r.code.clone()),
        Payload::ChangeNetworkFences(r) => {
            ("change-network-fences", format!("fence [{}] lift [{}]", r.fence.join(" "), r.lift.join(" ")))
        }
        Payload::ChangePlacement(r) => match r.change.as_ref()? {
            Placement::Place(place) => ("place-osd", place.id.to_string()),
            Placement::Replace(replace) => ("replace-osd", format!("{} with {}", replace.old, replace.with)),
            Placement::Remove(remove) => ("remove-osd", remove.id.to_string()),
            Placement::Lose(lose) => {
                ("declare-osds-lost", lose.ids.iter().map(u32::to_string).collect::<Vec<_>>().join(" "))
            }
            Placement::SetCopies(copies) => ("set-pool-copies", copies.pool.clone()),
            _ => return None,
        },
        Payload::ChangeSecurity(r) => match r.change.as_ref()? {
            Security::Enable(root) => ("enable-security", root.id.clone()),
            Security::Enforce(_) => ("enforce-security", String::new()),
            Security::Revoke(all) => ("revoke", all.principals.join(" ")),
            Security::Reinstate(all) => ("reinstate", all.principals.join(" ")),
            Security::SetLifetimeS(seconds) => ("set-certificate-lifetime", format!("{seconds} s")),
            Security::BeginRotation(root) => ("begin-ca-rotation", root.id.clone()),
            Security::AdvanceRotation(signer) => ("advance-ca-rotation", signer.clone()),
            Security::SetTenant(tenant) => ("set-tenant", tenant.name.clone()),
            Security::RemoveTenant(name) => ("remove-tenant", name.clone()),
            Security::SetOwner(set) => ("assign-volume", format!("{} to `{}`", volume(&set.volume), set.tenant)),
        },
        _ => return None,
    })
}

fn is_backup_base(state: &dyn StateRead, by: Option<&SnapshotRef>) -> bool {
    let found = snapshot::find(state, by).ok().flatten().and_then(|record| record.snapshot);
    found.as_ref().is_some_and(backups::is_base_snapshot)
        && version::of_state(state).is_ok_and(|version| version.allows(Feature::Backups))
}

/// A record that cannot be read is left to the command, which stops the member.
fn volume_name(state: Option<&dyn StateRead>, by: Option<&VolumeRef>) -> String {
    match by.and_then(|by| by.by.as_ref()) {
        Some(volume_ref::By::Name(name)) => name.clone(),
        Some(volume_ref::By::Id(id)) => {
            let found = state.and_then(|state| record::volume_known_as(state, cairn_types::VolumeId(*id)).ok()?);
            found.map_or_else(|| format!("id:{id}"), |record| format!("{} (id:{id})", volume::shown(&record).name))
        }
        None => String::new(),
    }
}

fn snapshot_name(state: Option<&dyn StateRead>, by: Option<&SnapshotRef>) -> String {
    if let Some(found) = state.and_then(|state| snapshot::find(state, by).ok()?) {
        let found = snapshot::shown(&found);
        return format!("{}@{} (id:{})", found.volume_name, found.name, found.id);
    }
    match by.and_then(|by| by.by.as_ref()) {
        Some(snapshot_ref::By::Name(name)) => name.clone(),
        Some(snapshot_ref::By::Id(id)) => format!("id:{id}"),
        None => String::new(),
    }
}

/// A caller's text as it is stored and logged: bounded, and without control characters.
#[must_use]
pub fn printable(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_LEN)].replace(char::is_control, " ")
}

impl Machine {
    /// Does nothing while security is off, because callers are unknown then.
    pub(crate) fn append_audit_event(&mut self, ctx: &mut ApplyCtx<'_>, event: &AuditEvent) {
        if self.map.security.is_off() {
            return;
        }
        self.security.record.audit_events += 1;
        let id = self.security.record.audit_events;
        let [principal, action, target, error, request_id] =
            [&event.principal, &event.action, &event.target, &event.error, &event.request_id]
                .map(|text| printable(text));
        let event = AuditEvent { id, at_s: ctx.now_s, principal, action, target, error, request_id };
        record::store(&mut ctx.state, keys::audit_event(id), &event);
        if id > KEPT {
            ctx.state.delete(keys::audit_event(id - KEPT));
        }
        self.write_security(ctx);
    }
}

/// A page of events, oldest first.
///
/// # Errors
/// When a record cannot be read.
pub fn events(state: &dyn StateRead, request: &ListAuditEventsRequest) -> Result<ListAuditEventsReply, Corrupt> {
    let most = Some(request.page_size as usize).filter(|size| (1..=PAGE).contains(size)).unwrap_or(PAGE);
    let mut events = Vec::new();
    record::each(state, keys::AUDIT_EVENTS, &keys::audit_event(request.after.saturating_add(1)), &mut |_, event| {
        events.push(event);
        Ok(events.len() < most)
    })?;
    Ok(ListAuditEventsReply { events })
}
