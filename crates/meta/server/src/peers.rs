//! Connections between members: one outgoing stream per peer, with a bounded queue. A message is dropped if the queue is full
//! or the stream is broken. Raft retransmits what matters, and is notified so that it slows down.
//!
//! Links follow the membership. A member that lags may not know a newly added peer yet, and then takes the peer's address
//! from its hello.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_meta_core::upgrade::Build;
use cairn_proto::meta::{MemberRecord, MembersRecord};
use cairn_proto::meta_raft::raft_client::RaftClient;
use cairn_proto::meta_raft::{Hello, PeerFrame, PeerMessage};
use cairn_types::ClusterVersion;
use hyper_util::client::legacy::connect::HttpConnector;
use prost::Message;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use crate::clock;
use crate::driver::FromPeer;
use crate::gateway::Gateway;
use crate::identity::{Identity, Verdict, too_old};

/// Messages that wait for one peer.
const QUEUE: usize = 4096;
/// Messages of one frame, and about how many bytes.
const FRAME_MESSAGES: usize = 256;
const FRAME_BYTES: usize = 1 << 20;
/// Frames buffered per stream.
const FRAMES: usize = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection closes when sent data stays unacknowledged for this long. A stream sends every second, so the kernel detects
/// a partition without pings. Pings detect a paused process.
const UNACKNOWLEDGED: Duration = Duration::from_secs(4);
const PING_EVERY: Duration = Duration::from_secs(30);
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_LAST: Duration = Duration::from_millis(1000);
/// An idle stream sends an empty frame at the first tick after this long.
const QUIET: Duration = Duration::from_millis(800);
/// Information from a peer that is older than this may be stale.
const LATELY: Duration = Duration::from_millis(1500);
/// The largest frame that is accepted: an entry may be as large as a command, and a frame holds one at least.
pub(crate) const MAX_FRAME_BYTES: usize = 16 << 20;
/// A member counts as reachable for this many election timeouts after it was last heard.
pub(crate) const REACHABLE_ELECTIONS: u32 = 4;
/// The most peers that are known only from their hello.
const MAX_UNKNOWN_PEERS: usize = 8;
/// How much of the name of a peer's build is kept.
const MAX_BUILD_CHARS: usize = 256;

/// The connection to one peer.
struct Link {
    queue: mpsc::Sender<PeerMessage>,
    channel: Channel,
    address: String,
    heard: Option<Instant>,
    /// When something was queued last.
    said: Instant,
    /// The applied index that it last reported.
    applied: u64,
    /// The leader that it last reported.
    leader: u64,
    /// Its clock minus ours, from its last timestamped frame.
    skew_ms: i64,
    /// As of its last greeting.
    build: Option<Build>,
    /// The cluster version that its directory requires, as it last said.
    required: ClusterVersion,
    /// Ends its task; dropped with the link.
    _end: tokio_util::sync::DropGuard,
}

/// A link whose task is to be started.
struct NewLink {
    to: u64,
    channel: Channel,
    address: String,
    queue: mpsc::Receiver<PeerMessage>,
    end: CancellationToken,
}

struct State {
    identity: Identity,
    links: BTreeMap<u64, Link>,
    fresh: Vec<NewLink>,
    /// The addresses used until the member list is recorded: as configured, or as of this member's first start.
    beginning: BTreeMap<u64, String>,
}

/// The other members.
pub(crate) struct Peers {
    me: u64,
    state: Mutex<State>,
    changed: Notify,
    beat: Notify,
    /// A member that is silent for this long counts as unreachable.
    timeout: Duration,
    pub(crate) credentials: Option<Arc<Credentials>>,
}

impl State {
    fn is_member(&self, id: u64) -> bool {
        let members = &self.identity.members.members;
        members.iter().any(|m| m.id == id) || members.is_empty() && self.beginning.contains_key(&id)
    }

    /// Peers whose directory ids are remembered, but that are not in the local member list.
    fn unknown_peers(&self) -> Vec<u64> {
        self.identity
            .peers
            .keys()
            .copied()
            .filter(|id| !self.is_member(*id) && !self.identity.is_removed(*id))
            .collect()
    }

    fn removed_peers(&self) -> Vec<u64> {
        self.identity.peers.keys().copied().filter(|id| self.identity.is_removed(*id)).collect()
    }
}

impl Peers {
    pub(crate) fn new(
        identity: Identity,
        beginning: BTreeMap<u64, String>,
        timeout: Duration,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        let me = identity.id;
        let state = State { identity, links: BTreeMap::new(), fresh: Vec::new(), beginning };
        let peers =
            Self { me, state: Mutex::new(state), changed: Notify::new(), beat: Notify::new(), timeout, credentials };
        peers.settle(&mut peers.state());
        peers
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing is left half done under this lock, so a panic elsewhere does not spoil what it guards.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the member list. The link task updates the links, because connections belong to its runtime.
    pub(crate) fn know(&self, members: MembersRecord) {
        self.state().identity.members = members;
        self.changed.notify_one();
    }

    /// Records whether a joint configuration is in force.
    pub(crate) fn in_joint(&self, joint: bool) {
        let changed = std::mem::replace(&mut self.state().identity.joint, joint) != joint;
        if changed {
            self.changed.notify_one();
        }
    }

    /// Adds and removes links to match the member list.
    fn settle(&self, state: &mut State) {
        let wanted: BTreeMap<u64, String> = match state.identity.members.members.is_empty() {
            true => state.beginning.clone(),
            false => {
                let members = &state.identity.members;
                let leaving = members.leaving.iter().filter(|_| state.identity.joint);
                let all = leaving.chain(&members.members);
                all.map(|m| (m.id, m.address.clone())).collect()
            }
        };
        let next_id = state.identity.members.next_id;
        state.links.retain(|id, link| match wanted.get(id) {
            Some(address) => *address == link.address,
            None => *id >= next_id,
        });
        for (id, address) in wanted {
            if id != self.me && !state.links.contains_key(&id) {
                self.open(state, id, address);
            }
        }
        if let Some(mine) = state.identity.members.members.iter().find(|m| m.id == self.me) {
            state.identity.address = mine.address.clone();
        }
    }

    fn open(&self, state: &mut State, to: u64, address: String) {
        let endpoint = match Endpoint::from_shared(format!("http://{address}")) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                tracing::warn!(member = to, address, %error, "cannot connect to another metadata member: its address is invalid");
                return;
            }
        };
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(UNACKNOWLEDGED);
        let channel = cairn_identity::grpc::channel_over(&endpoint, connector(), self.credentials.clone());
        let (end, (sender, queue)) = (CancellationToken::new(), mpsc::channel(QUEUE));
        state.fresh.push(NewLink { to, channel: channel.clone(), address: address.clone(), queue, end: end.clone() });
        let link = Link {
            queue: sender,
            channel,
            address,
            heard: None,
            said: Instant::now(),
            applied: 0,
            leader: 0,
            skew_ms: 0,
            build: None,
            required: ClusterVersion::FIRST,
            _end: end.drop_guard(),
        };
        state.links.insert(to, link);
        self.changed.notify_one();
    }

    /// Queues a message; a full queue drops it.
    pub(crate) fn send(&self, to: u64, message: PeerMessage) {
        let queue = self.state().links.get_mut(&to).map(|link| {
            link.said = Instant::now();
            link.queue.clone()
        });
        if let Some(queue) = queue {
            let _ = queue.try_send(message);
        }
    }

    /// Queues an empty frame on idle links. The driver calls this, so peers notice when it is blocked on its disk.
    pub(crate) fn send_keepalives(&self) {
        for link in self.state().links.values_mut().filter(|link| link.said.elapsed() >= QUIET) {
            link.said = Instant::now();
            let _ = link.queue.try_send(PeerMessage::default());
        }
    }

    /// Signals that the driver has queued the messages of its ticks.
    pub(crate) fn note_beat(&self) {
        self.beat.notify_waiters();
    }

    /// Waits for the next such signal, for which the links' thread wakes anyway.
    pub(crate) async fn next_beat(&self) {
        self.beat.notified().await;
    }

    /// A connection to a member, for calls.
    pub(crate) fn channel(&self, member: u64) -> Option<Channel> {
        self.state().links.get(&member).map(|link| link.channel.clone())
    }

    /// Where another member is reached; empty where that is not known.
    pub(crate) fn address(&self, member: u64) -> String {
        self.state().links.get(&member).map(|link| link.address.clone()).unwrap_or_default()
    }

    /// Records that the member responded.
    fn heard_from(&self, member: u64) {
        if let Some(link) = self.state().links.get_mut(&member) {
            link.heard = Some(Instant::now());
        }
    }

    /// Records a frame from a member. After a power failure, its applied index may be a little lower than it reported.
    pub(crate) fn hear(&self, member: u64, frame: &PeerFrame) {
        let mut state = self.state();
        let synced = state.identity.synced.entry(member).or_default();
        *synced = frame.synced.max(*synced);
        if let Some(link) = state.links.get_mut(&member) {
            link.heard = Some(Instant::now());
            (link.applied, link.leader) = (frame.applied, frame.leader);
            link.required = ClusterVersion::from_wire(frame.required_version);
            if frame.now_ms != 0 {
                link.skew_ms = frame.now_ms as i64 - clock::now_ms() as i64;
            }
        }
    }

    /// The leader that another member has lately said it hears, counting only frames of the last `within`; 0: none.
    pub(crate) fn leader_of_others(&self, within: Duration) -> u64 {
        let lately = |link: &&Link| link.heard.is_some_and(|at| at.elapsed() < LATELY.min(within));
        let state = self.state();
        let leaders = state.links.values().filter(lately).map(|link| link.leader);
        leaders.filter(|leader| *leader != self.me).max().unwrap_or(0)
    }

    /// `leader`, if this member still hears it; otherwise 0. raft names a dead leader for up to two election timeouts.
    fn if_heard(&self, leader: u64) -> u64 {
        let election = self.timeout / REACHABLE_ELECTIONS;
        let heard = |link: &Link| link.heard.is_some_and(|at| at.elapsed() < election);
        if leader == self.me || self.state().links.get(&leader).is_some_and(heard) { leader } else { 0 }
    }

    /// The builds of the members that are reachable, and of this one.
    pub(crate) fn builds(&self) -> BTreeMap<u64, Build> {
        let state = self.state();
        let reachable = state.links.iter().filter(|(_, link)| link.heard.is_some_and(|at| at.elapsed() < self.timeout));
        let others = reachable.filter_map(|(id, link)| Some((*id, link.build.clone()?)));
        others.chain([(self.me, state.identity.build.clone())]).collect()
    }

    /// The highest cluster version that another member's directory requires.
    pub(crate) fn highest_required(&self) -> ClusterVersion {
        self.state().links.values().map(|link| link.required).max().unwrap_or_default()
    }

    /// The peers that have applied the log through `index`.
    pub(crate) fn have_applied(&self, index: u64) -> Vec<u64> {
        self.state().links.iter().filter(|(_, link)| link.applied >= index).map(|(id, _)| *id).collect()
    }

    /// The peers' clock offsets from this member, as of their last frames.
    pub(crate) fn skews(&self) -> Vec<(u64, i64)> {
        self.state().links.iter().map(|(id, link)| (*id, link.skew_ms)).collect()
    }

    /// Whether a member was heard from recently. Always true for this member.
    pub(crate) fn is_reachable(&self, member: u64) -> bool {
        let lately = |link: &Link| link.heard.is_some_and(|at| at.elapsed() < self.timeout);
        member == self.me || self.state().links.get(&member).is_some_and(lately)
    }

    /// The number of reachable voters, including this member.
    pub(crate) fn reachable(&self) -> usize {
        self.members().iter().filter(|m| !m.learner && self.is_reachable(m.id)).count()
    }

    /// The number of voters, including this member.
    pub(crate) fn count(&self) -> usize {
        self.members().iter().filter(|m| !m.learner).count()
    }

    /// The members as far as they are known here.
    pub(crate) fn members(&self) -> Vec<MemberRecord> {
        let state = self.state();
        match state.identity.members.members.is_empty() {
            false => state.identity.members.members.clone(),
            true => {
                let named = |(id, address): (&u64, &String)| MemberRecord {
                    id: *id,
                    address: address.clone(),
                    learner: !state.identity.genesis.contains(id),
                    ..MemberRecord::default()
                };
                state.beginning.iter().map(named).collect()
            }
        }
    }

    /// This member's hello.
    pub(crate) fn hello(&self, to: u64, gateway: &Gateway) -> Hello {
        self.current(gateway).identity.hello(to, gateway.progress().synced)
    }

    /// The state, with the version that the directory requires now.
    fn current(&self, gateway: &Gateway) -> MutexGuard<'_, State> {
        let mut state = self.state();
        state.identity.required = gateway.progress().required;
        state
    }

    /// How many log batches each of the others had synced, as last heard.
    pub(crate) fn synced(&self) -> BTreeMap<u64, u64> {
        let state = self.state();
        let of_members = |(id, _): &(&u64, &u64)| !state.identity.is_removed(**id);
        state.identity.synced.iter().filter(of_members).map(|(id, synced)| (*id, *synced)).collect()
    }

    /// Sets the cluster's id.
    pub(crate) fn set_cluster_id(&self, cluster: uuid::Uuid) {
        self.state().identity.cluster = cluster;
    }

    /// Whether a member was removed from the cluster.
    pub(crate) fn is_removed(&self, member: u64) -> bool {
        self.state().identity.is_removed(member)
    }

    /// Admits an incoming peer, and checks that its directory is not an older copy. Not for outgoing connections: there,
    /// frames on the peer's own stream may overtake its hello.
    pub(crate) async fn admit_caller(&self, hello: &Hello, gateway: &Gateway) -> Result<(), Refused> {
        self.admit(hello, gateway).await?;
        let older = self.state().identity.older_copy(hello);
        older.map_or(Ok(()), |(synced, words)| Err(Refused { words, end: Some(Exclusion::OlderCopy { synced }) }))
    }

    /// Checks a peer's hello, and saves the directory id of a new peer.
    pub(crate) async fn admit(&self, hello: &Hello, gateway: &Gateway) -> Result<(), Refused> {
        let verdict = self.current(gateway).identity.judge(hello);
        match verdict {
            Verdict::Known => {}
            Verdict::Refused(words) => return Err(transient(words)),
            Verdict::Removed(words) => return Err(Refused { words, end: Some(Exclusion::Removed) }),
            Verdict::LostMemory(words) => return Err(Refused { words, end: Some(Exclusion::LostMemory) }),
            Verdict::Met { peer, directory } => {
                let unknown = self.state().unknown_peers();
                if unknown.len() >= MAX_UNKNOWN_PEERS && !self.state().is_member(peer) {
                    return Err(transient(
                        "too many peers that are not known here have connected to this metadata member",
                    ));
                }
                let gone = self.state().removed_peers();
                let saved = gateway.update_member(move |file| {
                    file.peers.retain(|id, _| !gone.contains(id));
                    file.peers.insert(peer, directory);
                    file.synced.remove(&peer);
                });
                saved.await.map_err(|error| transient(error.to_string()))?;
                let identity = &mut self.state().identity;
                identity.peers.insert(peer, directory);
                identity.synced.remove(&peer);
            }
        }
        let mut state = self.state();
        let (from, below_limit) = (hello.from, state.links.len() < MAX_UNKNOWN_PEERS + crate::gateway::MAX_MEMBERS);
        if below_limit && !state.links.contains_key(&from) && !hello.address.is_empty() {
            self.open(&mut state, from, hello.address.clone());
        }
        if let Some(link) = state.links.get_mut(&from) {
            let name = hello.build.chars().filter(|c| !c.is_control()).take(MAX_BUILD_CHARS).collect();
            link.build = Some(Build { name, supported: ClusterVersion::from_wire(hello.supported_version) });
        }
        Ok(())
    }
}

fn connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    // It is shared among the addresses of a name.
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_tcp_user_timeout(Some(UNACKNOWLEDGED));
    connector
}

/// Why a peer was rejected.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) words: String,
    /// `None` if the rejection is not permanent.
    pub(crate) end: Option<Exclusion>,
}

/// Why a member is permanently excluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exclusion {
    /// It was removed from the cluster.
    Removed,
    /// Its id is known with another directory.
    LostMemory,
    /// It had synced this many log batches, and now reports fewer.
    OlderCopy { synced: u64 },
}

/// Keeps a stream to each member alive until shutdown.
pub(crate) async fn run_links(
    peers: Arc<Peers>,
    gateway: Gateway,
    driver: mpsc::Sender<FromPeer>,
    shutdown: CancellationToken,
) {
    let mut links = JoinSet::new();
    loop {
        let fresh = {
            let mut state = peers.state();
            peers.settle(&mut state);
            std::mem::take(&mut state.fresh)
        };
        for link in fresh {
            let (peers, gateway, driver) = (Arc::clone(&peers), gateway.clone(), driver.clone());
            let (end, shutdown) = (link.end.clone(), shutdown.clone());
            links.spawn(async move {
                tokio::select! {
                    () = end.cancelled() => {}
                    () = shutdown.cancelled() => {}
                    () = run(peers, link, gateway, driver) => {}
                }
            });
        }
        tokio::select! {
            () = shutdown.cancelled() => break,
            () = peers.changed.notified() => {}
            Some(_) = links.join_next() => {}
        }
    }
    while links.join_next().await.is_some() {}
}

async fn run(peers: Arc<Peers>, mut link: NewLink, gateway: Gateway, driver: mpsc::Sender<FromPeer>) {
    let to = link.to;
    let mut client = RaftClient::new(link.channel.clone()).max_decoding_message_size(MAX_FRAME_BYTES);
    let (mut pause, mut complained) = (RETRY_FIRST, String::new());
    loop {
        let streamed = stream(&peers, to, &mut client, &mut link.queue, &gateway, &mut pause).await;
        let refused = streamed.err().unwrap_or_else(|| transient(""));
        if refused.words != complained {
            tracing::warn!(
                member = to, address = %link.address, error = %refused.words,
                "no Raft connection to another metadata member; retrying"
            );
            complained = refused.words;
        }
        if let Some(end) = refused.end {
            let _ = driver.send(FromPeer::Ended(end)).await;
        }
        // Queued messages will be stale by the time the stream reconnects.
        while link.queue.try_recv().is_ok() {}
        let _ = driver.send(FromPeer::Unreachable(to)).await;
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_LAST);
    }
}

fn transient(words: impl Into<String>) -> Refused {
    Refused { words: words.into(), end: None }
}

/// Runs one stream until it breaks, and returns the reason.
async fn stream(
    peers: &Peers,
    to: u64,
    client: &mut RaftClient<Channel>,
    queue: &mut mpsc::Receiver<PeerMessage>,
    gateway: &Gateway,
    pause: &mut Duration,
) -> Result<(), Refused> {
    let greeting = tokio::time::timeout(CONNECT_TIMEOUT * 2, client.greet(peers.hello(to, gateway)));
    let welcome = greeting.await.map_err(|_| transient("it does not answer"))?;
    let welcome = welcome.map_err(|status| transient(status.message()))?.into_inner();
    if !welcome.refused.is_empty() {
        let end = match (welcome.removed, welcome.lost_memory) {
            (true, _) => Some(Exclusion::Removed),
            // Its directory is intact: one of its later frames overtook the hello.
            (_, true) if (1..=gateway.progress().synced).contains(&welcome.remembered) => None,
            (_, true) => Some(Exclusion::LostMemory),
            _ => None,
        };
        return Err(Refused { words: welcome.refused, end });
    }
    // A permanent rejection of the peer applies to the peer, not to this member.
    let hello = welcome.hello.unwrap_or_default();
    let admitted = peers.admit(&hello, gateway).await;
    admitted.map_err(|refused| transient(refused.words))?;
    peers.heard_from(to);
    *pause = RETRY_FIRST;
    let (frames, receiver) = mpsc::channel(FRAMES);
    let first = PeerFrame { hello: Some(peers.hello(to, gateway)), ..status_frame(peers, gateway) };
    frames.send(first).await.map_err(|_| transient("the stream ended"))?;
    let sending = client.send(ReceiverStream::new(receiver));
    tokio::pin!(sending);
    tracing::debug!(member = to, "stream opened");
    loop {
        tokio::select! {
            ended = &mut sending => {
                return Err(transient(ended.err().map_or("the stream ended".to_owned(), |s| s.message().to_owned())));
            }
            frame = next_frame(peers, queue, gateway) => {
                let Some(frame) = frame else { return Ok(()) };
                // A finalize may have begun since the greeting.
                if let Some(reason) = too_old(&hello, gateway.progress().required) {
                    return Err(transient(reason));
                }
                tokio::select! {
                    ended = &mut sending => {
                        let words = ended.err().map_or("the stream ended".to_owned(), |s| s.message().to_owned());
                        return Err(transient(words));
                    }
                    sent = frames.send(frame) => sent.map_err(|_| transient("the stream ended"))?,
                }
            }
        }
    }
}

/// Takes the queued messages as one frame. `None`: the member is stopping.
async fn next_frame(peers: &Peers, queue: &mut mpsc::Receiver<PeerMessage>, gateway: &Gateway) -> Option<PeerFrame> {
    let first = queue.recv().await?;
    let mut bytes = first.encoded_len();
    let mut messages = vec![first];
    while messages.len() < FRAME_MESSAGES && bytes < FRAME_BYTES {
        let Ok(message) = queue.try_recv() else { break };
        bytes += message.encoded_len();
        messages.push(message);
    }
    messages.retain(|message| message.body.is_some());
    Some(PeerFrame { messages, ..status_frame(peers, gateway) })
}

/// A frame with this member's current status.
fn status_frame(peers: &Peers, gateway: &Gateway) -> PeerFrame {
    let (progress, leader) = (gateway.progress(), peers.if_heard(gateway.leadership().role.leader));
    let (applied, synced) = (progress.applied.index, progress.synced);
    let required_version = progress.required.to_wire();
    PeerFrame { now_ms: clock::now_ms(), applied, leader, synced, required_version, ..PeerFrame::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    fn member(id: u64) -> Peers {
        let addresses = (1..=3).map(|id| (id, format!("127.0.0.1:{id}"))).collect();
        Peers::new(crate::identity::tests::identity(id), addresses, ELECTION * REACHABLE_ELECTIONS, None)
    }

    /// Member 1 has led until now. Member 2 misses it after one election timeout, and member 3 would only after two.
    /// Returns whom member 2 takes for the others' leader one more election timeout later.
    async fn verdict(third_still_hears_it: bool) -> u64 {
        let (second, third) = (member(2), member(3));
        third.hear(1, &PeerFrame::default());
        for tick in 1..=20 {
            tokio::time::advance(ELECTION / 10).await;
            if third_still_hears_it {
                third.hear(1, &PeerFrame::default());
            }
            // The frame after these is late.
            if tick == 9 || tick == 17 && third_still_hears_it {
                second.hear(3, &PeerFrame { leader: third.if_heard(1), ..PeerFrame::default() });
            }
        }
        assert_eq!(third.if_heard(1), u64::from(third_still_hears_it), "what member 3 says from now on");
        second.leader_of_others(ELECTION / 2)
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_leader_is_not_taken_for_a_cut() {
        assert_eq!(verdict(false).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_another_member_hears_is() {
        assert_eq!(verdict(true).await, 1);
    }
}
