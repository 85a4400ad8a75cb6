//! The node plugin: gets devices from `attach`, creates filesystems on them, and mounts them. A restart loses no state: each
//! call reads what is staged and published from the kernel's mount table, and each volume's cluster from a file.

mod attach;
mod calls;
mod error;
mod ext;
mod format;
mod grow;
mod mount_failure;
mod mount_options;
mod mounts;
mod ownership;
mod probe;
mod publish;
mod read_only_device;
mod reclaim;
mod safety;
mod stage;
mod staged;
mod stats;
mod tool;
mod trim;

use std::path::PathBuf;

use cairn_meta_client::MetaClient;
use cairn_proto::attach::InfoReply;
use cairn_proto::csi::node_server::Node;
use cairn_proto::csi::node_service_capability::{Rpc, Type, rpc};
use cairn_proto::csi::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
    NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
    NodePublishVolumeRequest, NodePublishVolumeResponse, NodeServiceCapability, NodeStageVolumeRequest,
    NodeStageVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse, NodeUnstageVolumeRequest,
    NodeUnstageVolumeResponse,
};
use cairn_proto::csi_addons::fence::{Cidr, ClientDetails, GetFenceClientsResponse};
use cairn_types::map::Location;
use tonic::{Request, Response, Status};

pub(crate) use error::NodeError;
pub(crate) use safety::{delete_safety_snapshot, safety_snapshots};

use crate::error::CsiError;
use crate::handles::Handles;
use crate::keys::KeySource;
use crate::locks::VolumeLocks;
use crate::{call, topology};
use attach::Attach;
use calls::Calls;
use grow::GrowthFailures;
use staged::StagingRecords;

/// As many volumes as `attach` exports at once.
const MAX_VOLUMES: i64 = 512;

/// Serves `csi.v1.Node`.
#[derive(Clone)]
pub(crate) struct NodeService {
    node: String,
    attach: Attach,
    locks: VolumeLocks,
    records: StagingRecords,
    growth_failures: GrowthFailures,
    /// Used to check handles, take safety snapshots, and measure the space usage of volumes.
    meta: Option<MetaClient>,
    keys: KeySource,
}

impl NodeService {
    pub(crate) fn new(node: String, attach_socket: PathBuf, meta: Option<MetaClient>, keys: KeySource) -> Self {
        let records = StagingRecords::beside(&attach_socket);
        let (attach, growth_failures) = (Attach::new(attach_socket), GrowthFailures::default());
        Self { node, attach, locks: VolumeLocks::default(), records, growth_failures, meta, keys }
    }

    fn calls(&self, request_id: &str) -> Calls {
        let (attach, locks) = (self.attach.clone(), self.locks.clone());
        let meta = self.meta.as_ref().map(|meta| meta.with_request_id(request_id));
        let (records, handles) = (self.records.clone(), meta.clone().map(Handles::new));
        let growth_failures = self.growth_failures.clone();
        Calls {
            attach,
            locks,
            records,
            growth_failures,
            request_id: request_id.to_owned(),
            meta,
            handles,
            keys: self.keys.clone(),
        }
    }

    /// Returns once NodeGetInfo can be answered.
    pub(crate) async fn wait_for_attach(&self) {
        self.attach.wait_until_up().await;
    }

    /// This node's id and addresses for network fencing.
    pub(crate) async fn as_fence_client(&self) -> Result<GetFenceClientsResponse, NodeError> {
        let alone = |address: String| {
            let bits = if address.contains(':') { 128 } else { 32 };
            Cidr { cidr: format!("{address}/{bits}") }
        };
        let addresses = self.attach.info().await?.addresses.into_iter().map(alone).collect();
        Ok(GetFenceClientsResponse { clients: vec![ClientDetails { id: self.node.clone(), addresses }] })
    }
}

/// The body of a call: takes its request id and volume, and runs the method of `Calls` that implements it.
/// `$secrets` is the request's field that may have wrapping keys.
macro_rules! forward {
    ($self:ident, $request:ident, $call:ident $(, $secrets:ident)?) => {{
        let id = call::request_id(&$request);
        let request = $request.into_inner();
        let (volume, calls) = (request.volume_id.clone(), $self.calls(&id));
        $(let calls = Calls { keys: calls.keys.with_secrets(&request.$secrets), ..calls };)?
        call::run(stringify!($call), &id, &volume, async move { calls.$call(request).await }).await
    }};
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        forward!(self, request, stage, secrets)
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        forward!(self, request, unstage)
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        forward!(self, request, publish, secrets)
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        forward!(self, request, unpublish)
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        forward!(self, request, stats)
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        forward!(self, request, expand)
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let mut able = vec![
            rpc::Type::StageUnstageVolume,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::GetVolumeStats,
            rpc::Type::ExpandVolume,
            rpc::Type::VolumeCondition,
        ];
        able.extend(ownership::is_possible().then_some(rpc::Type::VolumeMountGroup));
        let capability =
            |able: rpc::Type| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: able.into() })) };
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: able.into_iter().map(capability).collect() }))
    }

    /// Fails while the node's location is unknown, because the reply becomes node labels that are never removed.
    async fn node_get_info(
        &self,
        request: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        // The stock registrar exits if this call fails, so wait for as long as still leaves time to report the cause.
        if let Some(timeout) = call::timeout(&request) {
            let _ = tokio::time::timeout(timeout / 4 * 3, self.wait_for_attach()).await;
        }
        let InfoReply { zone, rack, host, .. } = self.attach.info().await.map_err(CsiError::from)?;
        Ok(Response::new(NodeGetInfoResponse {
            node_id: self.node.clone(),
            max_volumes_per_node: MAX_VOLUMES,
            accessible_topology: Some(topology::of(&Location { zone, rack, host })),
        }))
    }
}
