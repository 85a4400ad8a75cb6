//! The `Extensions` gRPC service: the calls that came after release 0.1.0.

use cairn_meta_core::access::{data_owner, not_owned};
use cairn_meta_core::encryption;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::extensions_server::Extensions;
use cairn_proto::meta::{
    ChangeVolumeReply, CreateSnapshotGroupReply, CreateSnapshotGroupV2Request, CreateSnapshotReply,
    CreateSnapshotV2Request, CreateVolumeReply, CreateVolumeV2Request, EnterPoolReply, GetVolumeKeysRequest,
    GrowOsdReply, GrowOsdRequest, ListVolumeKeysReply, ListVolumeKeysRequest, RekeyVolumeRequest, ReportFreezeReply,
    ReportFreezeRequest, RewrapVolumeKeysReply, RewrapVolumeKeysRequest, SetSectorSizeRequest, VolumeKeys,
};
use cairn_types::VolumeId;
use tonic::{Request, Response, Status};

use super::Origin;
use super::errors::status;
use super::kv::unexpected_reply;
use super::meta::MetaService;
use crate::access;

type Reply<T> = Result<Response<T>, Status>;

/// Proposes a request as the command `$kind`, and expects the reply `$answer`.
macro_rules! mutate {
    ($service:expr, $request:expr, $kind:ident, $answer:ident) => {{
        let origin = Origin::of(&$request);
        let mut request = $request.into_inner();
        let mutation = request.mutation.take();
        match $service.carry_out(stringify!($kind), Payload::$kind(request), mutation, origin).await? {
            Answer::$answer(reply) => reply,
            _ => return Err(unexpected_reply()),
        }
    }};
}

#[tonic::async_trait]
impl Extensions for MetaService {
    async fn create_volume_v2(&self, request: Request<CreateVolumeV2Request>) -> Reply<CreateVolumeReply> {
        Ok(Response::new(mutate!(self, request, CreateVolumeV2, CreateVolume)))
    }

    async fn set_sector_size(&self, request: Request<SetSectorSizeRequest>) -> Reply<ChangeVolumeReply> {
        self.preempt_background_work(&request, request.get_ref().volume.as_ref()).await?;
        Ok(Response::new(mutate!(self, request, SetSectorSize, ChangeVolume)))
    }

    async fn create_snapshot_v2(&self, request: Request<CreateSnapshotV2Request>) -> Reply<CreateSnapshotReply> {
        let mut reply = mutate!(self, request, CreateSnapshotV2, CreateSnapshot);
        reply.snapshot = Some(self.wait_for_snapshot(&reply).await?);
        Ok(Response::new(reply))
    }

    async fn create_snapshot_group_v2(
        &self,
        request: Request<CreateSnapshotGroupV2Request>,
    ) -> Reply<CreateSnapshotGroupReply> {
        let mut reply = mutate!(self, request, CreateSnapshotGroupV2, CreateSnapshotGroup);
        reply.group = Some(self.wait_for_group(&reply).await?);
        Ok(Response::new(reply))
    }

    async fn report_freeze(&self, request: Request<ReportFreezeRequest>) -> Reply<ReportFreezeReply> {
        Ok(Response::new(mutate!(self, request, ReportFreeze, ReportFreeze)))
    }

    async fn grow_osd(&self, request: Request<GrowOsdRequest>) -> Reply<GrowOsdReply> {
        Ok(Response::new(mutate!(self, request, GrowOsd, GrowOsd)))
    }

    async fn get_volume_keys(&self, request: Request<GetVolumeKeysRequest>) -> Reply<VolumeKeys> {
        let (tenant, data) = (access::tenant(&request), request.get_ref().data);
        let found = self.gateway.query(move |_, state| match tenant {
            Some(tenant) if data_owner(state, VolumeId(data))? != tenant => Err(not_owned(&tenant, "volume").into()),
            _ => encryption::volume_keys(state, data),
        });
        found.await.map(Response::new).map_err(status)
    }

    async fn list_volume_keys(&self, request: Request<ListVolumeKeysRequest>) -> Reply<ListVolumeKeysReply> {
        let (tenant, request) = (access::tenant(&request), request.into_inner());
        let page = self.gateway.query(move |_, state| {
            let mut page = encryption::list_volume_keys(state, &request)?;
            if let Some(tenant) = tenant {
                page.volumes.retain(|keys| data_owner(state, VolumeId(keys.data)).is_ok_and(|owner| owner == tenant));
            }
            Ok(page)
        });
        page.await.map(Response::new).map_err(status)
    }

    async fn rewrap_volume_keys(&self, request: Request<RewrapVolumeKeysRequest>) -> Reply<RewrapVolumeKeysReply> {
        Ok(Response::new(mutate!(self, request, RewrapVolumeKeys, RewrapVolumeKeys)))
    }

    async fn rekey_volume(&self, request: Request<RekeyVolumeRequest>) -> Reply<EnterPoolReply> {
        Ok(Response::new(mutate!(self, request, RekeyVolume, EnterPool)))
    }
}
