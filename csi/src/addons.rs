//! The CSI-Addons identity service: lists the operations that this process supports. Cairn has no volume replication.

use cairn_proto::csi_addons::identity::capability::{
    EncryptionKeyRotation, NetworkFence, ReclaimSpace, Service, Type, VolumeGroup, encryption_key_rotation,
    network_fence, reclaim_space, service, volume_group,
};
use cairn_proto::csi_addons::identity::identity_server::Identity;
use cairn_proto::csi_addons::identity::{
    Capability, GetCapabilitiesRequest, GetCapabilitiesResponse, GetIdentityRequest, GetIdentityResponse, ProbeRequest,
    ProbeResponse,
};
use tonic::{Request, Response, Status};

use crate::{DRIVER, Mode};

/// Serves `identity.Identity`.
pub(crate) struct AddonsService(pub(crate) Mode);

fn of_controller() -> Vec<Type> {
    let group = |able: volume_group::Type| Type::VolumeGroup(VolumeGroup { r#type: able.into() });
    vec![
        Type::Service(Service { r#type: service::Type::ControllerService.into() }),
        Type::ReclaimSpace(ReclaimSpace { r#type: reclaim_space::Type::Offline.into() }),
        Type::NetworkFence(NetworkFence { r#type: network_fence::Type::NetworkFence.into() }),
        group(volume_group::Type::VolumeGroup),
        group(volume_group::Type::LimitVolumeToOneVolumeGroup),
        group(volume_group::Type::DoNotAllowVgToDeleteVolumes),
        group(volume_group::Type::ModifyVolumeGroup),
        group(volume_group::Type::GetVolumeGroup),
        group(volume_group::Type::ListVolumeGroups),
    ]
}

fn of_node() -> Vec<Type> {
    vec![
        Type::Service(Service { r#type: service::Type::NodeService.into() }),
        Type::ReclaimSpace(ReclaimSpace { r#type: reclaim_space::Type::Online.into() }),
        Type::NetworkFence(NetworkFence { r#type: network_fence::Type::GetClientsToFence.into() }),
        Type::EncryptionKeyRotation(EncryptionKeyRotation {
            r#type: encryption_key_rotation::Type::Encryptionkeyrotation.into(),
        }),
    ]
}

#[tonic::async_trait]
impl Identity for AddonsService {
    async fn get_identity(&self, _: Request<GetIdentityRequest>) -> Result<Response<GetIdentityResponse>, Status> {
        Ok(Response::new(GetIdentityResponse {
            name: DRIVER.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            manifest: Default::default(),
        }))
    }

    async fn get_capabilities(
        &self,
        _: Request<GetCapabilitiesRequest>,
    ) -> Result<Response<GetCapabilitiesResponse>, Status> {
        let able = match self.0 {
            Mode::Controller => of_controller(),
            Mode::Node => of_node(),
            Mode::Both => [of_controller(), of_node()].concat(),
        };
        let capabilities = able.into_iter().map(|able| Capability { r#type: Some(able) }).collect();
        Ok(Response::new(GetCapabilitiesResponse { capabilities }))
    }

    /// Behaves like the CSI `Probe`.
    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}
