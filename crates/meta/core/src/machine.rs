//! The state machine: opens the state, applies commands in order, and caches the map, the sessions and the counters in memory.
//!
//! `apply` depends only on the state and the command. It uses no clock, randomness or I/O, so every member and every replay
//! computes the same bytes. A refused command changes only its session.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_placement::Exception;
use cairn_proto::convert::uuid_from;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AuditEvent, ChangeSecurityReply, ClusterRecord, Command, CommandReply, ErrorCode, InitCluster, InitClusterReply,
    KvRecord, MapUpdate, MembersRecord, MutesRecord, NetworkFencesRecord, NodeRecord, OsdRecord, Pg, Pool, PoolRules,
    Suspicion, Volume, VolumeRecord,
};
use cairn_proto::mvccpb;
use cairn_types::map::{ClusterMap, Osd, PgConfig};
use cairn_types::security::Principal;
use cairn_types::{ClusterVersion, Epoch, OsdId, PgId, PoolId, VolumeId};
use prost::Message;
use uuid::Uuid;

use crate::backups::Backups;
use crate::clock;
use crate::encryption::Requested;
use crate::history::{History, Touched};
use crate::index::Index;
use crate::keys;
use crate::record::{self, name_of};
use crate::refusal::{Corrupt, Failure, Outcome, Refusal};
use crate::scrub::Scrubs;
use crate::security::{self, SecurityState};
use crate::session::{Admission, Sessions};
use crate::state::{Batch, Overlay, StateRead};
use crate::{audit, snapshot, version, volume};

/// The result of applying one command.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// To be written atomically with the applied index.
    pub batch: Batch,
    /// The reply to the proposer.
    pub reply: CommandReply,
    /// Events for watchers, in order.
    pub events: Vec<Event>,
}

/// A change that watchers are notified of.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "a command has one or two events, and they are not kept")]
pub enum Event {
    /// The cluster map has a new epoch; the delta leads there from the one before.
    Map(MapUpdate),
    /// The metadata members changed. If the entry also changes the Raft configuration, this event confirms that change.
    Members(MembersRecord),
    /// The key-value store has a new revision. Each event carries the previous value, if there was one.
    Kv {
        /// The new revision.
        revision: i64,
        /// The revision's changes, in order.
        events: Vec<mvccpb::Event>,
    },
    /// A lease was granted. Its TTL starts now on the leader's clock.
    LeaseGranted {
        /// The lease's id.
        id: i64,
        /// Its TTL in seconds.
        ttl_s: i64,
    },
    /// A lease was revoked or expired.
    LeaseEnded {
        /// The lease's id.
        id: i64,
    },
}

/// State of an OSD that is not part of the map.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct OsdNotes {
    pub(crate) confirmed: u64,
    pub(crate) oldest_io_ms: u64,
    pub(crate) suspicions: Vec<Suspicion>,
    /// When it went down; 0 while it is up.
    pub(crate) down_since_s: u64,
    /// It was marked out automatically because it was down for too long.
    pub(crate) out_by_itself: bool,
    /// The OSD that it replaced.
    pub(crate) stands_for: Option<OsdId>,
}

/// Volume totals of one pool. They include the trash, but not volumes that are being purged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) volumes: u64,
    pub(crate) provisioned: u64,
    /// Of these, in the trash.
    pub(crate) trashed: u64,
    pub(crate) trashed_bytes: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, volume: &Volume) {
        let in_trash = u64::from(volume.trashed.is_some());
        self.volumes += 1;
        self.provisioned += volume.size;
        self.trashed += in_trash;
        self.trashed_bytes += in_trash * volume.size;
    }

    pub(crate) fn remove(&mut self, volume: &Volume) {
        let in_trash = u64::from(volume.trashed.is_some());
        self.volumes -= 1;
        self.provisioned -= volume.size;
        self.trashed -= in_trash;
        self.trashed_bytes -= in_trash * volume.size;
    }
}

/// The replicated state machine.
#[derive(Clone, Debug)]
pub struct Machine {
    pub(crate) cluster: ClusterRecord,
    pub(crate) map: ClusterMap,
    pub(crate) notes: BTreeMap<OsdId, OsdNotes>,
    pub(crate) tallies: BTreeMap<PoolId, Tally>,
    pub(crate) rules: BTreeMap<PoolId, PoolRules>,
    pub(crate) nodes: BTreeMap<String, NodeRecord>,
    /// The nodes of every volume that is published.
    pub(crate) published: BTreeMap<VolumeId, Vec<String>>,
    /// The volumes in the trash, ordered by expiry time.
    pub(crate) trash: BTreeSet<(u64, VolumeId)>,
    /// The same by `Trashed.expires_at_uptime_s`, so those that are not counted yet come first.
    pub(crate) trash_by_uptime: BTreeSet<(u64, VolumeId)>,
    pub(crate) exceptions: BTreeMap<PgId, Vec<Exception>>,
    pub(crate) kv: KvRecord,
    pub(crate) scrubs: Scrubs,
    pub(crate) members: MembersRecord,
    pub(crate) mutes: MutesRecord,
    pub(crate) fences: NetworkFencesRecord,
    pub(crate) security: SecurityState,
    pub(crate) backups: Backups,
    pub(crate) index: Index,
    pub(crate) fenced_at: Epoch,
    sessions: Sessions,
    history: History,
}

/// The pending writes and events of the command that is being applied.
pub(crate) struct ApplyCtx<'a> {
    pub(crate) state: Overlay<'a>,
    pub(crate) touched: Touched,
    pub(crate) events: Vec<Event>,
    pub(crate) now_s: u64,
    /// `None`: a plaintext caller, or the service itself.
    pub(crate) caller: Option<Principal>,
}

impl<'a> ApplyCtx<'a> {
    /// Starts a command on this state. Dropping it without taking its batch makes it a dry run.
    pub(crate) fn on(state: &'a dyn StateRead) -> Self {
        Self { state: Overlay::new(state), touched: Touched::default(), events: Vec::new(), now_s: 0, caller: None }
    }
}

impl Machine {
    /// Loads the machine from a state. An empty state is an uninitialized cluster.
    ///
    /// # Errors
    /// When a record cannot be read, or another version of Cairn wrote the state.
    pub fn open(state: &dyn StateRead) -> Result<Self, Corrupt> {
        let cluster: Option<ClusterRecord> = record::load(state, keys::CLUSTER)?;
        let cluster = cluster.unwrap_or(ClusterRecord {
            format: ClusterVersion::FIRST.0,
            cluster_version: ClusterVersion::FIRST.0,
            next_pool: 1,
            next_volume: 1,
            ..Default::default()
        });
        let cluster_version = version::of_cluster(&cluster);
        if cluster.format == 0 || cluster_version > ClusterVersion::NEWEST {
            let expected = format!("state format 1 to {}", ClusterVersion::NEWEST);
            return Err(Corrupt::new(name_of(keys::CLUSTER), expected, format!("format {}", cluster.format)));
        }
        let kv = crate::kv::kv_record(state)?;
        let mut machine = Self {
            map: ClusterMap { epoch: Epoch(cluster.epoch), cluster_version, ..ClusterMap::default() },
            cluster,
            notes: BTreeMap::new(),
            tallies: BTreeMap::new(),
            rules: BTreeMap::new(),
            nodes: BTreeMap::new(),
            published: BTreeMap::new(),
            trash: BTreeSet::new(),
            trash_by_uptime: BTreeSet::new(),
            exceptions: BTreeMap::new(),
            kv,
            scrubs: Scrubs::open(state)?,
            members: record::load(state, keys::MEMBERS)?.unwrap_or_default(),
            mutes: record::load(state, keys::MUTES)?.unwrap_or_default(),
            fences: record::load(state, keys::NETWORK_FENCES)?.unwrap_or_default(),
            security: SecurityState::open(state)?,
            backups: Backups::open(state)?,
            index: Index::default(),
            fenced_at: Epoch::default(),
            sessions: Sessions::open(state)?,
            history: History::default(),
        };
        if !machine.cluster.cluster.is_empty() {
            let bad = |error| Corrupt::new(name_of(keys::CLUSTER), "a cluster uuid", error);
            machine.map.cluster = uuid_from("the cluster", &machine.cluster.cluster).map_err(bad)?;
            machine.map.min_protocol = machine.cluster.min_protocol as u16;
        }
        machine.map.settings = machine.cluster.settings.unwrap_or_default().into();
        machine.map.security = machine.security.record.map.as_ref().map(Into::into).unwrap_or_default();
        machine.read_map(state)?;
        Ok(machine)
    }

    fn read_map(&mut self, state: &dyn StateRead) -> Result<(), Corrupt> {
        record::each(state, keys::OSDS, keys::OSDS, &mut |key, record: OsdRecord| {
            let osd: Osd = checked(key, record.osd.unwrap_or_default())?;
            let OsdRecord { confirmed, oldest_io_ms, suspicions, down_since_s, out_by_itself, .. } = record;
            let stands_for = record.stands_for.map(OsdId);
            let notes = OsdNotes { confirmed, oldest_io_ms, suspicions, down_since_s, out_by_itself, stands_for };
            self.notes.insert(osd.id, notes);
            self.map.osds.insert(osd.id, osd);
            Ok(true)
        })?;
        record::each(state, keys::POOLS, keys::POOLS, &mut |key, record: Pool| {
            let pool: cairn_types::map::Pool = checked(key, record)?;
            self.tallies.insert(pool.id, Tally::default());
            self.map.pools.insert(pool.id, pool);
            Ok(true)
        })?;
        record::each(state, keys::PGS, keys::PGS, &mut |key, record: Pg| {
            let (id, pg): (PgId, PgConfig) = checked(key, record)?;
            self.index.note_pg(id, None, &pg);
            self.map.pgs.insert(id, pg);
            Ok(true)
        })?;
        self.read_exceptions(state)?;
        self.read_rules(state)?;
        record::each(state, keys::NODES, keys::NODES, &mut |_, record: NodeRecord| {
            self.nodes.insert(record.name.clone(), record);
            Ok(true)
        })?;
        record::each(state, keys::VOLUMES, keys::VOLUMES, &mut |_, record: VolumeRecord| {
            let shown = record.volume.clone().unwrap_or_default();
            self.note_publications(&record);
            self.index.count_attachments(&record, 1);
            if !record.deleting && !record.retired {
                self.tallies.entry(PoolId(shown.pool)).or_default().add(&shown);
                self.index_trashed(&shown);
            }
            self.note_owner(&record);
            if let Some(fence) = volume::fence_of(&record, !self.map.security.is_off()) {
                self.index.note_fence(shown.data_id(), Some(&fence));
                self.map.volumes.insert(shown.data_id(), fence);
            }
            Ok(true)
        })
    }

    /// Applies the command at `index`. Commands come in the order of the log, each once, and each sees the state with
    /// the batch of the one before.
    ///
    /// # Errors
    /// When a record of this member's state cannot be read. The member must stop, because its state has diverged.
    pub fn apply(&mut self, state: &dyn StateRead, index: u64, command: &[u8]) -> Result<Applied, Corrupt> {
        let mut ctx = ApplyCtx::on(state);
        let command = match Command::decode(command) {
            Ok(command) => command,
            Err(error) => {
                let refusal = Refusal::invalid(format!("the command cannot be read: {error}"));
                return Ok(refuse(index, refusal));
            }
        };
        if command.version > ClusterVersion::NEWEST.0 {
            // Members of a newer build apply it, so a refusal here would make the states differ.
            let expected = format!("cluster version {} at most", ClusterVersion::NEWEST);
            return Err(Corrupt::new(format!("log entry {index}"), expected, format!("version {}", command.version)));
        }
        let session: Option<keys::Session> = match command.session.len() {
            0 => None,
            _ => match command.session.as_ref().try_into() {
                Ok(session) => Some(session),
                Err(_) => return Ok(refuse(index, Refusal::invalid("a session id must have 16 bytes"))),
            },
        };
        if let Some(id) = &session {
            match self.sessions.admit(id, command.seq, command.acked_through) {
                Err(refusal) => return Ok(refuse(index, refusal)),
                Ok(Admission::Repeated) => return self.repeat(state, id, command.seq),
                Ok(Admission::Fresh) => {}
            }
        }
        let (cluster, kv) = (self.cluster.clone(), self.kv);
        let (clock_s, behind_s) = clock::follow(self.cluster.clock_s, self.cluster.behind_s, command.now_s);
        (self.cluster.clock_s, self.cluster.behind_s) = (clock_s, behind_s);
        ctx.now_s = self.cluster.clock_s;
        let (seq, acked_through) = (command.seq, command.acked_through);
        // Before the cluster is initialized, no reply is stored. A later retry counts as a new request.
        let decided = self.cluster().is_some() || matches!(command.payload, Some(Payload::InitCluster(_)));
        let audited = self.audit_event_of(state, &command);
        let reply = match self.perform(&mut ctx, command) {
            Ok(answer) => CommandReply { index, result: Some(answer) },
            Err(Failure::Corrupt(corrupt)) => return Err(corrupt),
            Err(Failure::Refused(refusal)) => {
                assert!(ctx.state.is_unchanged() && ctx.events.is_empty(), "a refusal changes nothing: {refusal}");
                CommandReply { index, result: Some(Answer::Error(refusal.into())) }
            }
        };
        if let Some(mut event) = audited {
            if let Some(Answer::Error(error)) = &reply.result {
                event.error.clone_from(&error.message);
            }
            self.append_audit_event(&mut ctx, &event);
        }
        self.publish_map(&mut ctx);
        crate::kv::prune(self, &mut ctx)?;
        if self.cluster != cluster {
            record::store(&mut ctx.state, keys::CLUSTER.to_vec(), &self.cluster);
        }
        if self.kv != kv {
            record::store(&mut ctx.state, keys::KV.to_vec(), &self.kv);
        }
        if let Some(id) = session.as_ref().filter(|_| decided) {
            let encoded = Bytes::from(reply.encode_to_vec());
            self.sessions.remember(&mut ctx.state, (id, seq, acked_through), index, encoded);
        }
        Ok(Applied { batch: ctx.state.into_batch(), reply, events: ctx.events })
    }

    /// The service's own commands have no request id, and are not audited.
    fn audit_event_of(&self, state: &dyn StateRead, command: &Command) -> Option<AuditEvent> {
        let payload = command.payload.as_ref().filter(|_| !command.request_id.is_empty())?;
        if self.map.security.is_off() && !matches!(payload, Payload::ChangeSecurity(_)) {
            return None;
        }
        let (action, target) = audit::describe(Some(state), payload)?;
        let (principal, request_id) = (command.principal.clone(), command.request_id.clone());
        Some(AuditEvent { principal, action: action.to_owned(), target, request_id, ..AuditEvent::default() })
    }

    fn repeat(&self, state: &dyn StateRead, id: &keys::Session, seq: u64) -> Result<Applied, Corrupt> {
        let key = keys::reply(id, seq);
        let reply = record::load(state, &key)?.ok_or_else(|| Corrupt::new(name_of(&key), "a kept reply", "nothing"))?;
        Ok(Applied { batch: Batch::default(), reply, events: Vec::new() })
    }

    fn perform(&mut self, ctx: &mut ApplyCtx<'_>, command: Command) -> Outcome<Answer> {
        self.check_version(&command)?;
        let mut payload = command.payload.ok_or_else(|| {
            Refusal::new(ErrorCode::UnsupportedVersion, "the command carries nothing that this version knows")
        })?;
        if let Payload::InitCluster(request) = payload {
            return self.init_cluster(ctx, &request).map(Answer::InitCluster);
        }
        if self.cluster().is_none() {
            return Err(Refusal::new(ErrorCode::NotInitialised, "the cluster has no name yet")
                .remedy("wait until the first leader is elected")
                .into());
        }
        let reads_backups = matches!(payload, Payload::AttachRestoring(_));
        if let Payload::AttachRestoring(request) = payload {
            payload = Payload::Attach(request);
        }
        if !command.principal.is_empty() {
            let caller = security::parse(&command.principal)?;
            self.authorize(&ctx.state, &caller, &mut payload)?;
            ctx.caller = Some(caller);
        }
        let plain = snapshot::Options::default();
        let done = || Answer::ChangeSecurity(ChangeSecurityReply::default());
        Ok(match payload {
            Payload::InitCluster(_) => unreachable!("answered above"),
            Payload::RaiseClusterVersion(r) => Answer::RaiseClusterVersion(self.raise_cluster_version(ctx, r)?),
            Payload::BeginMembers(r) => Answer::BeginMembers(self.begin_members(ctx, r)?),
            Payload::ChangeMember(r) => Answer::ChangeMember(self.change_member(ctx, &r)?),
            Payload::MuteHealth(r) => Answer::MuteHealth(self.mute_health(ctx, &r)?),
            Payload::RegisterOsd(r) => Answer::RegisterOsd(self.register_osd(ctx, r)?),
            Payload::OsdReports(r) => Answer::OsdReports(self.osd_reports(ctx, &r)?),
            Payload::ReportDown(r) => Answer::ReportDown(self.report_down(ctx, &r)?),
            Payload::ChangePgs(r) => Answer::ChangePgs(self.change_pgs(ctx, r)?),
            Payload::ReportPurged(r) => Answer::ReportPurged(self.report_purged(ctx, &r)?),
            Payload::OrderScrub(r) => Answer::OrderScrub(self.order_scrub(ctx, &r)?),
            Payload::ScheduleScrubs(r) => Answer::ScheduleScrubs(self.schedule_scrubs(ctx, &r)?),
            Payload::ReportScrub(r) => Answer::ReportScrub(self.report_scrub(ctx, r)?),
            Payload::PurgeOrphans(_) => Answer::PurgeOrphans(self.purge_orphans(ctx)?),
            Payload::SetOsdPlaced(r) => Answer::SetOsdPlaced(self.set_osd_placed(ctx, &r)?),
            Payload::RemoveOsd(r) => Answer::RemoveOsd(self.remove_osd(ctx, &r)?),
            Payload::ChangePlacement(r) => Answer::ChangePlacement(self.change_placement(ctx, &r)?),
            Payload::ChangeSettings(r) => Answer::ChangeSettings(self.change_settings(ctx, &r)?),
            Payload::CreatePool(r) => Answer::CreatePool(self.create_pool(ctx, r)?),
            Payload::CreateVolume(r) => {
                Answer::CreateVolume(self.create_volume(ctx, r, None, &Requested::default())?)
            }
            Payload::ResizeVolume(r) => Answer::ResizeVolume(self.resize_volume(ctx, &r)?),
            Payload::DeleteVolume(r) => Answer::DeleteVolume(self.delete_volume(ctx, &r)?),
            Payload::ChangeVolume(r) => Answer::ChangeVolume(self.change_volume(ctx, r)?),
            Payload::UndeleteVolume(r) => Answer::UndeleteVolume(self.undelete_volume(ctx, &r)?),
            Payload::PurgeTrash(r) => Answer::PurgeTrash(self.purge_trash(ctx, &r)?),
            Payload::ChangePool(r) => Answer::ChangePool(self.change_pool(ctx, &r)?),
            Payload::RegisterNode(r) => Answer::RegisterNode(self.register_node(ctx, r)?),
            Payload::PublishVolume(r) => Answer::PublishVolume(self.publish_volume(ctx, &r)?),
            Payload::UnpublishVolume(r) => Answer::UnpublishVolume(self.unpublish_volume(ctx, &r)?),
            Payload::Attach(r) | Payload::AttachRestoring(r) => Answer::Attach(self.attach(ctx, &r, reads_backups)?),
            Payload::Detach(r) => Answer::Detach(self.detach(ctx, &r)?),
            Payload::ReleaseParents(r) => Answer::ReleaseParents(self.release_parents(ctx, &r)?),
            Payload::MoveVolume(r) => Answer::MoveVolume(self.move_volume(ctx, &r)?),
            Payload::EnterPool(r) => Answer::EnterPool(self.enter_pool(ctx, &r)?),
            Payload::CreateVolumeGroup(r) => Answer::CreateVolumeGroup(self.create_volume_group(ctx, r)?),
            Payload::ChangeVolumeGroup(r) => Answer::ChangeVolumeGroup(self.change_volume_group(ctx, &r)?),
            Payload::DeleteVolumeGroup(r) => Answer::DeleteVolumeGroup(self.delete_volume_group(ctx, &r)?),
            Payload::ChangeNetworkFences(r) => Answer::ChangeNetworkFences(self.change_network_fences(ctx, &r)?),
            Payload::CreateSnapshot(r) => Answer::CreateSnapshot(self.create_snapshot(ctx, r, plain)?),
            Payload::DeleteSnapshot(r) => Answer::DeleteSnapshot(self.delete_snapshot(ctx, &r)?),
            Payload::ReportDrained(r) => Answer::ReportDrained(self.report_drained(ctx, &r)?),
            Payload::FinishSnapshot(r) => Answer::FinishSnapshot(self.finish_snapshot(ctx, &r)?),
            Payload::CreateSnapshotGroup(r) => Answer::CreateSnapshotGroup(self.create_snapshot_group(ctx, r, plain)?),
            Payload::DeleteSnapshotGroup(r) => Answer::DeleteSnapshotGroup(self.delete_snapshot_group(ctx, &r)?),
            Payload::CreateVolumeV2(r) => Answer::CreateVolume(self.create_volume_v2(ctx, r)?),
            Payload::SetSectorSize(r) => Answer::ChangeVolume(self.set_sector_size(ctx, &r)?),
            Payload::CreateSnapshotV2(r) => {
                let options = snapshot::Options { name_per_volume: r.name_per_volume, skip_freeze: r.skip_freeze };
                Answer::CreateSnapshot(self.create_snapshot(ctx, r.snapshot.unwrap_or_default(), options)?)
            }
            Payload::CreateSnapshotGroupV2(r) => {
                let options = snapshot::Options { skip_freeze: r.skip_freeze, ..plain };
                Answer::CreateSnapshotGroup(self.create_snapshot_group(ctx, r.group.unwrap_or_default(), options)?)
            }
            Payload::ReportFreeze(r) => Answer::ReportFreeze(self.report_freeze(ctx, r)?),
            Payload::GrowOsd(r) => Answer::GrowOsd(self.grow_osd(ctx, &r)?),
            Payload::AdvanceUptime(r) => Answer::PurgeTrash(self.advance_uptime(ctx, r)?),
            Payload::RewrapVolumeKeys(r) => Answer::RewrapVolumeKeys(self.rewrap_volume_keys(ctx, &r)?),
            Payload::RekeyVolume(r) => Answer::EnterPool(self.rekey_volume(ctx, r)?),
            Payload::ChangeSecurity(r) => Answer::ChangeSecurity(self.change_security(ctx, r)?),
            Payload::ChangeBackups(r) => Answer::ChangeBackups(self.change_backups(ctx, r)?),
            Payload::RecordCredential(r) => self.record_credential(ctx, r).map(|()| done())?,
            Payload::GrantAttach(r) => self.grant_attach(ctx, r).map(|()| done())?,
            Payload::AdoptPolicy(r) => self.adopt_policy(ctx, r).map(|()| done())?,
            Payload::RecordAuditEvent(r) => {
                self.append_audit_event(ctx, &r);
                done()
            }
            Payload::KvPut(_)
            | Payload::KvDeleteRange(_)
            | Payload::KvTxn(_)
            | Payload::KvCompact(_)
            | Payload::LeaseGrant(_)
            | Payload::LeaseRevoke(_)
            | Payload::LeaseExpire(_) => return crate::kv::perform(self, ctx, payload),
        })
    }

    fn init_cluster(&mut self, ctx: &mut ApplyCtx<'_>, request: &InitCluster) -> Outcome<InitClusterReply> {
        if self.cluster().is_none() {
            let cluster = uuid_from("the cluster's uuid", &request.cluster)?;
            let min_protocol = u16::try_from(request.min_protocol)
                .map_err(|_| Refusal::invalid("the lowest protocol version must fit 16 bits"))?;
            if cluster.is_nil() {
                return Err(Refusal::invalid("the nil uuid names no cluster").into());
            }
            if let Some(policy) = &request.security {
                // It is the first policy, whatever the members' directories have seen.
                self.adopt_policy(ctx, policy.clone())?;
                self.security.record.restored_at_s = 0;
                self.write_security(ctx);
                ctx.touched = Touched::default();
            }
            self.cluster.cluster = request.cluster.clone();
            self.cluster.min_protocol = min_protocol.into();
            self.map.cluster = cluster;
            self.map.min_protocol = min_protocol;
            self.reach(ClusterVersion::from_wire(request.cluster_version));
            self.raise_epoch();
            ctx.events.push(Event::Map(self.map_full()));
        }
        Ok(InitClusterReply { cluster: self.cluster.cluster.clone() })
    }

    fn raise_epoch(&mut self) {
        self.map.epoch = self.map.epoch.next();
        self.cluster.epoch = self.map.epoch.0;
    }

    /// Ends a command that changed the map: one new epoch, one delta.
    fn publish_map(&mut self, ctx: &mut ApplyCtx<'_>) {
        if ctx.touched == Touched::default() {
            return;
        }
        self.raise_min_sizes(ctx);
        self.raise_epoch();
        let touched = std::mem::take(&mut ctx.touched);
        for id in &touched.volumes {
            self.index.note_fence(*id, self.map.volumes.get(id));
        }
        ctx.events.push(Event::Map(touched.update(&self.map)));
        self.history.push(self.map.epoch, touched);
    }

    /// The cluster's id; `None` until it is initialized.
    #[must_use]
    pub fn cluster(&self) -> Option<Uuid> {
        Some(self.map.cluster).filter(|id| !id.is_nil())
    }

    /// The cluster map.
    #[must_use]
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// The cluster's clock, from the stamps of its commands: seconds since 1970, never going back.
    #[must_use]
    pub fn clock_s(&self) -> u64 {
        self.cluster.clock_s
    }

    /// The newest revision of the key-value store; 1 before the first write.
    #[must_use]
    pub fn kv_revision(&self) -> i64 {
        self.kv.revision
    }

    /// The key-value history below this revision is compacted.
    #[must_use]
    pub fn kv_compacted(&self) -> i64 {
        self.kv.compacted
    }

    /// The newest epoch with a fence that a caller may be waiting for. Only a hint to the leader: not persisted, and no
    /// command reads it.
    #[must_use]
    pub fn fenced_at(&self) -> Epoch {
        self.fenced_at
    }

    /// The number of client sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// The whole map as one update.
    #[must_use]
    pub fn map_full(&self) -> MapUpdate {
        (&self.map).into()
    }

    /// The update from `epoch` to the current map: a delta if the history reaches back that far, otherwise the whole map.
    /// `None` when there is nothing newer, or no map yet.
    #[must_use]
    pub fn map_since(&self, epoch: Epoch) -> Option<MapUpdate> {
        if epoch >= self.map.epoch {
            return None;
        }
        let delta = if epoch == Epoch::default() { None } else { self.history.since(epoch) };
        Some(delta.map_or_else(|| self.map_full(), |touched| touched.update(&self.map)))
    }
}

fn checked<M, T: TryFrom<M, Error = cairn_proto::convert::ConvertError>>(key: &[u8], message: M) -> Result<T, Corrupt> {
    message.try_into().map_err(|error| Corrupt::new(name_of(key), "a sound record", error))
}

fn refuse(index: u64, refusal: Refusal) -> Applied {
    let reply = CommandReply { index, result: Some(Answer::Error(refusal.into())) };
    Applied { batch: Batch::default(), reply, events: Vec::new() }
}
