//! The CSI controller attaches idle volumes for background work, such as flattening. A user's request comes first: it
//! ends that attachment, and the controller resumes later.

use cairn_meta_core::query;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{UnpublishVolumeRequest, VolumeRef};
use tonic::Status;

use super::errors::status;
use super::meta::MetaService;

/// The node name of the controller's background attachments.
pub(super) const BACKGROUND_NODE: &str = "admin:csi-driver";

impl MetaService {
    pub(super) async fn preempt_background_work(&self, volume: Option<&VolumeRef>) -> Result<(), Status> {
        let Some(by) = volume.cloned() else { return Ok(()) };
        let found = self.gateway.query_here(move |_, state| Ok(query::volume(state, &by)?)).await.map_err(status)?;
        if found.is_some_and(|found| found.attachments.iter().any(|attachment| attachment.node == BACKGROUND_NODE)) {
            let node = BACKGROUND_NODE.to_owned();
            let request = UnpublishVolumeRequest { mutation: None, volume: volume.cloned(), node };
            self.carry_out("UnpublishVolume", Payload::UnpublishVolume(request), None, String::new()).await?;
        }
        Ok(())
    }
}
