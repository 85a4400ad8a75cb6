//! The CSI identity service: the driver's name, version and capabilities.

use cairn_proto::csi::identity_server::Identity;
use cairn_proto::csi::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use cairn_proto::csi::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest, GetPluginInfoResponse,
    PluginCapability, ProbeRequest, ProbeResponse,
};
use tonic::{Request, Response, Status};

use crate::DRIVER;

/// Serves `csi.v1.Identity`.
pub(crate) struct IdentityService;

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(GetPluginInfoResponse {
            name: DRIVER.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            manifest: [("csi".to_owned(), crate::CSI_VERSION.to_owned())].into(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        let service = |service: service::Type| Type::Service(Service { r#type: service.into() });
        let growth = VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
        let kinds = [
            service(service::Type::ControllerService),
            // Without this capability Kubernetes ignores node topology and `allowedTopologies`.
            service(service::Type::VolumeAccessibilityConstraints),
            service(service::Type::GroupControllerService),
            service(service::Type::SnapshotMetadataService),
            Type::VolumeExpansion(growth),
        ];
        let capabilities = kinds.map(|kind| PluginCapability { r#type: Some(kind) }).to_vec();
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Ready whenever it answers. The services behind it have their own probes, and restarting this process would not help them.
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}
