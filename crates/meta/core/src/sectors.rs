//! The logical sector size of a volume. OSDs store whole blocks, so the attached node turns a smaller write into a
//! read-modify-write, which is safe only while that node is the only writer.

use cairn_proto::convert::attach_mode_from;
use cairn_proto::meta::{
    ChangeVolumeReply, CreateVolumeReply, CreateVolumeV2Request, ErrorCode, SetSectorSizeRequest, VolumeRecord,
};
use cairn_types::BLOCK_SIZE;
use cairn_types::volume::AttachMode;

use crate::encryption::Requested;
use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Outcome, Refusal};
use crate::volume::{describe_volume, required, shown};

/// The value of `Volume.sector_size` for a size in bytes.
fn stored(sector_size: u32) -> Result<u32, Refusal> {
    match sector_size {
        512 => Ok(512),
        BLOCK_SIZE => Ok(0),
        other => Err(Refusal::invalid(format!("a sector cannot have {other} bytes")).remedy("use 512 or 4096")),
    }
}

/// Refuses several writing nodes for a volume with small sectors.
pub(crate) fn check_mode(record: &VolumeRecord, mode: AttachMode) -> Result<(), Refusal> {
    if mode != AttachMode::Shared || record.volume.as_ref().is_none_or(|volume| volume.sector_size == 0) {
        return Ok(());
    }
    let message =
        format!("{} has 512-byte sectors, so only one node at a time can write to it", describe_volume(record));
    Err(Refusal::precondition(message).remedy("attach it exclusively or read-only, or use 4096-byte sectors"))
}

impl Machine {
    pub(crate) fn create_volume_v2(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: CreateVolumeV2Request,
    ) -> Outcome<CreateVolumeReply> {
        if !request.backup.is_empty() {
            return self.restore_backup(ctx, request);
        }
        let wanted = (request.sector_size != 0).then(|| stored(request.sector_size)).transpose()?;
        let key = Requested { key_id: request.key_id, envelopes: request.envelopes };
        let reply = self.create_volume(ctx, request.volume.unwrap_or_default(), wanted, &key)?;
        let differing = reply.volume.as_ref().filter(|volume| wanted.is_some_and(|size| size != volume.sector_size));
        if let Some(existing) = differing {
            let (name, has) = (&existing.name, existing.sector_bytes());
            let message = format!("there is a volume `{name}` already, and it has {has}-byte sectors");
            let refusal = Refusal::new(ErrorCode::AlreadyExists, message);
            return Err(refusal.remedy("choose another name, or ask for the same").into());
        }
        Ok(reply)
    }

    pub(crate) fn set_sector_size(
        &mut self,
        ctx: &mut ApplyCtx<'_>,
        request: &SetSectorSizeRequest,
    ) -> Outcome<ChangeVolumeReply> {
        let wanted = stored(request.sector_size)?;
        let mut record = required(&ctx.state, request.volume.as_ref())?;
        let volume = shown(&record);
        if volume.sector_size == wanted {
            return Ok(ChangeVolumeReply { volume: Some(volume) });
        }
        if let Some(attachment) = volume.attachments.first() {
            let message = format!("{} is attached to node `{}`", describe_volume(&record), attachment.node);
            let remedy = "detach it, or stop its pod, before you change its sector size";
            return Err(Refusal::precondition(message).remedy(remedy).into());
        }
        record.volume.get_or_insert_default().sector_size = wanted;
        for publication in &record.publications {
            check_mode(&record, attach_mode_from(publication.mode)?)?;
        }
        self.write_volume(ctx, &record);
        Ok(ChangeVolumeReply { volume: Some(shown(&record)) })
    }
}
