//! Client for the CSI driver's controller service. Every call is idempotent, has a timeout and carries a request ID, which
//! the driver propagates.
//!
//! Secrets and mount flags are never printed.

use std::collections::HashMap;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use cairn_proto::csi;
use csi::controller_client::ControllerClient;
use csi::controller_service_capability::rpc::Type as Ability;
use csi::group_controller_client::GroupControllerClient;
use csi::identity_client::IdentityClient;
use csi::plugin_capability::service::Type as Service;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::sync::OnceCell;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// Timeout of one call. The operation continues in the driver, and a retry picks up its result.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The metadata key under which a request id travels between services.
const REQUEST_ID: &str = "x-request-id";
/// The response metadata in which Cairn's driver says why a snapshot is only crash-consistent.
const CRASH_CONSISTENT: &str = "cairn-crash-consistent-bin";
/// Driver name used when no driver is configured. No class or volume can name it, so all are left to CSI sidecars.
pub(crate) const NO_DRIVER: &str = "";

/// A CSI call that failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CsiError {
    pub(crate) call: &'static str,
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl CsiError {
    fn of(call: &'static str, status: &Status) -> Self {
        let message = match status.code() {
            Code::Unavailable => format!("the CSI driver is unavailable ({call}): {}", status.message()),
            code if status.message().is_empty() => format!("{call}: {code}"),
            _ => status.message().to_owned(),
        };
        Self { call, code: status.code(), message }
    }

    /// Whether the operation has definitely ended. After any other error it may still complete in the driver.
    pub(crate) fn is_final(&self) -> bool {
        !matches!(
            self.code,
            Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::ResourceExhausted | Code::Aborted
        )
    }
}

/// A snapshot, or a group of them, as the driver returned it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Taken<T> {
    pub(crate) snapshot: T,
    /// Why the filesystem could not be frozen.
    pub(crate) freeze_error: Option<String>,
}

/// The driver's name and capabilities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Driver {
    pub(crate) name: String,
    pub(crate) publishes: bool,
    pub(crate) publishes_read_only: bool,
    pub(crate) expands: bool,
    /// Supports SINGLE_NODE_MULTI_WRITER.
    pub(crate) fine_modes: bool,
    /// Its volumes have topology constraints.
    pub(crate) topology: bool,
    pub(crate) clones: bool,
    pub(crate) snapshots: bool,
    /// Supports `ListSnapshots`.
    pub(crate) lists_snapshots: bool,
}

/// The driver's controller service. Connects on first use and reconnects after a failure.
#[derive(Debug)]
pub(crate) struct Csi {
    channel: Channel,
    driver: OnceCell<Driver>,
}

impl Csi {
    pub(crate) fn new(socket: Option<PathBuf>) -> Self {
        let driver = socket.is_none().then(|| Driver { name: NO_DRIVER.to_owned(), ..Driver::default() });
        let path = socket.unwrap_or_default();
        let channel =
            Endpoint::from_static("http://csi.invalid").connect_with_connector_lazy(tower::service_fn(move |_| {
                let path = path.clone();
                async move { UnixStream::connect(path).await.map(TokioIo::new) }
            }));
        Self { channel, driver: OnceCell::new_with(driver) }
    }

    /// Whether all CSI calls are left to external sidecars.
    pub(crate) fn is_external(&self) -> bool {
        self.known_driver().is_some_and(|driver| driver.name == NO_DRIVER)
    }

    /// The driver's identity, cached after the first successful query.
    pub(crate) async fn driver(&self) -> Result<&Driver, CsiError> {
        self.driver.get_or_try_init(|| self.ask()).await
    }

    /// The driver's identity, if already cached.
    pub(crate) fn known_driver(&self) -> Option<&Driver> {
        self.driver.get()
    }

    async fn ask(&self) -> Result<Driver, CsiError> {
        let mut identity = IdentityClient::new(self.channel.clone());
        let info = identity.get_plugin_info(request(csi::GetPluginInfoRequest {}));
        let name = finish("GetPluginInfo", info).await?.name;
        let mut identity = IdentityClient::new(self.channel.clone());
        let services = identity.get_plugin_capabilities(request(csi::GetPluginCapabilitiesRequest {}));
        let services = finish("GetPluginCapabilities", services).await?.capabilities;
        let mut controller = self.controller();
        let abilities = controller.controller_get_capabilities(request(csi::ControllerGetCapabilitiesRequest {}));
        let abilities = finish("ControllerGetCapabilities", abilities).await?.capabilities;
        let able = |ability: Ability| {
            abilities.iter().any(|capability| match &capability.r#type {
                Some(csi::controller_service_capability::Type::Rpc(rpc)) => rpc.r#type() == ability,
                None => false,
            })
        };
        let topology = services.iter().any(|capability| match &capability.r#type {
            Some(csi::plugin_capability::Type::Service(service)) => {
                service.r#type() == Service::VolumeAccessibilityConstraints
            }
            _ => false,
        });
        Ok(Driver {
            name,
            publishes: able(Ability::PublishUnpublishVolume),
            publishes_read_only: able(Ability::PublishReadonly),
            expands: able(Ability::ExpandVolume),
            fine_modes: able(Ability::SingleNodeMultiWriter),
            topology,
            clones: able(Ability::CloneVolume),
            snapshots: able(Ability::CreateDeleteSnapshot),
            lists_snapshots: able(Ability::ListSnapshots),
        })
    }

    fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }

    pub(crate) async fn create(&self, wanted: csi::CreateVolumeRequest) -> Result<csi::Volume, CsiError> {
        let mut controller = self.controller();
        let reply = finish("CreateVolume", controller.create_volume(request(wanted))).await?;
        reply.volume.ok_or(CsiError {
            call: "CreateVolume",
            code: Code::Internal,
            message: "the CSI driver's CreateVolume response contains no volume".to_owned(),
        })
    }

    pub(crate) async fn delete(&self, volume_id: &str) -> Result<(), CsiError> {
        let wanted = csi::DeleteVolumeRequest { volume_id: volume_id.to_owned(), ..Default::default() };
        let mut controller = self.controller();
        finish("DeleteVolume", controller.delete_volume(request(wanted))).await.map(drop)
    }

    pub(crate) async fn publish(
        &self,
        wanted: csi::ControllerPublishVolumeRequest,
    ) -> Result<HashMap<String, String>, CsiError> {
        let mut controller = self.controller();
        let call = controller.controller_publish_volume(request(wanted));
        finish("ControllerPublishVolume", call).await.map(|reply| reply.publish_context)
    }

    /// A volume that no longer exists counts as unpublished.
    pub(crate) async fn unpublish(&self, volume_id: &str, node_id: &str) -> Result<(), CsiError> {
        let wanted = csi::ControllerUnpublishVolumeRequest {
            volume_id: volume_id.to_owned(),
            node_id: node_id.to_owned(),
            ..Default::default()
        };
        let mut controller = self.controller();
        match finish("ControllerUnpublishVolume", controller.controller_unpublish_volume(request(wanted))).await {
            Err(error) if error.code == Code::NotFound => Ok(()),
            other => other.map(drop),
        }
    }

    pub(crate) async fn expand(
        &self,
        wanted: csi::ControllerExpandVolumeRequest,
    ) -> Result<csi::ControllerExpandVolumeResponse, CsiError> {
        let mut controller = self.controller();
        finish("ControllerExpandVolume", controller.controller_expand_volume(request(wanted))).await
    }

    pub(crate) async fn modify(&self, wanted: csi::ControllerModifyVolumeRequest) -> Result<(), CsiError> {
        let mut controller = self.controller();
        finish("ControllerModifyVolume", controller.controller_modify_volume(request(wanted))).await.map(drop)
    }

    /// Takes a snapshot, or finds the one that an earlier call took under the same name.
    pub(crate) async fn take_snapshot(
        &self,
        wanted: csi::CreateSnapshotRequest,
    ) -> Result<Taken<csi::Snapshot>, CsiError> {
        let mut controller = self.controller();
        let reply = respond("CreateSnapshot", controller.create_snapshot(request(wanted))).await?;
        let freeze_error = freeze_error(&reply);
        reply.into_inner().snapshot.map(|snapshot| Taken { snapshot, freeze_error }).ok_or(CsiError {
            call: "CreateSnapshot",
            code: Code::Internal,
            message: "the CSI driver's CreateSnapshot response contains no snapshot".to_owned(),
        })
    }

    /// The snapshot with this id, if there is one.
    pub(crate) async fn find_snapshot(&self, snapshot_id: &str) -> Result<Option<Taken<csi::Snapshot>>, CsiError> {
        let wanted = csi::ListSnapshotsRequest { snapshot_id: snapshot_id.to_owned(), ..Default::default() };
        let mut controller = self.controller();
        let found = respond("ListSnapshots", controller.list_snapshots(request(wanted))).await?;
        let freeze_error = freeze_error(&found);
        let snapshot = found.into_inner().entries.into_iter().find_map(|entry| entry.snapshot);
        Ok(snapshot.map(|snapshot| Taken { snapshot, freeze_error }))
    }

    /// Takes snapshots of several volumes at one moment, or finds those that an earlier call took under the same name.
    pub(crate) async fn take_group(
        &self,
        wanted: csi::CreateVolumeGroupSnapshotRequest,
    ) -> Result<Taken<csi::VolumeGroupSnapshot>, CsiError> {
        let mut groups = GroupControllerClient::new(self.channel.clone());
        let reply = respond("CreateVolumeGroupSnapshot", groups.create_volume_group_snapshot(request(wanted))).await?;
        let freeze_error = freeze_error(&reply);
        Ok(Taken { snapshot: reply.into_inner().group_snapshot.unwrap_or_default(), freeze_error })
    }

    pub(crate) async fn find_group(
        &self,
        group_snapshot_id: String,
        snapshot_ids: Vec<String>,
    ) -> Result<csi::VolumeGroupSnapshot, CsiError> {
        let wanted = csi::GetVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids, ..Default::default() };
        let mut groups = GroupControllerClient::new(self.channel.clone());
        let reply = finish("GetVolumeGroupSnapshot", groups.get_volume_group_snapshot(request(wanted))).await?;
        Ok(reply.group_snapshot.unwrap_or_default())
    }

    pub(crate) async fn delete_group(
        &self,
        group_snapshot_id: String,
        snapshot_ids: Vec<String>,
    ) -> Result<(), CsiError> {
        let wanted = csi::DeleteVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids, ..Default::default() };
        let mut groups = GroupControllerClient::new(self.channel.clone());
        finish("DeleteVolumeGroupSnapshot", groups.delete_volume_group_snapshot(request(wanted))).await.map(drop)
    }

    pub(crate) async fn delete_snapshot(&self, snapshot_id: &str) -> Result<(), CsiError> {
        let wanted = csi::DeleteSnapshotRequest { snapshot_id: snapshot_id.to_owned(), ..Default::default() };
        let mut controller = self.controller();
        finish("DeleteSnapshot", controller.delete_snapshot(request(wanted))).await.map(drop)
    }
}

fn request<M>(message: M) -> Request<M> {
    let mut request = Request::new(message);
    let id = uuid::Uuid::new_v4().simple().to_string();
    request.metadata_mut().insert(REQUEST_ID, id.parse().expect("hexadecimal digits are ASCII"));
    request
}

async fn finish<M>(
    call: &'static str,
    reply: impl Future<Output = Result<Response<M>, Status>>,
) -> Result<M, CsiError> {
    respond(call, reply).await.map(Response::into_inner)
}

fn freeze_error<M>(response: &Response<M>) -> Option<String> {
    let bytes = response.metadata().get_bin(CRASH_CONSISTENT)?.to_bytes().ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

async fn respond<M>(
    call: &'static str,
    reply: impl Future<Output = Result<Response<M>, Status>>,
) -> Result<Response<M>, CsiError> {
    match tokio::time::timeout(CALL_TIMEOUT, reply).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(status)) => Err(CsiError::of(call, &status)),
        Err(_) => Err(CsiError {
            call,
            code: Code::DeadlineExceeded,
            message: format!("the CSI driver did not finish {call} within {} s; retrying", CALL_TIMEOUT.as_secs()),
        }),
    }
}
