//! The CSI controller attaches idle volumes for background work, such as flattening. A user's request comes first: it
//! ends that attachment, and the controller resumes later.

use cairn_meta_core::access::{BACKGROUND_NODE, may_preempt};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{UnpublishVolumeRequest, VolumeRef};
use tonic::{Request, Status};

use super::Origin;
use super::errors::status;
use super::meta::MetaService;
use crate::access;

impl MetaService {
    pub(super) async fn preempt_background_work<T>(
        &self,
        request: &Request<T>,
        volume: Option<&VolumeRef>,
    ) -> Result<(), Status> {
        let Some(by) = volume.cloned() else { return Ok(()) };
        let caller = access::principal(request).cloned();
        let preempts = self.gateway.query_here(move |_, state| Ok(may_preempt(state, caller.as_ref(), &by)?));
        if preempts.await.map_err(status)? {
            let node = BACKGROUND_NODE.to_owned();
            let request = UnpublishVolumeRequest { mutation: None, volume: volume.cloned(), node };
            self.carry_out("UnpublishVolume", Payload::UnpublishVolume(request), None, Origin::default()).await?;
        }
        Ok(())
    }
}
