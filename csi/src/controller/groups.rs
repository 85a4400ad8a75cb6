//! The group controller service, for volume group snapshots. The metadata service takes all snapshots at one point in time;
//! this module finds an existing group by its name and volumes.

use cairn_proto::csi::group_controller_server::GroupController;
use cairn_proto::csi::group_controller_service_capability::{Rpc, Type, rpc};
use cairn_proto::csi::{
    CreateVolumeGroupSnapshotRequest, CreateVolumeGroupSnapshotResponse, DeleteVolumeGroupSnapshotRequest,
    DeleteVolumeGroupSnapshotResponse, GetVolumeGroupSnapshotRequest, GetVolumeGroupSnapshotResponse,
    GroupControllerGetCapabilitiesRequest, GroupControllerGetCapabilitiesResponse, GroupControllerServiceCapability,
};
use cairn_proto::{csi, meta};
use cairn_types::handle::HandleScope;
use cairn_types::id::mix;
use tonic::{Request, Response, Status};

use super::calls::{Calls, Outcome};
use super::consistency::{self, WithConsistency};
use super::snapshots::{at, of_volume, shown};
use super::{ControllerService, forward, restore_size};
use crate::call;
use crate::error::CsiError;
use crate::fields::{checked_name, present};
use crate::parameters::SnapshotParameters;

/// Maximum length of a group name in the metadata service.
const MAX_NAME_LEN: usize = 100;

const FOREIGN_GROUP_REMEDY: &str = "nothing was deleted, and the data may still exist in that cluster; to remove only the \
    VolumeGroupSnapshotContent, set its deletionPolicy to Retain and delete it";

/// Serves `csi.v1.GroupController`.
pub(crate) struct GroupService(ControllerService);

impl GroupService {
    /// Shares the controller's connections and locks.
    pub(crate) fn beside(controller: &ControllerService) -> Self {
        Self(controller.clone())
    }

    fn calls(&self, request_id: &str) -> Calls {
        self.0.calls(request_id)
    }
}

#[tonic::async_trait]
impl GroupController for GroupService {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<GroupControllerGetCapabilitiesResponse>, Status> {
        let able = Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![GroupControllerServiceCapability { r#type: Some(Type::Rpc(able)) }];
        Ok(Response::new(GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<CreateVolumeGroupSnapshotResponse>, Status> {
        forward!(self, request, create_group, name).map(WithConsistency::respond)
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<DeleteVolumeGroupSnapshotResponse>, Status> {
        forward!(self, request, delete_group, group_snapshot_id)
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<GetVolumeGroupSnapshotResponse>, Status> {
        forward!(self, request, get_group, group_snapshot_id)
    }
}

impl Calls {
    async fn create_group(
        &self,
        request: CreateVolumeGroupSnapshotRequest,
    ) -> Outcome<WithConsistency<CreateVolumeGroupSnapshotResponse>> {
        let name = checked_name(&request.name)?;
        if request.source_volume_ids.is_empty() {
            return Err(CsiError::Missing("source_volume_ids"));
        }
        let SnapshotParameters { skip_freeze, .. } = SnapshotParameters::parse_for_group(&request.parameters)?;
        let ids = self.handles.volumes("source_volume_ids", &request.source_volume_ids).await?;
        let name = shortened_name(name);
        let _guard = self.locks.lock(&format!("group {name}")).await;
        let sources = self.sources(&ids).await?;
        if let Err(error) = self.flatten_at_limit(&sources).await
            && !self.group_exists(&name).await?
        {
            return Err(error);
        }
        let volumes = ids.iter().copied().map(of_volume).collect();
        let labels = restore_size::snapshot_labels(&sources);
        let group = Some(meta::CreateSnapshotGroupRequest { name, volumes, labels, ..Default::default() });
        let request = meta::CreateSnapshotGroupV2Request { group, skip_freeze, ..Default::default() };
        let mut taken = self.meta.create_snapshot_group_v2(request.clone()).await;
        if self.prepare_snapshot_retry(taken.as_ref().err(), &sources).await? {
            taken = self.meta.create_snapshot_group_v2(request).await;
        }
        let group = taken?.group.ok_or(CsiError::Unreadable("snapshot group"))?;
        tracing::info!(group = group.id, snapshots = group.snapshots.len(), "group snapshot taken");
        group.snapshots.iter().for_each(consistency::log);
        let group_snapshot = Some(to_csi_group(&self.handles.scope().await?, &group));
        let reason = consistency::group_reason(&group.snapshots);
        Ok(WithConsistency { reply: CreateVolumeGroupSnapshotResponse { group_snapshot }, reason })
    }

    async fn group_exists(&self, name: &str) -> Outcome<bool> {
        let group = Some(meta::SnapshotGroupRef { by: Some(meta::snapshot_group_ref::By::Name(name.to_owned())) });
        match self.meta.get_snapshot_group(meta::GetSnapshotGroupRequest { group }).await {
            Err(error) if error.is_not_found() => Ok(false),
            found => Ok(found.map(|_| true)?),
        }
    }

    async fn delete_group(
        &self,
        request: DeleteVolumeGroupSnapshotRequest,
    ) -> Outcome<DeleteVolumeGroupSnapshotResponse> {
        let text = present("group_snapshot_id", &request.group_snapshot_id)?;
        // A group that does not exist counts as deleted, whichever snapshots the request lists.
        let found = self.group(text, &request.snapshot_ids).await;
        if let Some(group) = found.map_err(|error| error.with_remedy(FOREIGN_GROUP_REMEDY))? {
            let group = Some(by_id(group.id));
            let request = meta::DeleteSnapshotGroupRequest { mutation: None, group };
            self.meta.delete_snapshot_group(request).await?;
        }
        Ok(DeleteVolumeGroupSnapshotResponse {})
    }

    async fn get_group(&self, request: GetVolumeGroupSnapshotRequest) -> Outcome<GetVolumeGroupSnapshotResponse> {
        let text = present("group_snapshot_id", &request.group_snapshot_id)?;
        let missing = || CsiError::NoGroup(text.chars().take(128).collect());
        let group = self.group(text, &request.snapshot_ids).await?.ok_or_else(missing)?;
        Ok(GetVolumeGroupSnapshotResponse { group_snapshot: Some(to_csi_group(&self.handles.scope().await?, &group)) })
    }

    /// The group, if it exists. `members` must name exactly its snapshots, in any order and in either spelling.
    async fn group(&self, text: &str, members: &[String]) -> Outcome<Option<meta::SnapshotGroup>> {
        let id = self.handles.number(text).await?;
        let mut given = Vec::with_capacity(members.len());
        for member in members {
            given.push(self.handles.number(member).await?);
        }
        let Some(id) = id else { return Ok(None) };
        let request = meta::GetSnapshotGroupRequest { group: Some(by_id(id)) };
        let group = match self.meta.get_snapshot_group(request).await {
            Ok(reply) => reply.group.ok_or(CsiError::Unreadable("snapshot group"))?,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if given.is_empty() {
            return Err(CsiError::Missing("snapshot_ids"));
        }
        let mut actual: Vec<_> = group.snapshots.iter().map(|snapshot| Some(snapshot.id)).collect();
        actual.sort_unstable();
        given.sort_unstable();
        if given != actual {
            let scope = self.handles.scope().await?;
            let theirs = group.snapshots.iter().map(|snapshot| scope.snapshot(snapshot.id).to_string()).collect();
            return Err(CsiError::NotTheGroup { group: text.to_owned(), theirs });
        }
        Ok(Some(group))
    }
}

fn by_id(id: u64) -> meta::SnapshotGroupRef {
    meta::SnapshotGroupRef { by: Some(meta::snapshot_group_ref::By::Id(id)) }
}

/// Shortens a name to the maximum length, deterministically, so that a retry finds the same group.
fn shortened_name(name: &str) -> String {
    if name.len() <= MAX_NAME_LEN {
        return name.to_owned();
    }
    // Two long names may have the same prefix.
    let start = name.floor_char_boundary(MAX_NAME_LEN - 17);
    let hash = name.bytes().fold(0, |hash, byte| mix(hash ^ u64::from(byte)));
    format!("{}.{hash:016x}", &name[..start])
}

fn to_csi_group(scope: &HandleScope, group: &meta::SnapshotGroup) -> csi::VolumeGroupSnapshot {
    let snapshots: Vec<csi::Snapshot> = group.snapshots.iter().map(|snapshot| shown(scope, snapshot)).collect();
    csi::VolumeGroupSnapshot {
        group_snapshot_id: scope.snapshot(group.id).to_string(),
        creation_time: Some(at(group.created_at_s)),
        ready_to_use: snapshots.iter().all(|snapshot| snapshot.ready_to_use),
        snapshots,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_name_is_found_again_and_is_no_other() {
        let long = |end: &str| format!("{}{end}", "ü".repeat(60));
        assert_eq!(shortened_name("groupsnapshot-7"), "groupsnapshot-7");
        assert_eq!(shortened_name(&long("a")), shortened_name(&long("a")));
        assert_ne!(shortened_name(&long("a")), shortened_name(&long("b")));
        assert!(shortened_name(&long("a")).len() <= MAX_NAME_LEN);
    }
}
