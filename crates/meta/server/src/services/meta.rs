//! Cairn's own gRPC service. A mutation becomes one command under the client's session. A read is linearizable: it sees
//! everything that was acknowledged before it.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_meta_core::access::{BACKGROUND_NODE, check_snapshot, not_owned};
use cairn_meta_core::{
    Failure, FencePending, Refusal, audit, fence_pending, health, members, moves, query, scrub, upgrade,
};
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::meta_server::Meta;
use cairn_proto::meta::{
    AttachReply, AttachRequest, BackupPiece, BackupRequest, ChangeMemberReply, ChangeMemberRequest,
    ChangeNetworkFencesReply, ChangeNetworkFencesRequest, ChangePgsReply, ChangePgsRequest, ChangePlacementReply,
    ChangePlacementRequest, ChangePoolReply, ChangePoolRequest, ChangeSettingsReply, ChangeSettingsRequest,
    ChangeVolumeGroupReply, ChangeVolumeGroupRequest, ChangeVolumeReply, ChangeVolumeRequest, CreatePoolReply,
    CreatePoolRequest, CreateSnapshotGroupReply, CreateSnapshotGroupRequest, CreateSnapshotReply,
    CreateSnapshotRequest, CreateVolumeGroupReply, CreateVolumeGroupRequest, CreateVolumeReply, CreateVolumeRequest,
    DeleteSnapshotGroupReply, DeleteSnapshotGroupRequest, DeleteSnapshotReply, DeleteSnapshotRequest,
    DeleteVolumeGroupReply, DeleteVolumeGroupRequest, DeleteVolumeReply, DeleteVolumeRequest, DetachReply,
    DetachRequest, DownEvidence, EnterPoolReply, EnterPoolRequest, ErrorCode, GetSnapshotGroupReply,
    GetSnapshotGroupRequest, GetSnapshotReply, GetSnapshotRequest, GetVolumeGroupReply, GetVolumeGroupRequest,
    GetVolumeReply, GetVolumeRequest, HealthReply, HealthRequest, ListNetworkFencesReply, ListNetworkFencesRequest,
    ListNodesReply, ListNodesRequest, ListPgsReply, ListPgsRequest, ListPoolsReply, ListPoolsRequest,
    ListSnapshotGroupsReply, ListSnapshotGroupsRequest, ListSnapshotsReply, ListSnapshotsRequest,
    ListVolumeGroupsReply, ListVolumeGroupsRequest, ListVolumesReply, ListVolumesRequest, MapUpdate, Member,
    MemberRecord, MoveVolumeReply, MoveVolumeRequest, Mutation, MuteHealthReply, MuteHealthRequest, OrderScrubReply,
    OrderScrubRequest, PublishVolumeReply, PublishVolumeRequest, PurgeOrphansReply, PurgeOrphansRequest,
    PurgeTrashReply, PurgeTrashRequest, RegisterNodeReply, RegisterNodeRequest, RegisterOsdReply, RegisterOsdRequest,
    ReleaseParentsReply, ReleaseParentsRequest, ReportDownReply, ReportDownRequest, ReportDrainedReply,
    ReportDrainedRequest, ReportOsdReply, ReportOsdRequest, ReportPurgedReply, ReportPurgedRequest, ReportScrubReply,
    ReportScrubRequest, ResizeVolumeReply, ResizeVolumeRequest, ScheduleScrubsReply, ScheduleScrubsRequest,
    StatusReply, StatusRequest, UndeleteVolumeReply, UndeleteVolumeRequest, UnpublishVolumeReply,
    UnpublishVolumeRequest, WatchMapRequest,
};
use cairn_types::security::Role;
use cairn_types::{Epoch, PoolId};
use futures::Stream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use super::errors::{explained, status};
use super::kv::unexpected_reply;
use super::snapshots::{named_group, named_snapshot};
use super::upgrade::supported_by;
use super::{Origin, request_id, tenants};
use crate::access;
use crate::disk::DiskSpace;
use crate::gateway::Gateway;
use crate::leader::Leader;
use crate::peers::Peers;
use crate::upgrade::Upgrader;

/// Map updates buffered per stream. A slow client gets one larger update instead.
const UPDATES: usize = 4;
/// How long an attach waits for its fence before it reports what is missing. The client retries.
pub(super) const FENCE_TIMEOUT: Duration = Duration::from_secs(8);
pub(super) const RETRY_REMEDY: &str = "retry with the same session and sequence";
/// The most PGs or OSDs listed in one message.
const NAMED: usize = 8;
/// A watch ends after about this long at a member that has no leader or hangs, so that the client tries another member.
pub(super) const LEADERLESS: Duration = Duration::from_secs(5);

pub(crate) struct MetaService {
    pub(crate) me: u64,
    pub(crate) gateway: Gateway,
    pub(crate) leader: Leader,
    pub(crate) peers: Arc<Peers>,
    pub(crate) upgrader: Upgrader,
    pub(crate) disk_space: DiskSpace,
    pub(crate) epochs: watch::Receiver<u64>,
    pub(crate) stop: CancellationToken,
}

type Reply<T> = Result<Response<T>, Status>;

/// Takes the mutation id off a request, proposes the rest as one command, and expects the reply of the same name.
macro_rules! mutate {
    ($service:expr, $request:expr, $kind:ident) => {{
        let origin = Origin::of(&$request);
        let mut request = $request.into_inner();
        let mutation = request.mutation.take();
        match $service.carry_out(stringify!($kind), Payload::$kind(request), mutation, origin).await? {
            Answer::$kind(reply) => reply,
            _ => return Err(unexpected_reply()),
        }
    }};
}

impl MetaService {
    pub(super) async fn carry_out(
        &self,
        name: &'static str,
        payload: Payload,
        mutation: Option<Mutation>,
        mut origin: Origin,
    ) -> Result<Answer, Status> {
        let mutation = mutation.unwrap_or_default();
        if !mutation.request_id.is_empty() && mutation.request_id.len() <= 128 {
            origin.request_id = mutation.request_id;
        }
        let audited = audit::describe(None, &payload);
        let mut command = origin.command(payload, self.gateway.progress().version);
        let request_id = command.request_id.clone();
        let answer = match mutation.session.is_empty() {
            true => self.gateway.propose_once(command).await,
            false => {
                command.session = mutation.session;
                command.seq = mutation.seq;
                command.acked_through = mutation.acked_through;
                self.gateway.propose(command).await
            }
        };
        match &answer {
            Ok(_) => tracing::debug!(request_id, command = name, "command applied"),
            Err(error) => tracing::info!(request_id, command = name, %error, "metadata command failed"),
        }
        if let Some((action, target)) = audited {
            origin.log(action, &target, &answer.as_ref().err().map(ToString::to_string).unwrap_or_default());
        }
        answer.map_err(status)
    }

    /// `again` is the remedy that tells the caller how to retry after a timeout.
    pub(super) async fn wait_for_fence(
        &self,
        pool: PoolId,
        epoch: Epoch,
        deadline: Instant,
        again: &str,
    ) -> Result<(), Status> {
        let mut progresses = self.gateway.progresses();
        loop {
            progresses.borrow_and_update();
            let pending = self.gateway.local(move |machine, _| fence_pending(machine.map(), pool, epoch));
            let pending = pending.await.map_err(status)?;
            if pending.holds() {
                return Ok(());
            }
            if tokio::time::timeout_at(deadline, progresses.changed()).await.is_err() {
                return Err(unfenced(&pending, epoch, again));
            }
        }
    }
}

/// The error for an incomplete fence. It lists the up OSDs, or the PGs, that have not acknowledged the epoch.
fn unfenced(pending: &FencePending, epoch: Epoch, again: &str) -> Status {
    let mut missing = Vec::new();
    let mut remedies = Vec::new();
    if !pending.osds.is_empty() {
        let (verb, have) = if pending.osds.len() == 1 { ("is", "has") } else { ("are", "have") };
        missing.push(format!("{} {verb} up and {have} not acknowledged map {epoch}", named(&pending.osds)));
        remedies.push("wait, or stop the OSDs that are up but unresponsive");
    }
    if !pending.pgs.is_empty() {
        let groups = named(&pending.pgs);
        missing.push(format!("no in-sync OSD of placement groups {groups} has acknowledged map {epoch}"));
        remedies.push("bring back an in-sync OSD of each of these placement groups");
    }
    let message = format!("the fence is not in effect yet: {}", missing.join("; "));
    explained(Code::DeadlineExceeded, &message, &format!("{}, then {again}", remedies.join("; ")))
}

/// Lists the first few items and counts the rest.
fn named<T: ToString>(all: &[T]) -> String {
    let first: Vec<String> = all.iter().take(NAMED).map(ToString::to_string).collect();
    match all.len().saturating_sub(NAMED) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[tonic::async_trait]
impl Meta for MetaService {
    async fn status(&self, request: Request<StatusRequest>) -> Reply<StatusReply> {
        if request.get_ref().confirmed {
            self.gateway.read(|_, _| ()).await.map_err(status)?;
        }
        // Otherwise answer from the local state: status must work without a quorum.
        let seen = self.gateway.local(|machine, state| {
            const MAX_DELETIONS: usize = 10;
            // Report the leader even if a record cannot be read.
            let deletions = query::deletions(machine, state, MAX_DELETIONS).unwrap_or_default();
            let cluster = machine.cluster().map(|id| id.to_string()).unwrap_or_default();
            let versions = (machine.version().0, machine.version_steps().to_vec());
            (cluster, machine.map().epoch.0, versions, query::usage(machine), deletions)
        });
        let (cluster_id, epoch, (cluster_version, version_steps), usage, (deleting, deletions)) =
            seen.await.map_err(status)?;
        let (role, progress) = (self.gateway.leadership().role, self.gateway.progress());
        let following = self.gateway.inspect(cairn_meta_raft::Node::following).await.map_err(status)?;
        // Deletions name the volumes of other owners.
        let deletions = if access::tenant(&request).is_some() { Vec::new() } else { deletions };
        let settled = self.leader.has_settled().await.map_err(status)?;
        let member = |m: &MemberRecord| Member {
            healthy: self.peers.is_reachable(m.id),
            matched: following.iter().find(|f| f.id == m.id).map_or(0, |f| f.matched),
            ..members::shown(m)
        };
        Ok(Response::new(StatusReply {
            cluster_id,
            member_id: self.me,
            leader_id: role.leader,
            term: role.term,
            applied_index: progress.applied.index,
            epoch,
            members: self.peers.members().iter().map(member).collect(),
            cluster_version,
            usage: Some(usage),
            settled,
            deleting,
            deletions,
            version_steps,
        }))
    }

    async fn health(&self, _request: Request<HealthRequest>) -> Reply<HealthReply> {
        self.all_checks().await.map(Response::new).map_err(status)
    }

    async fn mute_health(&self, request: Request<MuteHealthRequest>) -> Reply<MuteHealthReply> {
        health::check_code(&request.get_ref().code).map_err(|refusal| status(refusal.into()))?;
        Ok(Response::new(mutate!(self, request, MuteHealth)))
    }

    async fn change_member(&self, request: Request<ChangeMemberRequest>) -> Reply<ChangeMemberReply> {
        // Only the member that joins names its directory; an administrator's CLI may be of any release.
        if matches!(&request.get_ref().change, Some(Change::Add(add)) if !add.directory.is_empty()) {
            let admitted =
                upgrade::admit("the joining member", supported_by(&request), self.gateway.progress().required);
            admitted.map_err(|refusal| status(refusal.into()))?;
        }
        let (id, origin) = (request_id(&request), Origin::of(&request));
        let mut request = request.into_inner();
        let mutation = request.mutation.get_or_insert_default();
        if mutation.session.is_empty() {
            // This member retries during a leader change. A session makes the retries count as one change.
            mutation.session = uuid::Uuid::new_v4().as_bytes().to_vec().into();
            mutation.seq = 1;
        }
        if mutation.request_id.is_empty() || mutation.request_id.len() > 128 {
            mutation.request_id = id;
        }
        self.leader.change_member_for(&origin, request).await.map(Response::new)
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<BackupPiece, Status>> + Send>>;

    async fn backup(&self, request: Request<BackupRequest>) -> Reply<Self::BackupStream> {
        let started = self.start_backup().await;
        Origin::of(&request).audit(&self.gateway, "back-up-metadata", "", &started).await;
        Ok(Response::new(Box::pin(ReceiverStream::new(started?))))
    }

    type WatchMapStream = Pin<Box<dyn Stream<Item = Result<MapUpdate, Status>> + Send>>;

    async fn watch_map(&self, request: Request<WatchMapRequest>) -> Reply<Self::WatchMapStream> {
        let (tenant, mut since) = (access::tenant(&request), Epoch(request.get_ref().since_epoch));
        let (updates, receiver) = mpsc::channel(UPDATES);
        let (gateway, mut epochs, stop) = (self.gateway.clone(), self.epochs.clone(), self.stop.clone());
        tokio::spawn(async move {
            let following = gateway.clone();
            let lost = following.leader_lost(LEADERLESS);
            tokio::pin!(lost);
            let mut first = true;
            loop {
                epochs.borrow_and_update();
                // The first update may be the whole map, and after a power cut all clients request it at once.
                let update = match std::mem::take(&mut first) {
                    true => gateway.local_serialized(move |machine, _| machine.map_since(since)).await,
                    false => gateway.local(move |machine, _| machine.map_since(since)).await,
                };
                let update = update
                    .map(|update| update.map(|update| tenants::map_of(tenant.as_deref(), update)))
                    .map_err(status);
                let ended = update.is_err();
                if let Some(update) = update.transpose() {
                    since = update.as_ref().map_or(since, |update| Epoch(update.epoch));
                    if updates.send(update).await.is_err() || ended {
                        return;
                    }
                }
                tokio::select! {
                    changed = epochs.changed() => if changed.is_err() { return },
                    () = updates.closed() => return,
                    () = stop.cancelled() => return,
                    () = &mut lost => {
                        let words = "this metadata member has no leader, or its disk hangs, so its cluster map may be stale";
                        let lost = explained(Code::Unavailable, words, "use another member");
                        let _ = updates.send(Err(lost)).await;
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn register_osd(&self, request: Request<RegisterOsdRequest>) -> Reply<RegisterOsdReply> {
        let supported = supported_by(&request);
        if supported < self.upgrader.supported {
            let admitted =
                self.gateway.query(move |machine, _| Ok(upgrade::admit("this OSD", supported, machine.version())?));
            admitted.await.map_err(status)?;
        }
        Ok(Response::new(mutate!(self, request, RegisterOsd)))
    }

    async fn report_osd(&self, request: Request<ReportOsdRequest>) -> Reply<ReportOsdReply> {
        if supported_by(&request) < self.gateway.progress().version {
            // It registered while the upgrade was being finalized. It stops, and its next registration says why.
            return Ok(Response::new(ReportOsdReply { dead: true, ..ReportOsdReply::default() }));
        }
        self.leader.handle_osd_report(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn report_down(&self, request: Request<ReportDownRequest>) -> Reply<ReportDownReply> {
        let report = request.get_ref();
        if report.evidence() != DownEvidence::Exited && report.reporter.is_none() {
            let words = "only another OSD can report that an OSD is silent or refuses connections";
            return Err(explained(Code::InvalidArgument, words, "name the reporting OSD"));
        }
        Ok(Response::new(mutate!(self, request, ReportDown)))
    }

    async fn change_pgs(&self, request: Request<ChangePgsRequest>) -> Reply<ChangePgsReply> {
        Ok(Response::new(mutate!(self, request, ChangePgs)))
    }

    async fn report_purged(&self, request: Request<ReportPurgedRequest>) -> Reply<ReportPurgedReply> {
        Ok(Response::new(mutate!(self, request, ReportPurged)))
    }

    async fn change_placement(&self, request: Request<ChangePlacementRequest>) -> Reply<ChangePlacementReply> {
        if request.get_ref().dry_run || request.get_ref().change.is_none() {
            let request = request.into_inner();
            let plan = self.gateway.query(move |machine, state| moves::dry_run(machine, state, &request));
            return plan.await.map(Response::new).map_err(status);
        }
        access::require(&request, &[Role::Admin, Role::Operator], "change the placement of data")?;
        Ok(Response::new(mutate!(self, request, ChangePlacement)))
    }

    async fn change_settings(&self, request: Request<ChangeSettingsRequest>) -> Reply<ChangeSettingsReply> {
        if *request.get_ref()
            == (ChangeSettingsRequest { mutation: request.get_ref().mutation.clone(), ..Default::default() })
            && access::principal(&request).is_some()
        {
            let read = self.gateway.read(|machine, _| ChangeSettingsReply {
                settings: Some((&machine.map().settings).into()),
                epoch: machine.map().epoch.0,
            });
            return read.await.map(Response::new).map_err(status);
        }
        access::require(&request, &[Role::Admin], "change the settings")?;
        Ok(Response::new(mutate!(self, request, ChangeSettings)))
    }

    async fn list_pgs(&self, _request: Request<ListPgsRequest>) -> Reply<ListPgsReply> {
        self.gateway.read(|machine, _| scrub::pgs(machine)).await.map(Response::new).map_err(status)
    }

    async fn order_scrub(&self, request: Request<OrderScrubRequest>) -> Reply<OrderScrubReply> {
        Ok(Response::new(mutate!(self, request, OrderScrub)))
    }

    async fn schedule_scrubs(&self, request: Request<ScheduleScrubsRequest>) -> Reply<ScheduleScrubsReply> {
        if let ScheduleScrubsRequest { light_s: None, deep_s: None, paused: None, .. } = request.get_ref()
            && access::principal(&request).is_some()
        {
            let read = self.gateway.read(|machine, _| ScheduleScrubsReply { schedule: scrub::pgs(machine).schedule });
            return read.await.map(Response::new).map_err(status);
        }
        access::require(&request, &[Role::Admin], "change the scrub schedule")?;
        Ok(Response::new(mutate!(self, request, ScheduleScrubs)))
    }

    async fn report_scrub(&self, request: Request<ReportScrubRequest>) -> Reply<ReportScrubReply> {
        Ok(Response::new(mutate!(self, request, ReportScrub)))
    }

    async fn purge_orphans(&self, request: Request<PurgeOrphansRequest>) -> Reply<PurgeOrphansReply> {
        Ok(Response::new(mutate!(self, request, PurgeOrphans)))
    }

    async fn create_pool(&self, request: Request<CreatePoolRequest>) -> Reply<CreatePoolReply> {
        Ok(Response::new(mutate!(self, request, CreatePool)))
    }

    async fn list_pools(&self, request: Request<ListPoolsRequest>) -> Reply<ListPoolsReply> {
        let caller = access::principal(&request).cloned();
        let pools =
            self.gateway.query(move |machine, _| tenants::pools_of(machine, caller.as_ref())).await.map_err(status)?;
        Ok(Response::new(ListPoolsReply { pools }))
    }

    async fn change_pool(&self, request: Request<ChangePoolRequest>) -> Reply<ChangePoolReply> {
        Ok(Response::new(mutate!(self, request, ChangePool)))
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Reply<CreateVolumeReply> {
        Ok(Response::new(mutate!(self, request, CreateVolume)))
    }

    async fn get_volume(&self, request: Request<GetVolumeRequest>) -> Reply<GetVolumeReply> {
        let (tenant, by) = (access::tenant(&request), request.into_inner().volume);
        let found = self.gateway.query(move |_, state| match (query::required_volume(state, by.as_ref()), tenant) {
            (Ok(volume), Some(tenant)) if volume.owner != tenant => Err(not_owned(&tenant, "volume").into()),
            (Err(Failure::Refused(_)), Some(tenant)) => Err(not_owned(&tenant, "volume").into()),
            (found, _) => found,
        });
        Ok(Response::new(GetVolumeReply { volume: Some(found.await.map_err(status)?) }))
    }

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> Reply<ListVolumesReply> {
        self.list_with_expiry(access::tenant(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn resize_volume(&self, request: Request<ResizeVolumeRequest>) -> Reply<ResizeVolumeReply> {
        Ok(Response::new(mutate!(self, request, ResizeVolume)))
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Reply<DeleteVolumeReply> {
        self.preempt_background_work(&request, request.get_ref().volume.as_ref()).await?;
        self.with_expiry(mutate!(self, request, DeleteVolume)).await.map(Response::new).map_err(status)
    }

    async fn create_volume_group(&self, request: Request<CreateVolumeGroupRequest>) -> Reply<CreateVolumeGroupReply> {
        Ok(Response::new(mutate!(self, request, CreateVolumeGroup)))
    }

    async fn change_volume_group(&self, request: Request<ChangeVolumeGroupRequest>) -> Reply<ChangeVolumeGroupReply> {
        Ok(Response::new(mutate!(self, request, ChangeVolumeGroup)))
    }

    async fn delete_volume_group(&self, request: Request<DeleteVolumeGroupRequest>) -> Reply<DeleteVolumeGroupReply> {
        Ok(Response::new(mutate!(self, request, DeleteVolumeGroup)))
    }

    async fn get_volume_group(&self, request: Request<GetVolumeGroupRequest>) -> Reply<GetVolumeGroupReply> {
        let by = request.into_inner().group;
        let found = self.gateway.query(move |_, state| query::volume_group(state, by.as_ref()));
        Ok(Response::new(GetVolumeGroupReply { group: Some(found.await.map_err(status)?) }))
    }

    async fn list_volume_groups(&self, request: Request<ListVolumeGroupsRequest>) -> Reply<ListVolumeGroupsReply> {
        let request = request.into_inner();
        let page = self.gateway.query(move |_, state| query::volume_groups(state, &request));
        page.await.map(Response::new).map_err(status)
    }

    async fn create_snapshot(&self, request: Request<CreateSnapshotRequest>) -> Reply<CreateSnapshotReply> {
        let mut reply: CreateSnapshotReply = mutate!(self, request, CreateSnapshot);
        reply.snapshot = Some(self.wait_for_snapshot(&reply).await?);
        Ok(Response::new(reply))
    }

    async fn create_snapshot_group(
        &self,
        request: Request<CreateSnapshotGroupRequest>,
    ) -> Reply<CreateSnapshotGroupReply> {
        let mut reply: CreateSnapshotGroupReply = mutate!(self, request, CreateSnapshotGroup);
        reply.group = Some(self.wait_for_group(&reply).await?);
        Ok(Response::new(reply))
    }

    async fn get_snapshot_group(&self, request: Request<GetSnapshotGroupRequest>) -> Reply<GetSnapshotGroupReply> {
        let by = request.into_inner().group.unwrap_or_default();
        let found = self.gateway.query(move |_, state| {
            let missing = || Refusal::new(ErrorCode::NotFound, format!("there is no group {}", named_group(&by)));
            query::snapshot_group(state, &by)?.ok_or_else(|| Failure::from(missing()))
        });
        Ok(Response::new(GetSnapshotGroupReply { group: Some(found.await.map_err(status)?) }))
    }

    async fn list_snapshot_groups(
        &self,
        request: Request<ListSnapshotGroupsRequest>,
    ) -> Reply<ListSnapshotGroupsReply> {
        let request = request.into_inner();
        let page = self.gateway.query(move |_, state| query::snapshot_groups(state, &request));
        page.await.map(Response::new).map_err(status)
    }

    async fn delete_snapshot_group(
        &self,
        request: Request<DeleteSnapshotGroupRequest>,
    ) -> Reply<DeleteSnapshotGroupReply> {
        Ok(Response::new(mutate!(self, request, DeleteSnapshotGroup)))
    }

    async fn get_snapshot(&self, request: Request<GetSnapshotRequest>) -> Reply<GetSnapshotReply> {
        let (tenant, by) = (access::tenant(&request), request.into_inner().snapshot.unwrap_or_default());
        let found = self.gateway.query(move |machine, state| {
            if let Some(tenant) = tenant {
                check_snapshot(state, &tenant, Some(&by))?.ok_or_else(|| not_owned(&tenant, "snapshot"))?;
            }
            let found = query::snapshot(machine, state, &by)?;
            let missing = || Refusal::new(ErrorCode::NotFound, format!("there is no snapshot {}", named_snapshot(&by)));
            found.ok_or_else(|| Failure::from(missing()))
        });
        Ok(Response::new(found.await.map_err(status)?))
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Reply<ListSnapshotsReply> {
        let (tenant, request) = (access::tenant(&request), request.into_inner());
        let page = self.gateway.query(move |_, state| query::snapshots_of(state, &request, tenant.as_deref()));
        page.await.map(Response::new).map_err(status)
    }

    async fn delete_snapshot(&self, request: Request<DeleteSnapshotRequest>) -> Reply<DeleteSnapshotReply> {
        Ok(Response::new(mutate!(self, request, DeleteSnapshot)))
    }

    async fn report_drained(&self, request: Request<ReportDrainedRequest>) -> Reply<ReportDrainedReply> {
        Ok(Response::new(mutate!(self, request, ReportDrained)))
    }

    async fn change_volume(&self, request: Request<ChangeVolumeRequest>) -> Reply<ChangeVolumeReply> {
        Ok(Response::new(mutate!(self, request, ChangeVolume)))
    }

    async fn undelete_volume(&self, request: Request<UndeleteVolumeRequest>) -> Reply<UndeleteVolumeReply> {
        Ok(Response::new(mutate!(self, request, UndeleteVolume)))
    }

    async fn purge_trash(&self, request: Request<PurgeTrashRequest>) -> Reply<PurgeTrashReply> {
        Ok(Response::new(mutate!(self, request, PurgeTrash)))
    }

    async fn register_node(&self, request: Request<RegisterNodeRequest>) -> Reply<RegisterNodeReply> {
        Ok(Response::new(mutate!(self, request, RegisterNode)))
    }

    async fn list_nodes(&self, _request: Request<ListNodesRequest>) -> Reply<ListNodesReply> {
        let nodes = self.gateway.read(|machine, _| query::nodes(machine));
        Ok(Response::new(ListNodesReply { nodes: nodes.await.map_err(status)? }))
    }

    async fn publish_volume(&self, request: Request<PublishVolumeRequest>) -> Reply<PublishVolumeReply> {
        Ok(Response::new(mutate!(self, request, PublishVolume)))
    }

    async fn unpublish_volume(&self, request: Request<UnpublishVolumeRequest>) -> Reply<UnpublishVolumeReply> {
        Ok(Response::new(mutate!(self, request, UnpublishVolume)))
    }

    async fn attach(&self, mut request: Request<AttachRequest>) -> Reply<AttachReply> {
        let address = request.remote_addr().map(|from| from.ip().to_canonical().to_string());
        request.get_mut().address = address.unwrap_or_default();
        if request.get_ref().node != BACKGROUND_NODE {
            self.preempt_background_work(&request, request.get_ref().volume.as_ref()).await?;
        }
        let reply: AttachReply = mutate!(self, request, Attach);
        let pool = PoolId(reply.volume.as_ref().map_or(0, |volume| volume.pool));
        self.wait_for_fence(pool, Epoch(reply.epoch), Instant::now() + FENCE_TIMEOUT, RETRY_REMEDY).await?;
        Ok(Response::new(reply))
    }

    async fn detach(&self, request: Request<DetachRequest>) -> Reply<DetachReply> {
        Ok(Response::new(mutate!(self, request, Detach)))
    }

    async fn release_parents(&self, request: Request<ReleaseParentsRequest>) -> Reply<ReleaseParentsReply> {
        Ok(Response::new(mutate!(self, request, ReleaseParents)))
    }

    async fn move_volume(&self, request: Request<MoveVolumeRequest>) -> Reply<MoveVolumeReply> {
        Ok(Response::new(mutate!(self, request, MoveVolume)))
    }

    async fn enter_pool(&self, request: Request<EnterPoolRequest>) -> Reply<EnterPoolReply> {
        Ok(Response::new(mutate!(self, request, EnterPool)))
    }

    async fn change_network_fences(
        &self,
        request: Request<ChangeNetworkFencesRequest>,
    ) -> Reply<ChangeNetworkFencesReply> {
        let reply: ChangeNetworkFencesReply = mutate!(self, request, ChangeNetworkFences);
        let deadline = Instant::now() + FENCE_TIMEOUT;
        for (pool, epoch) in &reply.taken {
            self.wait_for_fence(PoolId(*pool), Epoch(*epoch), deadline, RETRY_REMEDY).await?;
        }
        Ok(Response::new(reply))
    }

    async fn list_network_fences(&self, _: Request<ListNetworkFencesRequest>) -> Reply<ListNetworkFencesReply> {
        let fences = self.gateway.read(|machine, _| query::network_fences(machine)).await.map_err(status)?;
        Ok(Response::new(ListNetworkFencesReply { fences }))
    }
}
