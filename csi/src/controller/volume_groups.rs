//! The CSI-Addons volume group service. A volume is in at most one group, and deleting a group never deletes data.

use cairn_proto::csi_addons::volumegroup::controller_server::Controller;
use cairn_proto::csi_addons::volumegroup::{
    ControllerGetVolumeGroupRequest, ControllerGetVolumeGroupResponse, CreateVolumeGroupRequest,
    CreateVolumeGroupResponse, DeleteVolumeGroupRequest, DeleteVolumeGroupResponse, ListVolumeGroupsRequest,
    ListVolumeGroupsResponse, ModifyVolumeGroupMembershipRequest, ModifyVolumeGroupMembershipResponse, VolumeGroup,
    list_volume_groups_response::Entry,
};
use cairn_proto::meta;
use cairn_types::handle::HandleScope;
use tonic::{Code, Request, Response, Status};

use super::calls::{Calls, Outcome, shown};
use super::snapshots::of_volume;
use super::{ControllerService, forward};
use crate::call;
use crate::capacity::CapacityError;
use crate::error::CsiError;
use crate::fields::{checked_name, present};
use crate::parameters::Parameters;

const FOREIGN_GROUP_REMEDY: &str = "nothing was deleted, and the group may still exist in that cluster; delete it there, or \
    remove the finalizers of the object that refers to it";

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume_group(
        &self,
        request: Request<CreateVolumeGroupRequest>,
    ) -> Result<Response<CreateVolumeGroupResponse>, Status> {
        forward!(self, request, create_volume_group, name)
    }

    async fn modify_volume_group_membership(
        &self,
        request: Request<ModifyVolumeGroupMembershipRequest>,
    ) -> Result<Response<ModifyVolumeGroupMembershipResponse>, Status> {
        forward!(self, request, modify_volume_group, volume_group_id)
    }

    async fn delete_volume_group(
        &self,
        request: Request<DeleteVolumeGroupRequest>,
    ) -> Result<Response<DeleteVolumeGroupResponse>, Status> {
        forward!(self, request, delete_volume_group, volume_group_id)
    }

    async fn list_volume_groups(
        &self,
        request: Request<ListVolumeGroupsRequest>,
    ) -> Result<Response<ListVolumeGroupsResponse>, Status> {
        forward!(self, request, list_volume_groups, starting_token)
    }

    async fn controller_get_volume_group(
        &self,
        request: Request<ControllerGetVolumeGroupRequest>,
    ) -> Result<Response<ControllerGetVolumeGroupResponse>, Status> {
        forward!(self, request, get_volume_group, volume_group_id)
    }
}

impl Calls {
    async fn create_volume_group(&self, request: CreateVolumeGroupRequest) -> Outcome<CreateVolumeGroupResponse> {
        let name = checked_name(&request.name)?.to_owned();
        Parameters::check_class("VolumeGroupClass", &request.parameters)?;
        let volumes = self.members(&request.volume_ids).await?;
        let _guard = self.locks.lock(&format!("volume group {name}")).await;
        let create = meta::CreateVolumeGroupRequest { mutation: None, name, volumes };
        let volume_group = Some(self.reply(self.meta.create_volume_group(create).await?.group).await?);
        Ok(CreateVolumeGroupResponse { volume_group })
    }

    async fn modify_volume_group(
        &self,
        request: ModifyVolumeGroupMembershipRequest,
    ) -> Outcome<ModifyVolumeGroupMembershipResponse> {
        let group = Some(self.volume_group(&request.volume_group_id).await?);
        let volumes = self.members(&request.volume_ids).await?;
        let change = meta::ChangeVolumeGroupRequest { mutation: None, group, volumes };
        let volume_group = Some(self.reply(self.meta.change_volume_group(change).await?.group).await?);
        Ok(ModifyVolumeGroupMembershipResponse { volume_group })
    }

    async fn delete_volume_group(&self, request: DeleteVolumeGroupRequest) -> Outcome<DeleteVolumeGroupResponse> {
        match self.volume_group(&request.volume_group_id).await {
            // A malformed id was never issued, so the group counts as deleted.
            Err(CsiError::NoVolumeGroup(_)) => {}
            found => {
                let group = Some(found.map_err(|error| error.with_remedy(FOREIGN_GROUP_REMEDY))?);
                self.meta.delete_volume_group(meta::DeleteVolumeGroupRequest { mutation: None, group }).await?;
            }
        }
        Ok(DeleteVolumeGroupResponse {})
    }

    async fn get_volume_group(
        &self,
        request: ControllerGetVolumeGroupRequest,
    ) -> Outcome<ControllerGetVolumeGroupResponse> {
        let group = Some(self.volume_group(&request.volume_group_id).await?);
        let found = self.meta.get_volume_group(meta::GetVolumeGroupRequest { group }).await?;
        Ok(ControllerGetVolumeGroupResponse { volume_group: Some(self.reply(found.group).await?) })
    }

    async fn list_volume_groups(&self, request: ListVolumeGroupsRequest) -> Outcome<ListVolumeGroupsResponse> {
        let negative = |_| CapacityError::Negative(request.max_entries.into());
        let page_size = u32::try_from(request.max_entries).map_err(negative)?;
        let list = meta::ListVolumeGroupsRequest { page_size, page_token: request.starting_token.clone() };
        let reply = self.meta.list_volume_groups(list).await.map_err(|error| match error.code() {
            Code::InvalidArgument => CsiError::PageToken(request.starting_token.clone()),
            _ => error.into(),
        })?;
        let scope = self.handles.scope().await?;
        let entries =
            reply.groups.iter().map(|group| Entry { volume_group: Some(to_csi_group(&scope, group)) }).collect();
        Ok(ListVolumeGroupsResponse { entries, next_token: reply.next_page_token })
    }

    async fn volume_group(&self, text: &str) -> Outcome<meta::VolumeGroupRef> {
        let missing = || CsiError::NoVolumeGroup(text.chars().take(128).collect());
        let id = self.handles.number(present("volume_group_id", text)?).await?.ok_or_else(missing)?;
        Ok(meta::VolumeGroupRef { by: Some(meta::volume_group_ref::By::Id(id)) })
    }

    async fn members(&self, ids: &[String]) -> Outcome<Vec<meta::VolumeRef>> {
        Ok(self.handles.volumes("volume_ids", ids).await?.into_iter().map(of_volume).collect())
    }

    async fn reply(&self, group: Option<meta::VolumeGroup>) -> Outcome<VolumeGroup> {
        let group = group.ok_or(CsiError::Unreadable("volume group"))?;
        Ok(to_csi_group(&self.handles.scope().await?, &group))
    }
}

fn to_csi_group(scope: &HandleScope, group: &meta::VolumeGroup) -> VolumeGroup {
    VolumeGroup {
        volume_group_id: scope.volume(group.id).to_string(),
        volume_group_context: Default::default(),
        volumes: group.volumes.iter().map(|volume| shown(scope, volume)).collect(),
    }
}
