//! Network fencing for CSI-Addons. The metadata service revokes the attachments of nodes in a fenced range, and replies once
//! every OSD rejects them. Each node reports its own addresses.

use cairn_proto::csi_addons::fence::fence_controller_server::FenceController;
use cairn_proto::csi_addons::fence::{
    Cidr, FenceClusterNetworkRequest, FenceClusterNetworkResponse, GetFenceClientsRequest, GetFenceClientsResponse,
    ListClusterFenceRequest, ListClusterFenceResponse, UnfenceClusterNetworkRequest, UnfenceClusterNetworkResponse,
};
use cairn_proto::meta;
use tonic::{Request, Response, Status};

use super::ControllerService;
use super::calls::{Calls, Outcome};
use crate::call;
use crate::error::CsiError;
use crate::node::NodeService;
use crate::parameters::Parameters;

/// Serves `fence.FenceController`, using the controller and node plugins that this process runs.
pub(crate) struct FenceService {
    pub(crate) controller: Option<ControllerService>,
    pub(crate) node: Option<NodeService>,
}

impl FenceService {
    fn calls(&self, request_id: &str) -> Outcome<Calls> {
        let controller = self.controller.as_ref().ok_or(CsiError::PluginNotRunning("controller"))?;
        Ok(controller.calls(request_id))
    }
}

#[tonic::async_trait]
impl FenceController for FenceService {
    async fn fence_cluster_network(
        &self,
        request: Request<FenceClusterNetworkRequest>,
    ) -> Result<Response<FenceClusterNetworkResponse>, Status> {
        let id = call::request_id(&request);
        let (calls, request) = (self.calls(&id)?, request.into_inner());
        let networks = named(&request.cidrs);
        call::run("fence", &id, &networks.join(","), async move {
            Parameters::check_class("NetworkFenceClass", &request.parameters)?;
            let fence = some(networks)?;
            calls.meta.change_network_fences(meta::ChangeNetworkFencesRequest { fence, ..Default::default() }).await?;
            Ok(FenceClusterNetworkResponse {})
        })
        .await
    }

    async fn unfence_cluster_network(
        &self,
        request: Request<UnfenceClusterNetworkRequest>,
    ) -> Result<Response<UnfenceClusterNetworkResponse>, Status> {
        let id = call::request_id(&request);
        let (calls, request) = (self.calls(&id)?, request.into_inner());
        let networks = named(&request.cidrs);
        call::run("unfence", &id, &networks.join(","), async move {
            Parameters::check_class("NetworkFenceClass", &request.parameters)?;
            let lift = some(networks)?;
            calls.meta.change_network_fences(meta::ChangeNetworkFencesRequest { lift, ..Default::default() }).await?;
            Ok(UnfenceClusterNetworkResponse {})
        })
        .await
    }

    async fn list_cluster_fence(
        &self,
        request: Request<ListClusterFenceRequest>,
    ) -> Result<Response<ListClusterFenceResponse>, Status> {
        let id = call::request_id(&request);
        let calls = self.calls(&id)?;
        call::run("fences", &id, "", async move {
            let fences = calls.meta.list_network_fences(meta::ListNetworkFencesRequest {}).await?.fences;
            Ok(ListClusterFenceResponse { cidrs: fences.into_iter().map(|fence| Cidr { cidr: fence.cidr }).collect() })
        })
        .await
    }

    async fn get_fence_clients(
        &self,
        request: Request<GetFenceClientsRequest>,
    ) -> Result<Response<GetFenceClientsResponse>, Status> {
        let id = call::request_id(&request);
        let node = self.node.clone().ok_or(CsiError::PluginNotRunning("node"))?;
        call::run("fence_clients", &id, "", async move { Ok(node.as_fence_client().await?) }).await
    }
}

fn named(networks: &[Cidr]) -> Vec<String> {
    networks.iter().map(|network| network.cidr.clone()).collect()
}

fn some(networks: Vec<String>) -> Outcome<Vec<String>> {
    if networks.is_empty() { Err(CsiError::Missing("cidrs")) } else { Ok(networks) }
}
