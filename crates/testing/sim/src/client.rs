//! A simulated client: the real client core over faulty links. It attaches one volume at a time, issues operations and
//! records their results in the history.

mod access;
mod snapshots;
mod stale;
mod tenancy;
mod work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_client_core::{Config, Core, OpId, Output, Parent, Timing};
use cairn_osd_core::Client;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    self, AttachMode, AttachReply, AttachRequest, CommandReply, Completed, DetachRequest, ReleaseParentsRequest,
    ReportDrainedRequest, VolumeRef, volume_ref,
};
use cairn_types::map::ClusterMap;
use cairn_types::{BLOCK_SIZE, Epoch, Generation, OsdId, PoolId, SessionId, SnapId, VolumeId};

use crate::bus::{Body, Bus, Event, MS, Nanos, Node, SECOND};
use crate::caller::Caller;
use crate::history::{Block, History};
use crate::meta::Lineage;
use crate::osd::Directory;
use crate::profile::Profile;
use crate::tenant::{Tenant, TenantResponse};
use crate::{Options, encryption};

/// Maximum number of operations in flight.
const WINDOW: usize = 4;
const PULSE: Nanos = 200 * MS;

/// Number of blocks in use per volume.
pub(crate) const BLOCKS: u64 = 80;
/// A pseudo block number in a sweep, which requests the states of all blocks.
pub(crate) const STATES: u64 = BLOCKS;

fn parent_of(parent: &meta::Parent) -> Parent {
    Parent {
        volume: VolumeId(parent.volume),
        pool: PoolId(parent.pool),
        snapshot: SnapId(parent.snapshot),
        size: parent.size,
    }
}

/// An operation in flight: its blocks in order, each with its index in the history.
#[derive(Debug)]
struct Running {
    begun: Nanos,
    blocks: Vec<(Block, usize)>,
    is_read: bool,
    /// Set for a status request: all block states, or the changes since this snapshot.
    states: Option<SnapId>,
    flattens: Option<Flattens>,
}

/// An operation's role in flattening a clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flattens {
    CopiesUp,
    LetsGo,
}

/// The purpose of a call to the metadata service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asked {
    Attach,
    Snapshot,
    Tenant,
    Other,
}

/// A snapshot and its cut time: it contains every write acknowledged before then.
pub(crate) type Taken = (VolumeId, SnapId, Nanos);

#[derive(Debug)]
enum AttachState {
    Nothing,
    Asking,
    /// The attachment is committed in Raft, but its fence may not be in effect yet.
    Fencing {
        reply: Box<AttachReply>,
    },
    Working {
        core: Box<Core>,
    },
}

#[derive(Debug)]
struct Link {
    serial: u64,
    up: bool,
    client: Arc<Client>,
}

/// One simulated client.
#[derive(Debug)]
pub(crate) struct ClientHost {
    pub(crate) index: usize,
    pub(crate) profile: Profile,
    pub(crate) volume: Option<VolumeId>,
    /// The volume is attached in shared mode.
    pub(crate) shared: bool,
    attach_state: AttachState,
    caller: Caller<Asked>,
    session: u128,
    pub(crate) generation: u64,
    map: Arc<ClusterMap>,
    map_at: Nanos,
    links: BTreeMap<OsdId, Link>,
    serial: u64,
    ops: BTreeMap<OpId, Running>,
    /// Operations that were in flight when an earlier session of this client ended.
    pub(crate) orphans: Vec<(Block, usize)>,
    timer_serial: u64,
    timer_at: Option<Nanos>,
    /// The generation under which another session completed its attach. Older generations are fenced. Newer ones are not,
    /// however long that session waited for its fence.
    superseded: u64,
    /// This session has completed its attach, and the world has yet to record that.
    pub(crate) took_over: bool,
    /// The client issues no new operations.
    pub(crate) resting: bool,
    /// Blocks still to be read at the end.
    pub(crate) sweep: Vec<u64>,
    ask: u64,
    pub(crate) failure: Option<String>,
    /// The attached volume is a clone that reads from its parents.
    inherits: bool,
    /// While flattening: the next block to copy.
    copying: Option<u64>,
    /// The clone is flattened online, and stays attached.
    stays: bool,
    /// The client attaches no volume and only reads snapshots.
    pub(crate) views: bool,
    /// The snapshots that it may read.
    pub(crate) lineage: Lineage,
    view: SnapId,
    /// The snapshot before the one being read, if any.
    since: SnapId,
    /// Blocks that were reported as equal in two snapshots.
    pub(crate) unchanged: Vec<(Block, SnapId, SnapId)>,
    /// Snapshots to be read whole at the end.
    pub(crate) to_view: Vec<(VolumeId, SnapId)>,
    /// Blocks that were read of snapshots.
    pub(crate) viewed: Vec<(Block, SnapId, u64)>,
    /// Snapshots taken of the attached volume.
    pub(crate) taken: Vec<Taken>,
    taking: bool,
    snapshots: u64,
    /// From this time on, each write is followed by a copy with a stale snapshot context.
    stale_from: Option<Nanos>,
    /// While set, the client only executes this tenant's requests.
    pub(crate) tenant: Option<Tenant>,
    /// The session's volume is encrypted.
    encrypts: bool,
    revocation: access::Revocation,
    /// A violation of access control that the client has seen.
    pub(crate) breach: Option<String>,
}

impl ClientHost {
    pub(crate) fn new(index: usize, members: usize, profile: Profile) -> Self {
        Self {
            index,
            profile,
            volume: None,
            shared: false,
            attach_state: AttachState::Nothing,
            caller: Caller::new(Node::Client(index), 0xc11e_0000 + index as u128, members),
            session: 0,
            generation: 0,
            map: Arc::default(),
            map_at: 0,
            links: BTreeMap::new(),
            serial: 0,
            ops: BTreeMap::new(),
            orphans: Vec::new(),
            timer_serial: 0,
            timer_at: None,
            superseded: 0,
            took_over: false,
            resting: false,
            sweep: Vec::new(),
            ask: 0,
            failure: None,
            inherits: false,
            copying: None,
            stays: false,
            views: false,
            lineage: BTreeMap::new(),
            view: SnapId::HEAD,
            to_view: Vec::new(),
            viewed: Vec::new(),
            since: SnapId(0),
            unchanged: Vec::new(),
            taken: Vec::new(),
            taking: false,
            snapshots: 0,
            stale_from: None,
            tenant: None,
            encrypts: false,
            revocation: access::Revocation::default(),
            breach: None,
        }
    }

    fn node(&self) -> Node {
        Node::Client(self.index)
    }

    /// Describes the attachment state, for failure messages.
    pub(crate) fn attach_state(&self) -> String {
        match &self.attach_state {
            AttachState::Nothing => "no volume attached".to_owned(),
            AttachState::Asking => format!("attaching {:?}", self.volume),
            AttachState::Fencing { reply } => format!("waiting for the fence of {reply:?}"),
            AttachState::Working { .. } => format!("doing I/O on {:?}", self.volume),
        }
    }

    pub(crate) fn is_working(&self) -> bool {
        matches!(self.attach_state, AttachState::Working { .. })
    }

    pub(crate) fn is_detached(&self) -> bool {
        matches!(self.attach_state, AttachState::Nothing)
    }

    /// The size of the attached volume, in blocks.
    pub(crate) fn blocks(&self) -> u64 {
        if let AttachState::Working { core } = &self.attach_state { core.size() / u64::from(BLOCK_SIZE) } else { 0 }
    }

    /// Tells the client that a volume has grown.
    pub(crate) fn grow(&mut self, volume: VolumeId, size: u64) {
        if let (AttachState::Working { core }, true) =
            (&mut self.attach_state, self.volume == Some(volume) && !self.views)
        {
            core.handle_size(size);
        }
    }

    /// Excludes a pause of this client from the latency of its in-flight operations.
    pub(crate) fn handle_pause(&mut self, now: Nanos) {
        self.ops.values_mut().for_each(|running| running.begun = now);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.ops.is_empty()
    }

    pub(crate) fn start(&mut self, bus: &mut Bus) {
        bus.set_boot(self.node(), 1, true);
        let serial = u64::MAX;
        bus.after(PULSE, Event::Timer { at: self.node(), boot: 1, serial });
    }

    /// Attaches a volume, taking it over from any other client. With `shared`, joins the clients that already share it.
    pub(crate) fn take(&mut self, bus: &mut Bus, volume: VolumeId, shared: bool) {
        self.orphans.clear();
        self.volume = Some(volume);
        self.shared = shared;
        self.superseded = 0;
        self.session = u128::from(bus.rng.next()) << 64 | u128::from(bus.rng.next());
        let request = AttachRequest {
            mutation: None,
            volume: Some(VolumeRef { by: Some(volume_ref::By::Id(volume.0)) }),
            node: format!("node{}", self.index),
            mode: if shared { AttachMode::Shared } else { AttachMode::Exclusive }.into(),
            data_session: self.session.to_be_bytes().to_vec().into(),
            steal: true,
            replaces: 0,
            restores: 0,
            address: String::new(),
        };
        self.caller.call(bus, Payload::Attach(request), Asked::Attach);
        self.attach_state = AttachState::Asking;
    }

    /// Detaches the volume and abandons in-flight operations. Does nothing during an attach, which would leak the attachment.
    pub(crate) fn release(&mut self, bus: &mut Bus) {
        if !self.is_working() {
            return;
        }
        let Some(volume) = self.volume.take() else { return };
        let volume = Some(VolumeRef { by: Some(volume_ref::By::Id(volume.0)) });
        let request = DetachRequest { volume, generation: self.generation, ..DetachRequest::default() };
        self.caller.call(bus, Payload::Detach(request), Asked::Other);
        self.attach_state = AttachState::Nothing;
        self.ops.clear();
        self.links.clear();
    }

    /// Releases the parents of a fully flattened clone, and continues without them.
    fn detach_from_parents(&mut self, bus: &mut Bus, volume: VolumeId) {
        bus.stats.sometimes("a clone lets go of its parents");
        let completed = Completed::Flatten.into();
        let of = Some(VolumeRef { by: Some(volume_ref::By::Id(volume.0)) });
        let request = DetachRequest { volume: of, generation: self.generation, completed, ..Default::default() };
        self.caller.call(bus, Payload::Detach(request), Asked::Other);
        self.links.clear();
        self.take(bus, volume, false);
    }

    /// Releases the parents online, once this session has no more reads from them.
    fn release_parents(&mut self, bus: &mut Bus) {
        let Some(volume) = self.volume else { return };
        bus.stats.sometimes("a clone in use lets go of its parents");
        let volume = Some(VolumeRef { by: Some(volume_ref::By::Id(volume.0)) });
        let request = ReleaseParentsRequest { volume, generation: self.generation, ..Default::default() };
        self.caller.call(bus, Payload::ReleaseParents(request), Asked::Other);
    }

    /// Ends the session abruptly, even with operations in flight. A new session attaches the volume on the same node.
    pub(crate) fn renew(&mut self, bus: &mut Bus) {
        let (Some(volume), true) = (self.volume, self.is_working()) else { return };
        bus.stats.sometimes("a session is followed by another on its node");
        let orphans = self.in_flight();
        self.ops.clear();
        self.links.clear();
        self.take(bus, volume, self.shared);
        self.orphans = orphans;
    }

    fn in_flight(&self) -> Vec<(Block, usize)> {
        self.ops.values().flat_map(|running| running.blocks.iter().copied()).collect()
    }

    /// Handles another client's completed attach under `generation`. Returns the operations that this fences.
    pub(crate) fn supersede(&mut self, volume: VolumeId, shared: bool, generation: u64) -> Vec<(Block, usize)> {
        if self.views || self.volume != Some(volume) || (shared && self.shared) {
            return Vec::new();
        }
        // This client may have no generation yet. It is compared when it arrives.
        self.superseded = self.superseded.max(generation);
        if self.is_superseded() { self.in_flight() } else { Vec::new() }
    }

    fn is_superseded(&self) -> bool {
        self.generation < self.superseded
    }

    pub(crate) fn handle_timer(&mut self, bus: &mut Bus, history: &mut History, directory: &Directory, serial: u64) {
        if serial == u64::MAX {
            self.caller.tick(bus);
            self.tenant.iter_mut().for_each(Tenant::handle_pulse);
            if let AttachState::Fencing { reply } = &self.attach_state {
                let (pool, epoch) = (reply.volume.as_ref().map_or(0, |volume| volume.pool), Epoch(reply.epoch));
                self.ask += 1;
                let member = self.caller.member();
                bus.send(self.node(), member, Body::Fence { pool: PoolId(pool), epoch, ask: self.ask });
                if self.ask.is_multiple_of(3) {
                    self.caller.switch_member();
                }
            }
            if bus.now.saturating_sub(self.map_at) > SECOND {
                self.map_at = bus.now;
                self.caller.switch_member();
                self.watch(bus);
            }
            if self.views {
                self.view_next(bus);
            }
            self.replay(bus, directory);
            let silent = self.links.iter().filter(|(_, link)| !link.up).map(|(osd, _)| *osd).collect::<Vec<_>>();
            for osd in silent {
                self.dial(bus, directory, osd);
            }
            bus.after(PULSE, Event::Timer { at: self.node(), boot: 1, serial });
        } else if serial == self.timer_serial {
            self.timer_at = None;
            if let AttachState::Working { core } = &mut self.attach_state {
                core.handle_timeout(Duration::from_nanos(bus.now));
            }
        }
        self.drain(bus, history, directory);
    }

    fn watch(&mut self, bus: &mut Bus) {
        let member = self.caller.member();
        bus.send(self.node(), member, Body::Watch { since: self.map.epoch });
    }

    pub(crate) fn handle_body(
        &mut self,
        bus: &mut Bus,
        history: &mut History,
        directory: &Directory,
        from: Node,
        body: Body,
    ) {
        let now = Duration::from_nanos(bus.now);
        match body {
            Body::Map(map) => {
                self.map_at = bus.now;
                let missed = self.profile.missed_maps > 0 && bus.rng.chance(self.profile.missed_maps);
                if map.epoch > self.map.epoch && !missed {
                    self.map = map;
                    if let AttachState::Working { core } = &mut self.attach_state {
                        core.handle_map(now, Arc::clone(&self.map));
                    }
                }
            }
            Body::Answer { session, seq, reply } => self.answered(bus, session, seq, &reply),
            Body::NotTaken => self.caller.switch_member(),
            Body::FenceHolds { ask, holds } if holds && ask == self.ask => self.begin(bus),
            Body::Dialled { link } => {
                let found = self.links.iter_mut().find(|(_, known)| known.serial == link && !known.up);
                if let (Some((osd, link)), AttachState::Working { core }) = (found, &mut self.attach_state) {
                    link.up = true;
                    core.handle_link_up(now, *osd);
                }
            }
            Body::Reply { link, reply, is_denial } => {
                self.check_replay(bus, &reply);
                self.count_stale_reply(bus, &reply);
                let osd = self.links.iter().find(|(_, known)| known.serial == link && known.up).map(|(osd, _)| *osd);
                if let (Some(osd), AttachState::Working { core }) = (osd, &mut self.attach_state) {
                    core.handle_reply(now, osd, reply);
                    // The core ignores the refusal of a request that it no longer waits for.
                    if is_denial && core.fatal().is_some() && !self.revocation.expected {
                        self.breach = Some(format!("{osd} denied a request of a valid attachment"));
                    }
                }
            }
            _ => {
                let _ = from;
            }
        }
        self.drain(bus, history, directory);
    }

    fn answered(&mut self, bus: &mut Bus, session: u128, seq: u64, reply: &CommandReply) {
        let asked = self.caller.answered(session, seq);
        if let (Some(Asked::Tenant), Some(tenant)) = (asked, &self.tenant) {
            tenant.give(TenantResponse::Answer(reply.result.clone().map(Box::new)));
        }
        if asked == Some(Asked::Snapshot) {
            self.taking = false;
        }
        if asked != Some(Asked::Attach) || !matches!(self.attach_state, AttachState::Asking) {
            return;
        }
        match &reply.result {
            Some(Answer::Attach(reply)) => {
                bus.say(|| format!("client {} attached g{} at e{}", self.index, reply.generation, reply.epoch));
                self.attach_state = AttachState::Fencing { reply: Box::new(reply.clone()) };
            }
            other => self.failure = Some(format!("attach was refused: {other:?}")),
        }
    }

    /// Starts I/O, now that the fence is in effect.
    fn begin(&mut self, bus: &mut Bus) {
        let AttachState::Fencing { reply } = &self.attach_state else { return };
        let Some(volume) = reply.volume.as_ref() else { return };
        let config = Config {
            session: SessionId(self.session),
            volume: volume.data_id(),
            pool: PoolId(volume.pool),
            generation: Generation(reply.generation),
            min_epoch: Epoch(reply.epoch),
            size: volume.size,
            object_size: volume.object_size,
            snap_context: SnapId(volume.snap_context),
            view: self.view,
            parents: volume.parents.iter().map(parent_of).collect(),
            read_only: false,
            max_ops: 64,
            max_bytes: 16 << 20,
            max_requests: 64,
            backing_size: 0,
            ciphers: encryption::ciphers(volume.data_id(), volume.key_id, &volume.parents),
            timing: Timing { resend: Duration::from_secs(2), ..Timing::default() },
        };
        bus.say(|| format!("client {} starts I/O under g{}", self.index, reply.generation));
        (self.generation, self.encrypts) = (reply.generation, volume.key_id != 0);
        (self.inherits, self.copying) = (!config.parents.is_empty(), None);
        let mut core = Box::new(Core::new(config, bus.rng.next()));
        core.handle_map(Duration::from_nanos(bus.now), Arc::clone(&self.map));
        self.links.clear();
        self.ops.clear();
        self.attach_state = AttachState::Working { core };
        if let Some(tenant) = &self.tenant {
            return tenant.give(TenantResponse::Nothing);
        }
        self.took_over = true;
        for _ in 0..WINDOW {
            let pause = bus.rng.below(20 * MS);
            bus.after(pause, Event::Work { client: self.index });
        }
    }

    pub(crate) fn handle_reset(&mut self, bus: &mut Bus, history: &mut History, directory: &Directory, peer: Node) {
        let Node::Osd(index) = peer else { return };
        let osd = directory.index.iter().rev().find(|(_, i)| **i == index).map(|(osd, _)| *osd);
        if let (Some(osd), AttachState::Working { core }) = (osd, &mut self.attach_state)
            && let Some(link) = self.links.get_mut(&osd)
        {
            link.up = false;
            core.handle_link_down(Duration::from_nanos(bus.now), osd);
        }
        self.drain(bus, history, directory);
    }

    fn dial(&mut self, bus: &mut Bus, directory: &Directory, osd: OsdId) {
        self.serial += 1;
        self.links.insert(osd, Link { serial: self.serial, up: false, client: self.handshake() });
        if let Some(index) = directory.index.get(&osd) {
            bus.send(self.node(), Node::Osd(*index), Body::Dial { osd, link: self.serial });
        }
    }

    fn drain(&mut self, bus: &mut Bus, history: &mut History, directory: &Directory) {
        loop {
            let AttachState::Working { core } = &mut self.attach_state else { return };
            let Some(output) = core.poll_output() else { break };
            match output {
                Output::Connect { osd, .. } => self.dial(bus, directory, osd),
                Output::Disconnect { osd } => {
                    self.links.remove(&osd);
                }
                Output::Send { to, request } => {
                    let link =
                        self.links.get(&to).filter(|link| link.up).map(|link| (link.serial, Arc::clone(&link.client)));
                    if let (Some((link, client)), Some(index)) = (link, directory.index.get(&to)) {
                        self.probe(bus, directory, to, &request);
                        let stale = self.stale_copy(bus.now, &request);
                        for request in std::iter::once(request).chain(stale) {
                            let body = Body::Request { link, client: Arc::clone(&client), request: Box::new(request) };
                            bus.send(self.node(), Node::Osd(*index), body);
                        }
                    }
                }
                Output::Fetch { .. } => unreachable!("these volumes have no backing"),
                Output::Drained { snapshot } => {
                    bus.stats.sometimes("a snapshot is taken between writes");
                    let Some(volume) = self.volume else { continue };
                    bus.say(|| format!("client {} has no writes in flight before {snapshot} of {volume}", self.index));
                    self.taken.push((volume, snapshot, bus.now));
                    let (volume, generation, snapshot) = (volume.0, self.generation, snapshot.0);
                    let request = ReportDrainedRequest { mutation: None, volume, generation, snapshot };
                    self.caller.call(bus, Payload::ReportDrained(request), Asked::Other);
                }
                Output::Done { op, result } => self.done(bus, history, op, result),
            }
        }
        let AttachState::Working { core } = &mut self.attach_state else { return };
        core.invariants();
        if core.fatal().is_some() {
            bus.say(|| format!("client {} is fenced", self.index));
            let seen = if self.views { "a snapshot goes while it is read" } else { "a session is fenced" };
            bus.stats.sometimes(seen);
            if self.views {
                self.sweep.clear();
                self.ops.clear();
            }
            self.attach_state = AttachState::Nothing;
            self.volume = None;
            self.links.clear();
            return;
        }
        if let Some(due) = core.poll_timeout() {
            let at = due.as_nanos() as u64;
            if self.timer_at.is_none_or(|set| at < set) {
                self.timer_at = Some(at);
                self.timer_serial += 1;
                bus.at(at, Event::Timer { at: self.node(), boot: 1, serial: self.timer_serial });
            }
        }
    }
}

/// The clients of the plan, one that reads snapshots, and one for clones where there are any.
pub(crate) fn clients_of(options: &Options, profile: &Profile) -> Vec<ClientHost> {
    let last = options.clients + usize::from(profile.clones);
    let all = (0..=last).map(|index| ClientHost::new(index, options.members, profile.clone()));
    let mut clients = all.collect::<Vec<_>>();
    clients[options.clients].views = true;
    clients
}
