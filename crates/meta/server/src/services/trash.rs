//! Replies that show volumes in the trash, with their expiry times on this member's clock.

use cairn_meta_core::{query, retention};
use cairn_proto::meta::{DeleteVolumeReply, ListVolumesReply, ListVolumesRequest};

use super::meta::MetaService;
use crate::clock;
use crate::gateway::CallError;

impl MetaService {
    pub(super) async fn list_with_expiry(
        &self,
        owner: Option<String>,
        request: ListVolumesRequest,
    ) -> Result<ListVolumesReply, CallError> {
        let page = self.gateway.query(move |machine, state| {
            let (mut page, now_s) = (query::volumes_of(machine, state, &request, owner.as_deref())?, clock::now_s());
            page.volumes.iter_mut().for_each(|volume| retention::estimate_expiry(machine, volume, now_s));
            Ok(page)
        });
        page.await
    }

    pub(super) async fn with_expiry(&self, reply: DeleteVolumeReply) -> Result<DeleteVolumeReply, CallError> {
        let Some(mut volume) = reply.trashed else { return Ok(reply) };
        let estimated = self.gateway.local(move |machine, _| {
            retention::estimate_expiry(machine, &mut volume, clock::now_s());
            volume
        });
        Ok(DeleteVolumeReply { existed: reply.existed, trashed: Some(estimated.await?) })
    }
}
