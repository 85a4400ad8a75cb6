//! An idempotent in-memory CSI driver with 100 GiB of capacity. Tests can inspect its state.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use cairn_proto::csi::controller_server::{Controller, ControllerServer};
use cairn_proto::csi::controller_service_capability::rpc::Type as Ability;
use cairn_proto::csi::group_controller_server::{GroupController, GroupControllerServer};
use cairn_proto::csi::identity_server::{Identity, IdentityServer};
use cairn_proto::csi::{self, controller_service_capability};
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

pub(crate) const NAME: &str = "test.cairn.dev";
const CAPACITY: i64 = 100 << 30;

/// A volume as the driver knows it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) size: i64,
    pub(crate) parameters: BTreeMap<String, String>,
    pub(crate) nodes: Vec<String>,
    /// What it was made of, as the driver was told.
    pub(crate) source: Option<csi::volume_content_source::Type>,
}

/// The driver.
#[derive(Debug, Default)]
pub(crate) struct Driver {
    volumes: Mutex<BTreeMap<String, Volume>>,
    snapshots: Mutex<BTreeMap<String, csi::Snapshot>>,
    /// How many volumes and snapshots there have been: no id is given twice.
    made: AtomicU32,
    taken: AtomicU32,
    /// While set, snapshots and clones are reported as crash-consistent for this reason.
    pub(crate) freeze_error: Mutex<Option<String>>,
}

impl Driver {
    pub(crate) fn volumes(&self) -> BTreeMap<String, Volume> {
        self.volumes.lock().unwrap().clone()
    }

    /// Takes a snapshot of a volume that is there. At the second call it is ready.
    pub(crate) fn take(&self, name: &str, volume_id: &str) -> Option<csi::Snapshot> {
        let size_bytes = self.volumes.lock().unwrap().get(volume_id)?.size;
        let mut snapshots = self.snapshots.lock().unwrap();
        let taken = || csi::Snapshot {
            size_bytes,
            snapshot_id: format!("snap-{}", self.taken.fetch_add(1, Ordering::Relaxed) + 1),
            source_volume_id: volume_id.to_owned(),
            ..Default::default()
        };
        let known = snapshots.entry(name.to_owned()).and_modify(|known| known.ready_to_use = true);
        Some(known.or_insert_with(taken).clone())
    }

    /// Changes the size that every snapshot reports.
    pub(crate) fn set_snapshot_sizes(&self, size_bytes: i64) {
        self.snapshots.lock().unwrap().values_mut().for_each(|snapshot| snapshot.size_bytes = size_bytes);
    }

    fn with_freeze_error<M>(&self, message: M) -> Response<M> {
        let mut response = Response::new(message);
        if let Some(error) = self.freeze_error.lock().unwrap().as_ref() {
            response
                .metadata_mut()
                .insert_bin("cairn-crash-consistent-bin", MetadataValue::from_bytes(error.as_bytes()));
        }
        response
    }

    /// By the name that was asked for.
    pub(crate) fn snapshots(&self) -> BTreeMap<String, csi::Snapshot> {
        self.snapshots.lock().unwrap().clone()
    }
}

/// Serves the driver on a socket until `shutdown`.
pub(crate) fn serve(driver: Arc<Driver>, socket: &Path, shutdown: CancellationToken) -> JoinHandle<()> {
    let listener = UnixListener::bind(socket).expect("a socket");
    tokio::spawn(async move {
        let server = tonic::transport::Server::builder()
            .add_service(IdentityServer::from_arc(Arc::clone(&driver)))
            .add_service(GroupControllerServer::from_arc(Arc::clone(&driver)))
            .add_service(ControllerServer::from_arc(driver));
        let stop = shutdown.cancelled_owned();
        server.serve_with_incoming_shutdown(UnixListenerStream::new(listener), stop).await.expect("it serves");
    })
}

type Reply<M> = Result<Response<M>, Status>;

#[tonic::async_trait]
impl Identity for Driver {
    async fn get_plugin_info(&self, _: Request<csi::GetPluginInfoRequest>) -> Reply<csi::GetPluginInfoResponse> {
        Ok(Response::new(csi::GetPluginInfoResponse { name: NAME.into(), ..Default::default() }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Reply<csi::GetPluginCapabilitiesResponse> {
        Ok(Response::new(csi::GetPluginCapabilitiesResponse::default()))
    }

    async fn probe(&self, _: Request<csi::ProbeRequest>) -> Reply<csi::ProbeResponse> {
        Ok(Response::new(csi::ProbeResponse::default()))
    }
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn create_volume(&self, request: Request<csi::CreateVolumeRequest>) -> Reply<csi::CreateVolumeResponse> {
        assert!(request.metadata().contains_key("x-request-id"), "every call carries a request id");
        let request = request.into_inner();
        let size = request.capacity_range.map_or(0, |range| range.required_bytes);
        if size > CAPACITY {
            return Err(Status::resource_exhausted("volume asks for more than the pool has free; ask for less"));
        }
        let mut volumes = self.volumes.lock().unwrap();
        let known = volumes.iter().find(|(_, volume)| volume.name == request.name).map(|(id, _)| id.clone());
        let id = known.unwrap_or_else(|| (self.made.fetch_add(1, Ordering::Relaxed) + 1).to_string());
        let parameters = request.parameters.into_iter().collect();
        let content_source = request.volume_content_source;
        let source = content_source.clone().and_then(|source| source.r#type);
        volumes.entry(id.clone()).or_insert(Volume { name: request.name, size, parameters, nodes: vec![], source });
        let freeze_error = self.freeze_error.lock().unwrap().clone().filter(|_| content_source.is_some());
        let volume_context =
            freeze_error.map(|error| ("csi.cairn.dev/crash-consistent".to_owned(), error)).into_iter().collect();
        let volume =
            csi::Volume { volume_id: id, capacity_bytes: size, content_source, volume_context, ..Default::default() };
        Ok(Response::new(csi::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<csi::DeleteVolumeRequest>) -> Reply<csi::DeleteVolumeResponse> {
        let mut volumes = self.volumes.lock().unwrap();
        let id = request.into_inner().volume_id;
        if volumes.get(&id).is_some_and(|volume| !volume.nodes.is_empty()) {
            return Err(Status::failed_precondition("the volume is published"));
        }
        volumes.remove(&id);
        Ok(Response::new(csi::DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Reply<csi::ControllerPublishVolumeResponse> {
        let request = request.into_inner();
        let mut volumes = self.volumes.lock().unwrap();
        let volume = volumes.get_mut(&request.volume_id).ok_or_else(|| Status::not_found("no such volume"))?;
        assert!(volume.nodes.iter().all(|node| *node == request.node_id), "never on two nodes: {volume:?}");
        if volume.nodes.is_empty() {
            volume.nodes.push(request.node_id);
        }
        let publish_context = [("device".to_owned(), request.volume_id)].into();
        Ok(Response::new(csi::ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Reply<csi::ControllerUnpublishVolumeResponse> {
        let request = request.into_inner();
        assert!(!request.node_id.is_empty(), "never from every node");
        if let Some(volume) = self.volumes.lock().unwrap().get_mut(&request.volume_id) {
            volume.nodes.retain(|node| *node != request.node_id);
        }
        Ok(Response::new(csi::ControllerUnpublishVolumeResponse {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Reply<csi::ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let mut volumes = self.volumes.lock().unwrap();
        let volume = volumes.get_mut(&request.volume_id).ok_or_else(|| Status::not_found("no such volume"))?;
        volume.size = request.capacity_range.map_or(0, |range| range.required_bytes);
        let capacity_bytes = volume.size;
        Ok(Response::new(csi::ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: true }))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::ControllerGetCapabilitiesResponse> {
        let able = [
            Ability::CreateDeleteVolume,
            Ability::PublishUnpublishVolume,
            Ability::ExpandVolume,
            Ability::CreateDeleteSnapshot,
            Ability::ListSnapshots,
            Ability::CloneVolume,
        ];
        let capability = |ability: Ability| csi::ControllerServiceCapability {
            r#type: Some(controller_service_capability::Type::Rpc(controller_service_capability::Rpc {
                r#type: ability.into(),
            })),
        };
        let capabilities = able.into_iter().map(capability).collect();
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn validate_volume_capabilities(
        &self,
        _: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<csi::ValidateVolumeCapabilitiesResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn list_volumes(&self, _: Request<csi::ListVolumesRequest>) -> Reply<csi::ListVolumesResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn get_capacity(&self, _: Request<csi::GetCapacityRequest>) -> Reply<csi::GetCapacityResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        let request = request.into_inner();
        let snapshot = self.take(&request.name, &request.source_volume_id);
        let snapshot = Some(snapshot.ok_or_else(|| Status::not_found("no such volume"))?);
        Ok(self.with_freeze_error(csi::CreateSnapshotResponse { snapshot }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Reply<csi::DeleteSnapshotResponse> {
        let id = request.into_inner().snapshot_id;
        self.snapshots.lock().unwrap().retain(|_, snapshot| snapshot.snapshot_id != id);
        Ok(Response::new(csi::DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(&self, request: Request<csi::ListSnapshotsRequest>) -> Reply<csi::ListSnapshotsResponse> {
        let id = request.into_inner().snapshot_id;
        let found = self.snapshots().into_values().filter(|snapshot| snapshot.snapshot_id == id);
        let entries = found.map(|snapshot| csi::list_snapshots_response::Entry { snapshot: Some(snapshot) }).collect();
        Ok(self.with_freeze_error(csi::ListSnapshotsResponse { entries, next_token: String::new() }))
    }

    async fn get_snapshot(&self, _: Request<csi::GetSnapshotRequest>) -> Reply<csi::GetSnapshotResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn controller_get_volume(
        &self,
        _: Request<csi::ControllerGetVolumeRequest>,
    ) -> Reply<csi::ControllerGetVolumeResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<csi::ControllerModifyVolumeRequest>,
    ) -> Reply<csi::ControllerModifyVolumeResponse> {
        let request = request.into_inner();
        let mut volumes = self.volumes.lock().unwrap();
        let volume = volumes.get_mut(&request.volume_id).ok_or_else(|| Status::not_found("no such volume"))?;
        volume.parameters.extend(request.mutable_parameters);
        Ok(Response::new(csi::ControllerModifyVolumeResponse {}))
    }
}

fn group(group_snapshot_id: String, snapshots: Vec<csi::Snapshot>) -> csi::VolumeGroupSnapshot {
    let ready_to_use = snapshots.iter().all(|snapshot| snapshot.ready_to_use);
    csi::VolumeGroupSnapshot { group_snapshot_id, snapshots, ready_to_use, creation_time: None }
}

#[tonic::async_trait]
impl GroupController for Driver {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<csi::GroupControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::GroupControllerGetCapabilitiesResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<csi::CreateVolumeGroupSnapshotRequest>,
    ) -> Reply<csi::CreateVolumeGroupSnapshotResponse> {
        let csi::CreateVolumeGroupSnapshotRequest { name, source_volume_ids, .. } = request.into_inner();
        let taken: Option<_> = source_volume_ids.iter().map(|id| self.take(&format!("{name}/{id}"), id)).collect();
        let group_snapshot = Some(group(name, taken.ok_or_else(|| Status::not_found("no such volume"))?));
        Ok(self.with_freeze_error(csi::CreateVolumeGroupSnapshotResponse { group_snapshot }))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<csi::GetVolumeGroupSnapshotRequest>,
    ) -> Reply<csi::GetVolumeGroupSnapshotResponse> {
        let request = request.into_inner();
        let found = self.snapshots().into_values().filter(|one| request.snapshot_ids.contains(&one.snapshot_id));
        let group_snapshot = Some(group(request.group_snapshot_id, found.collect()));
        Ok(Response::new(csi::GetVolumeGroupSnapshotResponse { group_snapshot }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<csi::DeleteVolumeGroupSnapshotRequest>,
    ) -> Reply<csi::DeleteVolumeGroupSnapshotResponse> {
        let ids = request.into_inner().snapshot_ids;
        self.snapshots.lock().unwrap().retain(|_, snapshot| !ids.contains(&snapshot.snapshot_id));
        Ok(Response::new(csi::DeleteVolumeGroupSnapshotResponse {}))
    }
}
