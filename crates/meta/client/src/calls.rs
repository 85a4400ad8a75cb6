//! Every call of `cairn.meta.v1`, typed, with its deadline and its retries.

use std::sync::Arc;
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_identity::grpc::Untrusted;
use cairn_proto::meta;
use cairn_types::map::ClusterMap;
use cairn_types::{ClusterVersion, ConfVersion, Epoch, Generation, Incarnation, OsdId, PgId, SnapId, VolumeId};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::endpoints::{Endpoints, stub};
use crate::error::{MetaError, is_explained, is_session_expired, is_transient};
use crate::map_watch::{self, MapWatch};
use crate::mutations::Mutations;

/// How long a call keeps trying.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// How long one attempt may take before another member is asked.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(2);

/// Timeout of one OSD report. Two of these plus an idle OSD's pause (2 s) are shorter than the timeout after which an OSD is
/// marked down (5 s). So failed members do not cause a healthy OSD to be marked down.
const REPORT_ATTEMPT: Duration = Duration::from_millis(1250);

/// An attach waits for the fence: every OSD concerned must acknowledge the epoch.
pub(crate) const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const ATTACH_ATTEMPT: Duration = Duration::from_secs(12);

/// Timeout of a membership change. A leader that is being removed transfers leadership first.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);
const MEMBER_ATTEMPT: Duration = Duration::from_secs(10);

/// The pauses between attempts: the first is short, because another member may answer at once.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// A client of the metadata service. Cheap to clone; all clones share one session and its connections.
#[derive(Clone)]
pub struct MetaClient {
    endpoints: Endpoints,
    mutations: Arc<Mutations>,
    request_id: Option<Arc<str>>,
}

/// Generates the typed calls. Reads are sent as they are; mutations get a session and a sequence number.
macro_rules! calls {
    (read $($(#[$doc:meta])* $name:ident($request:ty) -> $reply:ty;)*) => {
        $($(#[$doc])*
        ///
        /// # Errors
        /// [`MetaError`].
        pub async fn $name(&self, request: $request) -> Result<$reply, MetaError> {
            let call = |mut stub: Stub, request| async move { stub.$name(request).await };
            Ok(self.attempt(TIMEOUT, ATTEMPT, || request.clone(), call).await?)
        })*
    };
    (mutate($timeout:expr, $attempt:expr) $($(#[$doc:meta])* $name:ident($request:ty) -> $reply:ty;)*) => {
        $($(#[$doc])*
        ///
        /// # Errors
        /// [`MetaError`].
        pub async fn $name(&self, request: $request) -> Result<$reply, MetaError> {
            let call = |channel, request| async move { stub(channel).$name(request).await };
            self.mutate($timeout, $attempt, request, call).await
        })*
    };
}

type Stub = meta::meta_client::MetaClient<Channel>;

/// The result of a call whose attempts all failed.
struct Failed {
    error: MetaError,
    session_expired: bool,
    attempts: u32,
}

impl From<Failed> for MetaError {
    fn from(failed: Failed) -> Self {
        failed.error
    }
}

impl MetaClient {
    /// A client of the members at these `host:port` addresses. Nothing is dialled before the first call. Must be
    /// called within a tokio runtime.
    ///
    /// It uses the credentials of this process: by default the directory in the environment variable `CAIRN_CREDENTIALS`.
    ///
    /// # Errors
    /// When an address is not of that form, or none is given.
    pub fn new<S: AsRef<str>>(endpoints: &[S]) -> Result<Self, MetaError> {
        Self::with_credentials(endpoints, cairn_identity::installed())
    }

    /// The same with other credentials. `None` means plaintext.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_credentials<S: AsRef<str>>(
        endpoints: &[S],
        credentials: Option<Arc<Credentials>>,
    ) -> Result<Self, MetaError> {
        let endpoints = Endpoints::new(endpoints, credentials)?;
        Ok(Self { endpoints, mutations: Arc::new(Mutations::new()), request_id: None })
    }

    /// The client's credentials. A volume that is opened through it dials the OSDs with them.
    #[must_use]
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.endpoints.credentials.clone()
    }

    /// The same client, whose calls carry this request id into the logs of the service.
    #[must_use]
    pub fn with_request_id(&self, id: &str) -> Self {
        Self { request_id: Some(id.into()), ..self.clone() }
    }

    /// A clone of the client with a session of its own. Once a mutation is answered, no earlier abandoned mutation of that
    /// session can be applied.
    #[must_use]
    pub fn with_own_session(&self) -> Self {
        Self { mutations: Arc::new(Mutations::new()), ..self.clone() }
    }

    fn request_id(&self) -> String {
        self.request_id.as_deref().unwrap_or_default().to_owned()
    }

    calls! { read
        /// The members, the leader and cluster-wide usage.
        status(meta::StatusRequest) -> meta::StatusReply;
        /// The active health checks, with their remedies.
        health(meta::HealthRequest) -> meta::HealthReply;
        /// All placement groups, with their scrub state.
        list_pgs(meta::ListPgsRequest) -> meta::ListPgsReply;
        /// All pools, with their usage.
        list_pools(meta::ListPoolsRequest) -> meta::ListPoolsReply;
        /// Looks up a volume.
        get_volume(meta::GetVolumeRequest) -> meta::GetVolumeReply;
        /// A page of volumes.
        list_volumes(meta::ListVolumesRequest) -> meta::ListVolumesReply;
        /// Looks up a snapshot.
        get_snapshot(meta::GetSnapshotRequest) -> meta::GetSnapshotReply;
        /// A page of snapshots.
        list_snapshots(meta::ListSnapshotsRequest) -> meta::ListSnapshotsReply;
        /// Looks up a snapshot group.
        get_snapshot_group(meta::GetSnapshotGroupRequest) -> meta::GetSnapshotGroupReply;
        /// A page of snapshot groups.
        list_snapshot_groups(meta::ListSnapshotGroupsRequest) -> meta::ListSnapshotGroupsReply;
        /// Looks up a volume group.
        get_volume_group(meta::GetVolumeGroupRequest) -> meta::GetVolumeGroupReply;
        /// A page of volume groups.
        list_volume_groups(meta::ListVolumeGroupsRequest) -> meta::ListVolumeGroupsReply;
        /// Lists the registered nodes.
        list_nodes(meta::ListNodesRequest) -> meta::ListNodesReply;
        /// All network fences.
        list_network_fences(meta::ListNetworkFencesRequest) -> meta::ListNetworkFencesReply;
    }

    /// An OSD's heartbeat, which also acknowledges the epoch that it has persisted. Only the leader handles it, so this
    /// client switches to the leader, and so does its map watch.
    ///
    /// # Errors
    /// When no member answers in time.
    pub async fn report_osd(&self, request: meta::ReportOsdRequest) -> Result<meta::ReportOsdReply, MetaError> {
        let call = |mut stub: Stub, request| async move { stub.report_osd(request).await };
        let reply = self.attempt(TIMEOUT, REPORT_ATTEMPT, || request, call).await?;
        self.endpoints.note_report(&reply.leader);
        Ok(reply)
    }

    calls! { mutate(MEMBER_TIMEOUT, MEMBER_ATTEMPT)
        /// Changes the metadata members, or makes a dry run of a change.
        change_member(meta::ChangeMemberRequest) -> meta::ChangeMemberReply;
    }

    calls! { mutate(TIMEOUT, ATTEMPT)
        /// Mutes a health check, or unmutes it.
        mute_health(meta::MuteHealthRequest) -> meta::MuteHealthReply;
        /// Registers a new incarnation of an OSD.
        register_osd(meta::RegisterOsdRequest) -> meta::RegisterOsdReply;
        /// Reports that an OSD does not answer, or is dead.
        report_down(meta::ReportDownRequest) -> meta::ReportDownReply;
        /// Compare-and-swap of PG configurations.
        change_pgs(meta::ChangePgsRequest) -> meta::ChangePgsReply;
        /// Reports that a PG has purged a deleted volume.
        report_purged(meta::ReportPurgedRequest) -> meta::ReportPurgedReply;
        /// Changes data placement. With `dry_run`, or without a change, only reports what would move.
        change_placement(meta::ChangePlacementRequest) -> meta::ChangePlacementReply;
        /// Changes the cluster's data movement settings, and returns them.
        change_settings(meta::ChangeSettingsRequest) -> meta::ChangeSettingsReply;
        /// Orders an immediate scrub of placement groups.
        order_scrub(meta::OrderScrubRequest) -> meta::OrderScrubReply;
        /// Sets the schedule of automatic scrubs.
        schedule_scrubs(meta::ScheduleScrubsRequest) -> meta::ScheduleScrubsReply;
        /// Reports the result of a PG's scrub.
        report_scrub(meta::ReportScrubRequest) -> meta::ReportScrubReply;
        /// Removes the orphans that the last scrubs found.
        purge_orphans(meta::PurgeOrphansRequest) -> meta::PurgeOrphansReply;
        /// Creates a pool.
        create_pool(meta::CreatePoolRequest) -> meta::CreatePoolReply;
        /// Creates a volume. Repeating the request returns the existing volume.
        create_volume(meta::CreateVolumeRequest) -> meta::CreateVolumeReply;
        /// Grows a volume.
        resize_volume(meta::ResizeVolumeRequest) -> meta::ResizeVolumeReply;
        /// Deletes a volume.
        delete_volume(meta::DeleteVolumeRequest) -> meta::DeleteVolumeReply;
        /// Deletes a snapshot.
        delete_snapshot(meta::DeleteSnapshotRequest) -> meta::DeleteSnapshotReply;
        /// Deletes a snapshot group with its snapshots.
        delete_snapshot_group(meta::DeleteSnapshotGroupRequest) -> meta::DeleteSnapshotGroupReply;
        /// Reports that an attached node has finished all writes that it started before a snapshot.
        report_drained(meta::ReportDrainedRequest) -> meta::ReportDrainedReply;
        /// Changes a volume's name, labels, limits, or how long it is kept once deleted.
        change_volume(meta::ChangeVolumeRequest) -> meta::ChangeVolumeReply;
        /// Takes a volume out of the trash.
        undelete_volume(meta::UndeleteVolumeRequest) -> meta::UndeleteVolumeReply;
        /// Permanently deletes volumes in the trash.
        purge_trash(meta::PurgeTrashRequest) -> meta::PurgeTrashReply;
        /// Changes a pool's quotas or trash retention.
        change_pool(meta::ChangePoolRequest) -> meta::ChangePoolReply;
        /// Creates a volume group.
        create_volume_group(meta::CreateVolumeGroupRequest) -> meta::CreateVolumeGroupReply;
        /// Sets the volumes of a volume group.
        change_volume_group(meta::ChangeVolumeGroupRequest) -> meta::ChangeVolumeGroupReply;
        /// Deletes an empty volume group.
        delete_volume_group(meta::DeleteVolumeGroupRequest) -> meta::DeleteVolumeGroupReply;
        /// Registers a node.
        register_node(meta::RegisterNodeRequest) -> meta::RegisterNodeReply;
        /// Allows a node to attach a volume.
        publish_volume(meta::PublishVolumeRequest) -> meta::PublishVolumeReply;
        /// Revokes a node's access to a volume.
        unpublish_volume(meta::UnpublishVolumeRequest) -> meta::UnpublishVolumeReply;
        /// Ends a data session.
        detach(meta::DetachRequest) -> meta::DetachReply;
        /// Detaches a fully copied clone from its parents.
        release_parents(meta::ReleaseParentsRequest) -> meta::ReleaseParentsReply;
        /// Sets the pool that a volume should move to, and returns the state of the move.
        move_volume(meta::MoveVolumeRequest) -> meta::MoveVolumeReply;
        /// Switches a volume to its target pool. The attached node calls this when it has no outstanding I/O.
        enter_pool(meta::EnterPoolRequest) -> meta::EnterPoolReply;
    }

    calls! { mutate(ATTACH_TIMEOUT, ATTACH_ATTEMPT)
        /// Starts a data session under a new generation. Returns when the fence is in effect.
        attach(meta::AttachRequest) -> meta::AttachReply;
        /// Adds or lifts network fences. Returns when the fence is in effect.
        change_network_fences(meta::ChangeNetworkFencesRequest) -> meta::ChangeNetworkFencesReply;
        /// Takes a snapshot; answers when it is complete.
        create_snapshot(meta::CreateSnapshotRequest) -> meta::CreateSnapshotReply;
        /// Takes snapshots of several volumes as of one moment; answers when all are complete.
        create_snapshot_group(meta::CreateSnapshotGroupRequest) -> meta::CreateSnapshotGroupReply;
    }

    /// A volume by its id, as a checked value.
    ///
    /// # Errors
    /// [`MetaError`]; `NotFound` when there is none.
    pub async fn volume(&self, id: VolumeId) -> Result<meta::Volume, MetaError> {
        let by = Some(meta::volume_ref::By::Id(id.0));
        let reply = self.get_volume(meta::GetVolumeRequest { volume: Some(meta::VolumeRef { by }) }).await?;
        reply.volume.ok_or_else(|| MetaError::Unreadable("a volume reply without a volume".into()))
    }

    /// Reports an OSD's incarnation as dead or unresponsive. Returns the epoch that records it, and whether anything changed.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn osd_is_down(
        &self,
        reporter: Option<OsdId>,
        osd: OsdId,
        incarnation: Incarnation,
        evidence: meta::DownEvidence,
    ) -> Result<(Epoch, bool), MetaError> {
        let request = meta::ReportDownRequest {
            mutation: None,
            reporter: reporter.map(|osd| osd.0),
            osd: osd.0,
            incarnation: incarnation.0,
            evidence: evidence.into(),
        };
        let reply = self.report_down(request).await?;
        Ok((Epoch(reply.epoch), reply.applied))
    }

    /// Reports that a PG has purged a deleted volume, or has no layers above the given snapshots of it. The latter holds only
    /// for this interval of the PG.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn purged(
        &self,
        (reporter, incarnation): (OsdId, Incarnation),
        (volume, pg): (VolumeId, PgId),
        snapshots: &[SnapId],
        interval: ConfVersion,
    ) -> Result<(), MetaError> {
        let request = meta::ReportPurgedRequest {
            mutation: None,
            reporter: reporter.0,
            incarnation: incarnation.0,
            volume: volume.0,
            pg: Some(pg.into()),
            snapshots: snapshots.iter().map(|id| id.0).collect(),
            interval: interval.0,
        };
        self.report_purged(request).await.map(|_| ())
    }

    /// Ends the data session of this generation.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn end_session(&self, volume: VolumeId, generation: Generation) -> Result<(), MetaError> {
        let by = Some(meta::volume_ref::By::Id(volume.0));
        let request = meta::DetachRequest {
            volume: Some(meta::VolumeRef { by }),
            generation: generation.0,
            ..Default::default()
        };
        self.detach(request).await.map(|_| ())
    }

    /// Follows the map from now on. The task behind it ends when the last receiver is dropped.
    #[must_use]
    pub fn watch_map(&self) -> MapWatch {
        map_watch::start(self.endpoints.clone())
    }

    /// The map as it is now.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn map_once(&self) -> Result<ClusterMap, MetaError> {
        let update = self
            .attempt(
                TIMEOUT,
                ATTEMPT,
                || meta::WatchMapRequest { since_epoch: 0 },
                |mut stub, request| async move {
                    let mut stream = stub.watch_map(request).await?.into_inner();
                    let update = stream.message().await?;
                    let update =
                        update.ok_or_else(|| Status::unavailable("the stream ended before the cluster map arrived"))?;
                    Ok(tonic::Response::new(update))
                },
            )
            .await?;
        ClusterMap::try_from(update).map_err(|error| MetaError::Unreadable(error.to_string()))
    }

    /// A backup of the whole metadata, piece by piece.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn backup(&self) -> Result<tonic::Streaming<meta::BackupPiece>, MetaError> {
        let call = |mut stub: Stub, request| async move { stub.backup(request).await };
        Ok(self.attempt(TIMEOUT, ATTEMPT, || meta::BackupRequest {}, call).await?)
    }

    /// A call that release 0.1.0 does not have. Members that still run that release are skipped.
    pub(crate) async fn call_upgraded<Q: Clone, P, F>(
        &self,
        timeout: Duration,
        per_attempt: Duration,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<P, MetaError>
    where
        F: Future<Output = Result<tonic::Response<P>, Status>>,
    {
        for _ in 0..self.endpoints.len() {
            match self.attempt_on_channel(timeout, per_attempt, || request.clone(), &call).await {
                Err(failed) if failed.error.code() == Code::Unimplemented => {
                    self.endpoints.fail_over(self.endpoints.current_channel().0);
                }
                result => return Ok(result?),
            }
        }
        let remedy = "upgrade the members first: `cairn upgrade host` on their hosts, or `helm upgrade`".to_owned();
        let message = format!("every metadata member that answers runs release 0.1.0; {remedy}");
        Err(MetaError::Refused { code: Code::Unimplemented, message, remedy, reason: String::new() })
    }

    /// Sends a mutation under one ticket, so that it is applied once however often it is sent.
    pub(crate) async fn mutate<Q: Mutating + Clone, P, F>(
        &self,
        timeout: Duration,
        per_attempt: Duration,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<P, MetaError>
    where
        F: Future<Output = Result<tonic::Response<P>, Status>>,
    {
        let id = self.request_id();
        let ticket = self.mutations.begin();
        let make = || request.clone().clone_with(ticket.mutation(&id));
        match self.attempt_on_channel(timeout, per_attempt, make, &call).await {
            // Refused at the first attempt, so it was certainly not applied. Retry under a new session.
            Err(Failed { error, session_expired: true, attempts: 1 }) => {
                tracing::debug!(%error, "renewing expired session");
                self.mutations.renew(&ticket);
                let ticket = self.mutations.begin();
                let make = || request.clone().clone_with(ticket.mutation(&id));
                Ok(self.attempt_on_channel(timeout, per_attempt, make, &call).await?)
            }
            Err(failed) => {
                if failed.session_expired {
                    self.mutations.renew(&ticket);
                }
                Err(failed.error)
            }
            Ok(reply) => Ok(reply),
        }
    }

    async fn attempt<Q, P, F>(
        &self,
        timeout: Duration,
        per_attempt: Duration,
        make: impl Fn() -> Q,
        call: impl Fn(Stub, Request<Q>) -> F,
    ) -> Result<P, Failed>
    where
        F: Future<Output = Result<tonic::Response<P>, Status>>,
    {
        self.attempt_on_channel(timeout, per_attempt, make, |channel, request| call(stub(channel), request)).await
    }

    /// Tries until there is a final answer or `timeout` is over. `make` is called for each attempt.
    async fn attempt_on_channel<Q, P, F>(
        &self,
        timeout: Duration,
        per_attempt: Duration,
        make: impl Fn() -> Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<P, Failed>
    where
        F: Future<Output = Result<tonic::Response<P>, Status>>,
    {
        let start = Instant::now();
        let (mut pause, mut untrusted) = (FIRST_PAUSE, 0);
        for attempts in 1.. {
            let (at, channel) = self.endpoints.current_channel();
            let request = self.labelled(make());
            // Enforce the timeout locally as well, so that it covers connecting.
            let outcome = tokio::time::timeout(per_attempt, call(channel, request)).await;
            let status = match outcome {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) if !is_transient(&status) => {
                    let session_expired = is_session_expired(&status);
                    return Err(Failed { error: status.into(), session_expired, attempts });
                }
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no answer within {} ms", per_attempt.as_millis())),
            };
            self.endpoints.fail_over(at);
            // One member with a bad certificate is skipped like any other that fails.
            let distrust = Untrusted::cause_of(&status);
            untrusted = if distrust.is_some() { untrusted + 1 } else { 0 };
            if let Some(cause) = distrust.as_ref().filter(|_| untrusted >= self.endpoints.len()) {
                let message = format!("cannot connect to the metadata service at {}: {cause}", self.endpoints.names());
                return Err(Failed {
                    error: Status::unauthenticated(message).into(),
                    session_expired: false,
                    attempts,
                });
            }
            tracing::debug!(code = ?status.code(), message = status.message(), "attempt failed");
            if start.elapsed() + pause > timeout {
                let error = match is_explained(&status) {
                    true => status.into(),
                    false => MetaError::Unreachable {
                        endpoints: self.endpoints.names(),
                        waited_ms: start.elapsed().as_millis() as u64,
                        last: distrust.unwrap_or_else(|| status.message().to_owned()),
                    },
                };
                return Err(Failed { error, session_expired: false, attempts });
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        unreachable!("the loop ends at the timeout")
    }

    fn labelled<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(cairn_proto::VERSION_HEADER, ClusterVersion::NEWEST.0.into());
        if let Some(id) = self.request_id.as_deref()
            && let Ok(value) = MetadataValue::try_from(id)
        {
            request.metadata_mut().insert("x-request-id", value);
        }
        request
    }
}

/// A request that carries a mutation.
pub(crate) trait Mutating {
    fn clone_with(self, mutation: meta::Mutation) -> Self;
}

macro_rules! mutating {
    ($($request:ident),* $(,)?) => {
        $(impl Mutating for meta::$request {
            fn clone_with(mut self, mutation: meta::Mutation) -> Self {
                self.mutation = Some(mutation);
                self
            }
        })*
    };
}

mutating!(
    RegisterOsdRequest,
    ReportDownRequest,
    ChangePgsRequest,
    ReportPurgedRequest,
    ChangePlacementRequest,
    ChangeSettingsRequest,
    OrderScrubRequest,
    ScheduleScrubsRequest,
    ReportScrubRequest,
    PurgeOrphansRequest,
    CreatePoolRequest,
    CreateVolumeRequest,
    ResizeVolumeRequest,
    DeleteVolumeRequest,
    RegisterNodeRequest,
    PublishVolumeRequest,
    UnpublishVolumeRequest,
    AttachRequest,
    DetachRequest,
    ReleaseParentsRequest,
    MoveVolumeRequest,
    EnterPoolRequest,
    CreateSnapshotRequest,
    DeleteSnapshotRequest,
    CreateSnapshotGroupRequest,
    DeleteSnapshotGroupRequest,
    ReportDrainedRequest,
    ChangeMemberRequest,
    MuteHealthRequest,
    ChangeVolumeRequest,
    UndeleteVolumeRequest,
    PurgeTrashRequest,
    ChangePoolRequest,
    ChangeNetworkFencesRequest,
    CreateVolumeGroupRequest,
    ChangeVolumeGroupRequest,
    DeleteVolumeGroupRequest,
    CreateVolumeV2Request,
    SetSectorSizeRequest,
    CreateSnapshotV2Request,
    CreateSnapshotGroupV2Request,
    ReportFreezeRequest,
    GrowOsdRequest,
    RewrapVolumeKeysRequest,
    RekeyVolumeRequest,
    ChangeSecurityRequest,
    GrantAttachRequest,
    ChangeBackupsRequest,
);
