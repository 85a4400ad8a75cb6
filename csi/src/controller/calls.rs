//! Implements the controller service's volume calls.

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use cairn_proto::{FLATTEN_DEPTH, csi, meta};
use cairn_types::handle::HandleScope;
use cairn_types::volume::AttachMode;
use cairn_types::{BLOCK_SIZE, SnapId, VolumeId};
use tonic::Code;

use super::flatten::FlattenQueue;
use super::passes::Passes;
use super::{backups, consistency, encryption, pools, restore_size, sectors, snapshots};
use crate::capability::{Access, Capability};
use crate::capacity::Bounds;
use crate::error::CsiError;
use crate::fields::{ATTACH_MODE, CLUSTER_ID, checked_name, present};
use crate::handles::{Handles, volume_handle};
use crate::keys::KeySource;
use crate::locks::VolumeLocks;
use crate::parameters::{Changes, Parameters};
use crate::topology::{self, TopologyError};

pub(super) type Outcome<T> = Result<T, CsiError>;

const FOREIGN_VOLUME_REMEDY: &str = "nothing was deleted, and the data may still exist in that cluster; to remove only the \
    PersistentVolume, set its persistentVolumeReclaimPolicy to Retain and delete it";

/// A clone's label with its source: `snapshot:ID`, `volume:ID` or `backup:ID`.
/// A repeated call finds the clone by it after flattening.
const SOURCE_LABEL: &str = "csi.cairn.dev/source";

/// A parsed `CreateVolume` request.
struct NewVolume<'a> {
    name: &'a str,
    capabilities: Vec<Capability>,
    parameters: Parameters,
    changes: Changes,
    bounds: Bounds,
    source: Option<&'a Source>,
    keys: KeySource,
}

/// Context of one controller call. Its metadata client carries the call's request id.
pub(super) struct Calls {
    pub(super) meta: MetaClient,
    pub(super) handles: Handles,
    pub(super) locks: VolumeLocks,
    pub(super) passes: Passes,
    pub(super) flatten_queue: FlattenQueue,
    pub(super) keys: KeySource,
}

impl Calls {
    pub(super) async fn create_volume(&self, request: csi::CreateVolumeRequest) -> Outcome<csi::CreateVolumeResponse> {
        let name = checked_name(&request.name)?;
        let capabilities = Capability::parse_all(&request.volume_capabilities)?;
        let parameters = Parameters::parse(&request.parameters)?;
        let changes = Changes::parse(&request.mutable_parameters)?;
        let bounds = Bounds::of(request.capacity_range.as_ref())?;
        self.check_topology(request.accessibility_requirements.as_ref()).await?;
        let source = request.volume_content_source;
        let _guard = self.locks.lock(name).await;
        if let Some(existing) = self.existing_clone(name, source.as_ref()).await?
            && bounds.for_copy(restore_size::of_volume(&existing), existing.size).fits(existing.size)
        {
            self.release(name, source.as_ref()).await?;
            sectors::choose(parameters.sector_size, Some(existing.sector_bytes()), &capabilities)?;
            encryption::check_existing(parameters.encryption, &existing)?;
            return self.created(&existing, bounds, source).await;
        }
        let content = self.content(name, source.as_ref(), parameters.skip_freeze).await?;
        let kind = source.as_ref().and_then(|source| source.r#type.as_ref());
        let keys = self.keys.with_secrets(&request.secrets);
        let wanted = NewVolume { name, capabilities, parameters, changes, bounds, source: kind, keys };
        let made = self.make(wanted, content.as_ref()).await;
        // If the clone cannot be created, its temporary snapshot is not needed either.
        let released = self.release(name, source.as_ref()).await;
        let volume = made?;
        released?;
        tracing::info!(volume = volume.id, pool = volume.pool_name, size_bytes = volume.size, "volume created");
        if volume.parents.len() >= FLATTEN_DEPTH {
            self.flatten_queue.request(VolumeId(volume.id));
        }
        self.created(&volume, bounds, source).await
    }

    async fn created(
        &self,
        volume: &meta::Volume,
        bounds: Bounds,
        content_source: Option<csi::VolumeContentSource>,
    ) -> Outcome<csi::CreateVolumeResponse> {
        let capacity_bytes = signed(bounds.capped(volume.size));
        let volume = csi::Volume { content_source, capacity_bytes, ..shown(&self.handles.scope().await?, volume) };
        Ok(csi::CreateVolumeResponse { volume: Some(volume) })
    }

    /// Checks the requisite topology. The preferred topology is ignored.
    async fn check_topology(&self, wanted: Option<&csi::TopologyRequirement>) -> Outcome<()> {
        let Some(wanted) = wanted.filter(|wanted| !wanted.requisite.is_empty()) else { return Ok(()) };
        let nodes = self.meta.list_nodes(meta::ListNodesRequest {}).await?.nodes;
        Ok(topology::check(&wanted.requisite, &nodes)?)
    }

    async fn make(&self, new: NewVolume<'_>, content: Option<&meta::Snapshot>) -> Outcome<meta::Volume> {
        let NewVolume { name, capabilities, parameters: wanted, changes, bounds: asked, source, keys } = new;
        let sector_size =
            sectors::choose(wanted.sector_size, content.map(meta::Snapshot::sector_bytes), &capabilities)?;
        let least = capabilities.iter().map(Capability::least).chain(content.map(|snapshot| snapshot.size)).max();
        let bounds =
            content.map_or(asked, |snapshot| asked.for_copy(restore_size::of_snapshot(snapshot), snapshot.size));
        let size = bounds.size(least.unwrap_or_default())?;
        let mut labels = wanted.labels;
        labels.extend(restore_size::volume_label(name, size, asked.requested(size)));
        labels.extend(content.and_then(consistency::volume_label));
        if let Some(source) = source {
            labels.extend(self.source_label(source).await?.map(|value| (SOURCE_LABEL.to_owned(), value)));
        }
        let limits = limits(&changes);
        let (pools, nodes) = self.pools_and_nodes().await?;
        let backup = backups::named_by(source).unwrap_or_default().to_owned();
        let of_class = match content {
            // By default a clone is placed in the pool of its source.
            Some(snapshot) if wanted.placement.is_empty() && backup.is_empty() => snapshot.pool_name.as_str(),
            _ if changes.placement.pool.is_some() => "",
            _ => pools::name_of(pools::choose(&pools, &nodes, &wanted.placement)?),
        };
        // Create it directly in the pool that it would be moved to.
        let pool = pools::name_of(pools::change(&pools, &nodes, of_class, changes.placement)?).to_owned();
        let create = meta::CreateVolumeRequest {
            name: name.to_owned(),
            pool,
            size,
            labels,
            retention_s: wanted.retention_s,
            limits,
            source: content.filter(|_| backup.is_empty()).map(|snapshot| snapshots::by_id(SnapId(snapshot.id))),
            ..Default::default()
        };
        // 0 stands for the inherited or default size, and is accepted before the upgrade is finalized.
        let explicit = if content.is_some() || sector_size == BLOCK_SIZE { 0 } else { sector_size };
        // A repeated call succeeds without the key provider.
        let volume = if wanted.encryption.is_some() && self.named(name).await?.is_some() {
            self.existing(&create, bounds).await?
        } else {
            let (key_id, envelopes) = self.new_keys(&keys, wanted.encryption, content).await?;
            let volume = Some(create.clone());
            let request = meta::CreateVolumeV2Request {
                volume,
                sector_size: explicit,
                key_id,
                envelopes,
                backup,
                ..Default::default()
            };
            match self.meta.create_volume_v2(request).await {
                Ok(reply) => reply.volume.ok_or(CsiError::Unreadable("volume"))?,
                // The metadata service requires exactly the same size, but other sizes may satisfy the range too.
                Err(error) if error.code() == Code::AlreadyExists => self.existing(&create, bounds).await?,
                Err(error) => return Err(self.explain_depth(error, content).await),
            }
        };
        encryption::check_existing(wanted.encryption, &volume)?;
        if volume.sector_bytes() != sector_size {
            let differs = format!("it has {}-byte sectors", volume.sector_bytes());
            return Err(CsiError::Taken { name: name.to_owned(), differs });
        }
        Ok(volume)
    }

    /// The value of [`SOURCE_LABEL`]. `None`: the handle is malformed.
    async fn source_label(&self, source: &Source) -> Outcome<Option<String>> {
        if let Some(id) = backups::named_by(Some(source)) {
            return Ok(Some(format!("backup:{id}")));
        }
        let (kind, handle) = match source {
            Source::Volume(VolumeSource { volume_id }) => ("volume", volume_id),
            Source::Snapshot(SnapshotSource { snapshot_id }) => ("snapshot", snapshot_id),
        };
        Ok(self.handles.number(handle).await?.map(|id| format!("{kind}:{id}")))
    }

    async fn named(&self, name: &str) -> Outcome<Option<meta::Volume>> {
        let by = Some(meta::volume_ref::By::Name(name.to_owned()));
        match self.meta.get_volume(meta::GetVolumeRequest { volume: Some(meta::VolumeRef { by }) }).await {
            Ok(found) => Ok(found.volume),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// An existing clone with this name that was created from this source. The source may have been deleted since.
    async fn existing_clone(
        &self,
        name: &str,
        source: Option<&csi::VolumeContentSource>,
    ) -> Outcome<Option<meta::Volume>> {
        let Some(source) = source.and_then(|source| source.r#type.as_ref()) else { return Ok(None) };
        let found = self.named(name).await?;
        if let Some(label) = found.as_ref().and_then(|volume| volume.labels.get(SOURCE_LABEL))
            && self.source_label(source).await?.as_ref() == Some(label)
        {
            return Ok(found);
        }
        let Some(parent) = found.as_ref().and_then(|volume| volume.parents.first()) else { return Ok(None) };
        let same = match source {
            Source::Volume(VolumeSource { volume_id }) => self.has_data_id(volume_id, parent.volume).await?,
            Source::Snapshot(SnapshotSource { snapshot_id }) => {
                self.handles.number(snapshot_id).await? == Some(parent.snapshot)
            }
        };
        Ok(found.filter(|_| same))
    }

    /// Whether clones of the volume refer to it by the data id `data`. A volume gets a new data id when it moves to another pool.
    async fn has_data_id(&self, text: &str, data: u64) -> Outcome<bool> {
        let Some(id) = self.handles.number(text).await?.map(VolumeId) else { return Ok(false) };
        match self.meta.volume(id).await {
            Ok(volume) => Ok(volume.data_id().0 == data),
            Err(error) if error.is_not_found() => Ok(id.0 == data),
            Err(error) => Err(error.into()),
        }
    }

    async fn pools_and_nodes(&self) -> Outcome<(Vec<meta::PoolStatus>, Vec<meta::Node>)> {
        let pools = self.meta.list_pools(meta::ListPoolsRequest {}).await?.pools;
        let nodes = self.meta.list_nodes(meta::ListNodesRequest {}).await?.nodes;
        Ok((pools, nodes))
    }

    /// The existing volume with this name, if it matches the request.
    async fn existing(&self, wanted: &meta::CreateVolumeRequest, bounds: Bounds) -> Outcome<meta::Volume> {
        let by = Some(meta::volume_ref::By::Name(wanted.name.clone()));
        let found = self.meta.get_volume(meta::GetVolumeRequest { volume: Some(meta::VolumeRef { by }) }).await?;
        let volume = found.volume.ok_or(CsiError::Unreadable("volume"))?;
        let differs = if !bounds.fits(volume.size) {
            format!("it has {} bytes", volume.size)
        } else if volume.pool_name != wanted.pool {
            format!("it is in pool `{}` and not in `{}`", volume.pool_name, wanted.pool)
        } else if volume.parents.first().map(|parent| parent.snapshot) != source_of(wanted)
            || (wanted.source.is_none() && volume.labels.get(SOURCE_LABEL) != wanted.labels.get(SOURCE_LABEL))
        {
            "it was created from a different source".to_owned()
        } else if volume.limits != wanted.limits {
            "it has different limits".to_owned()
        } else if volume.retention_s != wanted.retention_s {
            "it has a different delete retention".to_owned()
        } else {
            return Ok(volume);
        };
        Err(CsiError::Taken { name: wanted.name.clone(), differs })
    }

    pub(super) async fn delete_volume(&self, request: csi::DeleteVolumeRequest) -> Outcome<csi::DeleteVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let number = self.handles.number(text).await.map_err(|error| error.with_remedy(FOREIGN_VOLUME_REMEDY))?;
        // A malformed id was never issued, so the volume counts as deleted.
        if let Some(volume) = number.map(VolumeId) {
            let _guard = self.locks.volume(volume.0).await;
            self.end_reclaim(volume).await?;
            let leftovers = crate::node::safety_snapshots(&self.meta, volume).await?;
            let request = meta::DeleteVolumeRequest { volume: Some(by_id(volume)), ..Default::default() };
            let mut deleted = self.meta.delete_volume(request.clone()).await;
            // Background flattening may have attached it in between.
            if deleted.as_ref().is_err_and(|error| error.code() == Code::FailedPrecondition) {
                self.end_reclaim(volume).await?;
                deleted = self.meta.delete_volume(request).await;
            }
            match deleted {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                // A node plugin that was killed during a resize or repair left them, and they would keep the data for ever.
                Ok(reply) if reply.trashed.is_none() => {
                    for snapshot in leftovers {
                        crate::node::delete_safety_snapshot(&self.meta, snapshot.id).await?;
                    }
                }
                _ => {}
            }
        }
        Ok(csi::DeleteVolumeResponse {})
    }

    pub(super) async fn publish(
        &self,
        request: csi::ControllerPublishVolumeRequest,
    ) -> Outcome<csi::ControllerPublishVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let node = present("node_id", &request.node_id)?.to_owned();
        let capability = Capability::parse(request.volume_capability.as_ref())?;
        let handle = volume_handle(text)?;
        let volume = VolumeId(self.handles.resolve(handle).await?);
        let _guard = self.locks.volume(volume.0).await;
        let mode = capability.attach_mode(request.readonly);
        let (word, in_meta) = match mode {
            AttachMode::Exclusive => ("exclusive", meta::AttachMode::Exclusive),
            AttachMode::ReadOnly => ("read-only", meta::AttachMode::ReadOnly),
            AttachMode::Shared => ("shared", meta::AttachMode::Shared),
        };
        let publish =
            meta::PublishVolumeRequest { mutation: None, volume: Some(by_id(volume)), node, mode: in_meta.into() };
        self.meta.publish_volume(publish).await?;
        self.end_reclaim(volume).await?;
        let cluster = handle.cluster.map(|cluster| (CLUSTER_ID.to_owned(), cluster.to_string()));
        let publish_context = [(ATTACH_MODE.to_owned(), word.to_owned())].into_iter().chain(cluster).collect();
        Ok(csi::ControllerPublishVolumeResponse { publish_context })
    }

    pub(super) async fn unpublish(
        &self,
        request: csi::ControllerUnpublishVolumeRequest,
    ) -> Outcome<csi::ControllerUnpublishVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let number = match self.handles.number(text).await {
            // This cluster never published it. The attacher retries every error, so its VolumeAttachment would stay for ever.
            Err(CsiError::Foreign(foreign)) => {
                tracing::warn!(detail = %foreign, "nothing to unpublish for another cluster's volume");
                None
            }
            number => number?,
        };
        if let Some(volume) = number.map(VolumeId) {
            let _guard = self.locks.volume(volume.0).await;
            let volume = Some(by_id(volume));
            let request = meta::UnpublishVolumeRequest { mutation: None, volume, node: request.node_id };
            match self.meta.unpublish_volume(request).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(csi::ControllerUnpublishVolumeResponse {})
    }

    pub(super) async fn validate(
        &self,
        request: csi::ValidateVolumeCapabilitiesRequest,
    ) -> Outcome<csi::ValidateVolumeCapabilitiesResponse> {
        let volume = present("volume_id", &request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(crate::capability::CapabilityError::Missing.into());
        }
        let volume = self.volume(self.handles.volume(volume).await?).await?;
        let refused = |message: String| csi::ValidateVolumeCapabilitiesResponse { confirmed: None, message };
        let check = || -> Outcome<u32> {
            let capabilities = Capability::parse_all(&request.volume_capabilities)?;
            let parameters = Parameters::parse(&request.parameters)?;
            Changes::parse(&request.mutable_parameters)?;
            if parameters.encryption.is_some() {
                encryption::check_existing(parameters.encryption, &volume)?;
            }
            Ok(sectors::choose(parameters.sector_size, Some(volume.sector_bytes()), &capabilities)?)
        };
        if let Err(error) = check() {
            return Ok(refused(error.to_string()));
        }
        let confirmed = csi::validate_volume_capabilities_response::Confirmed {
            volume_context: request.volume_context,
            volume_capabilities: request.volume_capabilities,
            parameters: request.parameters,
            mutable_parameters: request.mutable_parameters,
        };
        Ok(csi::ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() })
    }

    pub(super) async fn list(&self, request: csi::ListVolumesRequest) -> Outcome<csi::ListVolumesResponse> {
        let negative = |_| CsiError::Capacity(crate::capacity::CapacityError::Negative(request.max_entries.into()));
        let page_size = u32::try_from(request.max_entries).map_err(negative)?;
        let page_token = request.starting_token.clone();
        let list = meta::ListVolumesRequest { page_size, page_token, ..meta::ListVolumesRequest::default() };
        let reply = self.meta.list_volumes(list).await.map_err(|error| match error.code() {
            Code::InvalidArgument | Code::OutOfRange | Code::NotFound if !request.starting_token.is_empty() => {
                CsiError::PageToken(request.starting_token.clone())
            }
            _ => error.into(),
        })?;
        let pools = self.meta.list_pools(meta::ListPoolsRequest {}).await?.pools;
        let scope = self.handles.scope().await?;
        let entry = |volume: &meta::Volume| csi::list_volumes_response::Entry {
            volume: Some(shown(&scope, volume)),
            status: Some(csi::list_volumes_response::VolumeStatus {
                published_node_ids: volume.published_nodes.clone(),
                volume_condition: Some(pools::condition(&pools, volume.pool)),
            }),
        };
        let entries = reply.volumes.iter().map(entry).collect();
        Ok(csi::ListVolumesResponse { entries, next_token: reply.next_page_token })
    }

    pub(super) async fn one(
        &self,
        request: csi::ControllerGetVolumeRequest,
    ) -> Outcome<csi::ControllerGetVolumeResponse> {
        let id = self.handles.volume(present("volume_id", &request.volume_id)?).await?;
        let volume = self.volume(id).await?;
        let scope = self.handles.scope().await?;
        let pools = self.meta.list_pools(meta::ListPoolsRequest {}).await?.pools;
        let status = csi::controller_get_volume_response::VolumeStatus {
            published_node_ids: volume.published_nodes.clone(),
            volume_condition: Some(pools::condition(&pools, volume.pool)),
        };
        Ok(csi::ControllerGetVolumeResponse { volume: Some(shown(&scope, &volume)), status: Some(status) })
    }

    pub(super) async fn capacity(&self, request: csi::GetCapacityRequest) -> Outcome<csi::GetCapacityResponse> {
        let wanted = Parameters::parse(&request.parameters)?;
        for capability in &request.volume_capabilities {
            // Parameters that cannot be satisfied have no capacity.
            let parsed = Capability::parse(Some(capability));
            if !parsed.is_ok_and(|capability| sectors::choose(wanted.sector_size, None, &[capability]).is_ok()) {
                return Ok(csi::GetCapacityResponse::default());
            }
        }
        let (pools, nodes) = self.pools_and_nodes().await?;
        match topology::check(request.accessible_topology.as_slice(), &nodes) {
            // Neither has a topology segment without nodes.
            Err(TopologyError::Nowhere { .. }) => return Ok(csi::GetCapacityResponse::default()),
            checked => checked?,
        }
        let available = pools::choose(&pools, &nodes, &wanted.placement)?.available;
        let available = i64::try_from(available).unwrap_or(i64::MAX);
        Ok(csi::GetCapacityResponse {
            available_capacity: available,
            maximum_volume_size: Some(available),
            minimum_volume_size: None,
        })
    }

    pub(super) async fn expand(
        &self,
        request: csi::ControllerExpandVolumeRequest,
    ) -> Outcome<csi::ControllerExpandVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let range = request.capacity_range.as_ref().ok_or(CsiError::Missing("capacity_range"))?;
        let bounds = Bounds::of(Some(range))?;
        let access = request.volume_capability.as_ref().map(|given| Capability::parse(Some(given))).transpose()?;
        let id = self.handles.volume(text).await?;
        let _guard = self.locks.volume(id.0).await;
        let mut volume = self.volume(id).await?;
        let size = bounds.grown(volume.size)?;
        if size > volume.size {
            let request = meta::ResizeVolumeRequest { mutation: None, volume: Some(by_id(id)), size };
            volume = self.meta.resize_volume(request).await?.volume.ok_or(CsiError::Unreadable("volume"))?;
        }
        if let Some(change) = restore_size::relabel(&volume, bounds.required) {
            match self.meta.change_volume(meta::ChangeVolumeRequest { volume: Some(by_id(id)), ..change }).await {
                // The volume has the maximum number of labels. Its snapshots then report an inferred size.
                Err(error) if error.code() == Code::InvalidArgument => {
                    tracing::warn!(
                        %error,
                        "requested size not recorded in the volume's labels; its snapshots report an inferred restore size"
                    )
                }
                changed => drop(changed?),
            }
        }
        // A detached block volume needs no node expansion. An attached one gets its new size through the node call.
        let node_expansion_required =
            access.is_none_or(|capability| capability.access != Access::Block) || !volume.published_nodes.is_empty();
        Ok(csi::ControllerExpandVolumeResponse { capacity_bytes: signed(volume.size), node_expansion_required })
    }

    /// The attached node learns of new limits and of a pool move from the cluster map, so it is not called.
    pub(super) async fn modify(
        &self,
        request: csi::ControllerModifyVolumeRequest,
    ) -> Outcome<csi::ControllerModifyVolumeResponse> {
        let text = present("volume_id", &request.volume_id)?;
        let Changes { iops, bandwidth, burst_s, placement } = Changes::parse(&request.mutable_parameters)?;
        let id = self.handles.volume(text).await?;
        let guard = self.locks.volume(id.0).await;
        // Choose the pool first, so that a class that matches no pool does not change the limits either.
        let mut pool = None;
        if !placement.is_empty() {
            let present = self.volume(id).await?.pool_name;
            let (pools, nodes) = self.pools_and_nodes().await?;
            pool = Some(pools::name_of(pools::change(&pools, &nodes, &present, placement)?).to_owned());
        }
        let volume = Some(by_id(id));
        let change = meta::ChangeVolumeRequest { volume, iops, bandwidth, burst_s, ..Default::default() };
        match self.meta.change_volume(change).await {
            Err(error) if error.is_not_found() => return Err(CsiError::NoVolume(text.to_owned())),
            changed => drop(changed?),
        }
        drop(guard);
        if let Some(pool) = pool {
            self.move_to_pool(id, pool).await?;
        }
        Ok(csi::ControllerModifyVolumeResponse {})
    }

    pub(super) async fn volume(&self, id: VolumeId) -> Outcome<meta::Volume> {
        self.meta.volume(id).await.map_err(|error: MetaError| match error.is_not_found() {
            true => self.handles.no_volume(id),
            false => error.into(),
        })
    }
}

/// The limits of a new volume; `None` if none is requested.
fn limits(changes: &Changes) -> Option<meta::VolumeLimits> {
    let limits = meta::VolumeLimits {
        iops: changes.iops.unwrap_or(0),
        bandwidth: changes.bandwidth.unwrap_or(0),
        burst_s: changes.burst_s.unwrap_or(0),
    };
    Some(limits).filter(|limits| *limits != meta::VolumeLimits::default())
}

fn by_id(volume: VolumeId) -> meta::VolumeRef {
    meta::VolumeRef { by: Some(meta::volume_ref::By::Id(volume.0)) }
}

fn source_of(wanted: &meta::CreateVolumeRequest) -> Option<u64> {
    match wanted.source.as_ref().and_then(|source| source.by.as_ref()) {
        Some(meta::snapshot_ref::By::Id(id)) => Some(*id),
        _ => None,
    }
}

pub(super) fn shown(scope: &HandleScope, volume: &meta::Volume) -> csi::Volume {
    let pool = ("pool".to_owned(), volume.pool_name.clone());
    csi::Volume {
        capacity_bytes: signed(volume.size),
        volume_id: scope.volume(volume.id).to_string(),
        volume_context: [pool].into_iter().chain(consistency::context_entry(volume)).collect(),
        content_source: None,
        // Accessible from every node.
        accessible_topology: Vec::new(),
    }
}

pub(crate) fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
