//! Nodes, publications (which nodes may attach a volume) and attachments (which do, each under a generation).
//!
//! A takeover is one command: the old generation leaves the valid set and the new one enters it in the same epoch. The data
//! session starts only once every PG has acknowledged that epoch; see [`crate::query::fence_pending`].

use cairn_proto::convert::{attach_mode_from, session_from};
use cairn_proto::meta::{
    AttachReply, AttachRequest, Attachment, Completed, DetachReply, DetachRequest, ErrorCode, NodeRecord, Publication,
    PublishVolumeReply, PublishVolumeRequest, RegisterNodeReply, RegisterNodeRequest, ReleaseParentsReply,
    ReleaseParentsRequest, SnapshotPhase, SnapshotRef, UnpublishVolumeReply, UnpublishVolumeRequest, VolumeRecord,
    snapshot_ref,
};
use cairn_types::map::Location;
use cairn_types::volume::AttachMode;

use crate::access::BACKGROUND_NODE;
use crate::backups::check_restored;
use crate::machine::{ApplyCtx, Machine};
use crate::network_fence::checked_addresses;
use crate::refusal::{Outcome, Refusal};
use crate::state::StateRead;
use crate::volume::{describe_volume, name_principal, required, shown};
use crate::{encryption, keys, record, relocation, sectors, snapshot};

/// Prefix of node names that denote an administrative program. Such a program may attach a volume while it runs.
pub(crate) const PROGRAM: &str = "admin:";
/// The volume limit of a node that reports none.
const VOLUMES: u32 = 512;
/// The most nodes that can use one volume at once.
const MAX_ATTACHMENTS: usize = 256;

/// Two attachments are compatible if neither is exclusive.
fn modes_compatible(one: AttachMode, other: AttachMode) -> bool {
    one != AttachMode::Exclusive && other != AttachMode::Exclusive
}

/// How many volumes can be published to a node at once.
pub(crate) fn volume_limit(node: Option<&NodeRecord>) -> u32 {
    node.map(|node| node.max_volumes).filter(|most| *most > 0).unwrap_or(VOLUMES)
}

pub(crate) fn mode_name(mode: AttachMode) -> &'static str {
    match mode {
        AttachMode::Exclusive => "alone",
        AttachMode::ReadOnly => "read-only",
        AttachMode::Shared => "shared",
    }
}

impl Machine {
    pub(crate) fn register_node(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: RegisterNodeRequest,
    ) -> Outcome<RegisterNodeReply> {
        if request.name.is_empty() || request.name.len() > 253 || request.name.chars().any(char::is_control) {
            let message = format!("`{}` cannot be the name of a node", request.name.escape_debug());
            return Err(Refusal::invalid(message).into());
        }
        let mut location = request.location.unwrap_or_default();
        if location.host.is_empty() {
            location.host.clone_from(&request.name);
        }
        let location = Location::from(location);
        let addresses = checked_addresses(&request.name, &request.addresses)?;
        let (name, max_volumes) = (request.name, request.max_volumes);
        let node = NodeRecord { name, location: Some((&location).into()), max_volumes, addresses };
        if self.nodes.get(&node.name) != Some(&node) {
            let name = node.name.clone();
            record::store(&mut ctx.state, keys::node(&name), &node);
            self.nodes.insert(name.clone(), node);
            // The node may have a new address that is fenced.
            if self.check_fenced(&name).is_err() {
                self.take_from_fenced(ctx)?;
            }
        }
        Ok(RegisterNodeReply {})
    }

    pub(crate) fn check_node(&self, node: &str) -> Result<(), Refusal> {
        if self.nodes.contains_key(node) || (node.starts_with(PROGRAM) && node.len() <= 253) {
            return Ok(());
        }
        let message = format!("there is no node `{node}`");
        Err(Refusal::not_found(message).remedy("start `cairn attach` on it: that makes it known"))
    }

    /// Whether one more volume may be published to the node. Volumes that it attaches without a publication do not count.
    fn check_load(&self, name: &str) -> Result<(), Refusal> {
        let most = volume_limit(self.nodes.get(name));
        let there = self.published.values().filter(|nodes| nodes.iter().any(|node| node == name)).count();
        if there < most as usize {
            return Ok(());
        }
        let message = format!("node `{name}` has {there} volumes already, and can hold {most}");
        Err(Refusal::new(ErrorCode::QuotaExceeded, message)
            .remedy("unpublish one of them, or run what needs the volume on another node"))
    }

    pub(crate) fn publish_volume(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &PublishVolumeRequest,
    ) -> Outcome<PublishVolumeReply> {
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        self.check_node(&request.node)?;
        let mode = attach_mode_from(request.mode)?;
        sectors::check_mode(&record, mode)?;
        if mode != AttachMode::Exclusive {
            check_restored(&record)?;
        }
        for other in &record.publications {
            let theirs = attach_mode_from(other.mode)?;
            if other.node == request.node && theirs == mode {
                return Ok(PublishVolumeReply {});
            }
            if other.node == request.node {
                let message = format!(
                    "{} is published to node `{}` already, {} and not {}",
                    describe_volume(&record),
                    request.node,
                    mode_name(theirs),
                    mode_name(mode)
                );
                return Err(Refusal::new(ErrorCode::AlreadyExists, message).remedy("unpublish it first").into());
            }
            if !modes_compatible(mode, theirs) {
                let message = format!(
                    "{} is published to node `{}` ({})",
                    describe_volume(&record),
                    other.node,
                    mode_name(theirs)
                );
                return Err(Refusal::new(ErrorCode::Conflict, message).remedy("unpublish it there first").into());
            }
        }
        if record.publications.len() >= MAX_ATTACHMENTS {
            return Err(Refusal::precondition(format!(
                "{MAX_ATTACHMENTS} nodes hold {} already",
                describe_volume(&record)
            ))
            .into());
        }
        self.check_fenced(&request.node)?;
        self.check_load(&request.node)?;
        record.publications.push(Publication { node: request.node.clone(), mode: request.mode });
        self.write_volume(ctx, &record);
        Ok(PublishVolumeReply {})
    }

    /// Also fences any remaining attachment on that node, so the node has no access afterwards.
    pub(crate) fn unpublish_volume(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &UnpublishVolumeRequest,
    ) -> Outcome<UnpublishVolumeReply> {
        let Some(mut record) = crate::volume::find(&ctx.state, request.volume.as_ref())? else {
            return Ok(UnpublishVolumeReply {});
        };
        let before = record.clone();
        let stays = |node: &str| !request.node.is_empty() && node != request.node;
        record.publications.retain(|publication| stays(&publication.node));
        record.granted_nodes.retain(|node| stays(node));
        let volume = record.volume.get_or_insert_default();
        volume.attachments.retain(|attachment| stays(&attachment.node));
        if record.volume != before.volume {
            self.write_attachments(ctx, &record)?;
        } else if record != before {
            self.write_volume(ctx, &record);
        }
        Ok(UnpublishVolumeReply {})
    }

    /// `reads_backups`: the client can serve a volume that is being restored.
    pub(crate) fn attach(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &AttachRequest,
        reads_backups: bool,
    ) -> Outcome<AttachReply> {
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        self.check_node(&request.node)?;
        session_from(&request.data_session)?;
        let mode = attach_mode_from(request.mode)?;
        sectors::check_mode(&record, mode)?;
        if !reads_backups || mode != AttachMode::Exclusive {
            check_restored(&record)?;
        }
        let held = record.volume.as_ref().map_or(&[][..], |volume| &volume.attachments);
        if let Some(same) = held.iter().find(|a| a.session == request.data_session) {
            if same.node == request.node && same.mode == request.mode {
                let (generation, epoch) = (same.generation, self.map.epoch.0);
                return Ok(AttachReply { volume: Some(shown(&record)), generation, epoch });
            }
            return Err(Refusal::invalid("every attachment needs a data session of its own").into());
        }
        self.check_fenced(&request.node)?;
        self.check_origin(&request.node, &request.address)?;
        check_publication(&record, request, mode)?;
        check_restore(&ctx.state, &record, request, mode)?;
        let replaced = |a: &Attachment| a.node == request.node || a.generation == request.replaces;
        // A client that resumes an attachment checked first that it still had it, but may have been taken over since. It must
        // not take the volume back from its successor and resend its old writes.
        if request.replaces != 0 && !held.iter().any(replaced) {
            let message =
                format!("generation {} does not hold {} any more", request.replaces, describe_volume(&record));
            return Err(Refusal::precondition(message).remedy("attach it anew").into());
        }
        if !request.steal && !is_published_only_to(&record, &request.node) {
            // A backup worker attaches a new volume just when its user does.
            let yields = |a: &Attachment| reads_backups && a.node == BACKGROUND_NODE;
            check_attachments(&record, held.iter().filter(|a| !replaced(a) && !yields(a)), mode)?;
        }
        let generation = record.next_generation;
        let volume = record.volume.get_or_insert_default();
        let mut kept = Vec::new();
        for existing in volume.attachments.drain(..).filter(|a| !replaced(a)) {
            if modes_compatible(mode, attach_mode_from(existing.mode)?) {
                kept.push(existing);
            }
        }
        kept.push(Attachment {
            generation,
            node: request.node.clone(),
            session: request.data_session.clone(),
            mode: request.mode,
            principal: ctx.caller.as_ref().map(ToString::to_string).unwrap_or_default(),
        });
        if !self.map.security.is_off() {
            kept.iter_mut().for_each(name_principal);
        }
        volume.attachments = kept;
        volume.restoring = request.restores;
        record.next_generation += 1;
        record.granted_nodes.retain(|node| *node != request.node);
        self.write_attachments(ctx, &record)?;
        Ok(AttachReply { volume: Some(shown(&record)), generation, epoch: self.coming_epoch().0 })
    }

    pub(crate) fn detach(&mut self, ctx: &mut ApplyCtx<'_>, request: &DetachRequest) -> Outcome<DetachReply> {
        let Some(mut record) = crate::volume::find(&ctx.state, request.volume.as_ref())? else {
            return Ok(DetachReply {});
        };
        let volume = record.volume.get_or_insert_default();
        let at = volume.attachments.iter().position(|attachment| attachment.generation == request.generation);
        let Some(ended) = at.map(|at| volume.attachments.remove(at)) else {
            if request.completed() == Completed::Nothing {
                return Ok(DetachReply {});
            }
            return Err(superseded(&record, request.generation).into());
        };
        let alone = attach_mode_from(ended.mode)? == AttachMode::Exclusive;
        let parents = match request.completed() {
            Completed::Restore if volume.restoring != 0 => {
                volume.restoring = 0;
                Vec::new()
            }
            Completed::Flatten if alone => {
                relocation::arrive(volume);
                std::mem::take(&mut volume.parents)
            }
            Completed::Nothing => Vec::new(),
            Completed::Restore | Completed::Flatten => {
                let message = format!("generation {} was not attached for that", request.generation);
                return Err(Refusal::precondition(message).into());
            }
        };
        record.granted_nodes.retain(|node| *node != ended.node);
        encryption::prune(&ctx.state, &mut record)?;
        self.write_attachments(ctx, &record)?;
        self.unpin(ctx, &parents)?;
        Ok(DetachReply {})
    }

    /// Finishes flattening a clone, or restoring a backup.
    /// It must be attached exclusively, because other nodes would keep reading the parents.
    pub(crate) fn release_parents(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &ReleaseParentsRequest,
    ) -> Outcome<ReleaseParentsReply> {
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        let volume = record.volume.get_or_insert_default();
        let existing = volume.attachments.iter().find(|attachment| attachment.generation == request.generation);
        let Some(mode) = existing.map(|existing| existing.mode) else {
            return Err(superseded(&record, request.generation).into());
        };
        let mode = attach_mode_from(mode)?;
        if mode != AttachMode::Exclusive {
            let message = format!(
                "{} is attached {}, and others may read its parents",
                describe_volume(&record),
                mode_name(mode)
            );
            return Err(Refusal::precondition(message).remedy("detach it everywhere, and flatten it then").into());
        }
        // The client copied from the parents that the volume had before it moved to another pool.
        let nearest = volume.parents.first().map_or(0, |parent| parent.snapshot);
        if request.nearest != 0 && nearest != 0 && request.nearest != nearest {
            let message =
                format!("{} has moved to another pool since, and reads what it left", describe_volume(&record));
            return Err(Refusal::precondition(message).remedy("begin again").into());
        }
        relocation::arrive(volume);
        let parents = std::mem::take(&mut volume.parents);
        if self.end_restore(ctx, volume) || !parents.is_empty() {
            encryption::prune(&ctx.state, &mut record)?;
            self.write_volume(ctx, &record);
            self.unpin(ctx, &parents)?;
        }
        Ok(ReleaseParentsReply {})
    }
}

/// The refusal for a generation that was taken over.
pub(crate) fn superseded(record: &VolumeRecord, generation: u64) -> Refusal {
    Refusal::precondition(format!("generation {generation} does not hold {} any more", describe_volume(record)))
        .remedy("begin again")
}

/// A partly rolled back volume is inconsistent, so it may be attached only to finish the rollback.
fn check_restore(
    state: &dyn StateRead,
    record: &VolumeRecord,
    request: &AttachRequest,
    mode: AttachMode,
) -> Outcome<()> {
    let volume = record.volume.as_ref().map_or(0, |volume| volume.id);
    let restoring = record.volume.as_ref().map_or(0, |volume| volume.restoring);
    if request.restores == 0 {
        return if restoring == 0 { Ok(()) } else { Err(rollback_in_progress(state, record).into()) };
    }
    let by = SnapshotRef { by: Some(snapshot_ref::By::Id(request.restores)) };
    let wanted = snapshot::shown(&snapshot::known(state, Some(&by))?);
    if wanted.volume != volume || wanted.phase() != SnapshotPhase::Ready {
        let message = format!("`{}` is no complete snapshot of {}", wanted.name, describe_volume(record));
        return Err(Refusal::precondition(message).into());
    }
    if mode != AttachMode::Exclusive {
        return Err(Refusal::invalid("a volume is rolled back by whoever has it alone").into());
    }
    Ok(())
}

/// The refusal for any other use of a partly rolled back volume.
pub(crate) fn rollback_in_progress(state: &dyn StateRead, record: &VolumeRecord) -> Refusal {
    let volume = record.volume.clone().unwrap_or_default();
    let by = SnapshotRef { by: Some(snapshot_ref::By::Id(volume.restoring)) };
    let name = snapshot::find(state, Some(&by)).ok().flatten().map(|record| snapshot::shown(&record).name);
    let name = name.unwrap_or_else(|| format!("id:{}", volume.restoring));
    Refusal::precondition(format!("{} is being rolled back to snapshot `{name}`", describe_volume(record)))
        .remedy(format!("where that was interrupted, finish it: cairn volume rollback {} --to {name}", volume.name))
}

/// A published volume may be attached only on its nodes, in their mode. An administrator may attach an unpublished volume
/// anywhere.
fn check_publication(record: &VolumeRecord, request: &AttachRequest, mode: AttachMode) -> Outcome<()> {
    let here = record.publications.iter().find(|p| p.node == request.node);
    if let Some(publication) = here {
        if attach_mode_from(publication.mode)? == AttachMode::ReadOnly && mode != AttachMode::ReadOnly {
            let message = format!("{} is published to node `{}` read-only", describe_volume(record), request.node);
            return Err(Refusal::precondition(message).remedy("attach it read-only").into());
        }
        return Ok(());
    }
    match record
        .publications
        .iter()
        .find(|p| attach_mode_from(p.mode).is_ok_and(|theirs| !modes_compatible(mode, theirs)))
    {
        Some(other) if !request.steal => {
            let message = format!(
                "{} is published to node `{}` and not to `{}`",
                describe_volume(record),
                other.node,
                request.node
            );
            Err(Refusal::new(ErrorCode::Conflict, message)
                .remedy(format!("unpublish it from `{}`, or take it over", other.node))
                .into())
        }
        _ => Ok(()),
    }
}

/// Whether the volume is published only to this node. Any other attachment, such as a dead node's, is then taken over.
fn is_published_only_to(record: &VolumeRecord, node: &str) -> bool {
    !record.publications.is_empty() && record.publications.iter().all(|publication| publication.node == node)
}

fn check_attachments<'a>(
    record: &VolumeRecord,
    others: impl Iterator<Item = &'a Attachment>,
    mode: AttachMode,
) -> Outcome<()> {
    let mut count = 0;
    for existing in others {
        count += 1;
        let theirs = attach_mode_from(existing.mode)?;
        if !modes_compatible(mode, theirs) {
            let message =
                format!("{} is attached to node `{}` ({})", describe_volume(record), existing.node, mode_name(theirs));
            return Err(Refusal::new(ErrorCode::Conflict, message)
                .remedy("detach it there, or take it over: the other holder's writes are then refused")
                .into());
        }
    }
    if count >= MAX_ATTACHMENTS {
        return Err(
            Refusal::precondition(format!("{MAX_ATTACHMENTS} nodes hold {} already", describe_volume(record))).into()
        );
    }
    Ok(())
}
