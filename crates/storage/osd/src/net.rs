//! The event loop's connections: inbound ones from clients and other OSDs, and one outbound connection to each peer OSD. A
//! pair of OSDs has one connection per direction, so they need not agree on which side dials.
//!
//! This module knows nothing about PGs. It turns readiness events into messages and messages into bytes, and reports refused
//! and broken peer connections. Messages queued for an OSD are dropped with the connection; the core resends them.

mod dial;
mod security;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use cairn_identity::Credentials;
use cairn_osd_core::{Client, ConnId, Time};
use cairn_rpc::{Address, Connection, ConnectionError, Event, Limits, Local, Reading};
use cairn_types::io::{ClientReply, ClientRequest};
use cairn_types::map::ClusterMap;
use cairn_types::peer::PeerMessage;
use cairn_types::security::Security;
use cairn_types::{Incarnation, OsdId};
use cairn_wire::{CloseReason, FEATURE_ENCRYPTION, FEATURE_TLS, Hello, Identity, Message, PayloadCheck};
use mio::{Interest, Registry, Token};

use self::dial::is_refusal;
use crate::socket::{Listener, Readable, Socket};

/// The first poll token for connections. Lower ones belong to the waker and the listeners.
const FIRST_CONNECTION_TOKEN: usize = 1024;

/// Maximum number of client connections, since each may hold buffers. OSDs do not count.
const MAX_CLIENTS: usize = 4096;

/// Extra slots for connections that have not finished the handshake, since they may come from OSDs.
const MAX_HANDSHAKES: usize = 256;

/// Delay before `accept` is retried after it failed.
const ACCEPT_RETRY_MS: u64 = 500;

/// An inbound connection that has not identified itself within this time is closed to free its slot.
const HANDSHAKE_TIMEOUT_MS: u64 = 10_000;

/// Maximum number of messages queued for an OSD while its connection opens.
const MAX_WAITING: usize = 4096;

/// An incompatible peer keeps dialling, so it is logged at most this often.
const MISMATCH_LOG_MS: u64 = 10_000;

/// A network event for the core.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// A client's request, and what its connection's handshake has established.
    Request(ConnId, ClientRequest, Arc<Client>),
    /// An OSD's message.
    Peer(OsdId, Incarnation, PeerMessage),
    /// The connection to an OSD broke.
    PeerLost(OsdId),
    /// An OSD refused the connection.
    PeerRefused(OsdId),
    /// A client's connection is gone: its requests get no replies.
    ClientGone(ConnId),
}

/// All connections.
pub(crate) struct Network {
    registry: Registry,
    listeners: Vec<Listener>,
    local: Local,
    next: usize,
    connections: BTreeMap<usize, Open>,
    peers: BTreeMap<OsdId, Peer>,
    /// Connections that used up their read budget before they were drained.
    unfinished: VecDeque<usize>,
    /// Connections with newly queued output to flush.
    unsent: Vec<usize>,
    /// Empty between reads; kept to reuse its allocation.
    events: Vec<Event>,
    /// Accepted connections and their handshake deadlines, earliest first.
    handshakes: VecDeque<(Time, usize)>,
    /// Number of connections that belong to clients or have not identified themselves.
    client_slots: usize,
    /// When to retry a failed `accept`. No readiness event will announce the pending connections again.
    accept_retry_at: Option<Time>,
    next_mismatch_log: Time,
    credentials: Option<Arc<Credentials>>,
    map: Arc<ClusterMap>,
    /// A copy of the map's policy, which handshakes share.
    security: Arc<Security>,
    policy_grace_until: Time,
    /// Inbound connections with input for a TLS handshake.
    ready_handshakes: BTreeSet<usize>,
    next_refusal_log: Time,
}

struct Open {
    socket: Socket,
    connection: Connection,
    side: Side,
    /// Set with [`Side::Client`].
    client: Option<Arc<Client>>,
    /// Registered for writability.
    writing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    /// Accepted, but no hello received yet.
    Unknown,
    Client,
    PeerIn(OsdId, Incarnation),
    PeerOut(OsdId),
}

impl Side {
    fn uses_client_slot(self) -> bool {
        matches!(self, Self::Unknown | Self::Client)
    }
}

struct Peer {
    addresses: Vec<Address>,
    incarnation: Incarnation,
    state: Dial,
    failures: u32,
    waiting: VecDeque<PeerMessage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dial {
    Idle { not_before: Time },
    Dialling { token: usize, deadline: Time },
    Open { token: usize },
}

impl Network {
    pub(crate) fn new(
        registry: Registry,
        mut listeners: Vec<Listener>,
        local: Local,
        credentials: Option<Arc<Credentials>>,
    ) -> io::Result<Self> {
        for (at, listener) in listeners.iter_mut().enumerate() {
            listener.register(&registry, Token(at + 1))?;
        }
        Ok(Self {
            registry,
            listeners,
            local,
            next: FIRST_CONNECTION_TOKEN,
            connections: BTreeMap::new(),
            peers: BTreeMap::new(),
            unfinished: VecDeque::new(),
            unsent: Vec::new(),
            events: Vec::new(),
            handshakes: VecDeque::new(),
            client_slots: 0,
            accept_retry_at: None,
            next_mismatch_log: Time(0),
            credentials,
            map: Arc::default(),
            security: Arc::default(),
            policy_grace_until: Time(0),
            ready_handshakes: BTreeSet::new(),
            next_refusal_log: Time(0),
        })
    }

    /// Follows the peers' addresses and incarnations, and the security policy. A new incarnation gets a new connection.
    pub(crate) fn handle_map(&mut self, now: Time, map: &Arc<ClusterMap>, arrivals: &mut Vec<Arrival>) {
        self.local.epoch = map.epoch;
        self.map = Arc::clone(map);
        let (own, mut known) = (self.local.osd, BTreeMap::new());
        for entry in map.osds.values().filter(|osd| osd.id != own && !map.is_dead(osd.id, osd.incarnation)) {
            let (osd, incarnation) = (entry.id, entry.incarnation);
            let addresses: Vec<Address> = entry.addresses.iter().filter_map(|text| text.parse().ok()).collect();
            let same = |peer: &Peer| peer.incarnation == incarnation && peer.addresses == addresses;
            match self.peers.remove(&osd) {
                Some(peer) if same(&peer) => known.insert(osd, peer),
                other => {
                    if let Some(peer) = other {
                        self.drop_dialled(&peer);
                    }
                    let state = Dial::Idle { not_before: Time(0) };
                    known.insert(osd, Peer { addresses, incarnation, state, failures: 0, waiting: VecDeque::new() })
                }
            };
        }
        for peer in std::mem::replace(&mut self.peers, known).into_values() {
            self.drop_dialled(&peer);
        }
        self.follow_policy(now, arrivals);
    }

    /// Queues a message for an OSD, and dials it if necessary.
    pub(crate) fn send(&mut self, now: Time, to: OsdId, message: PeerMessage, arrivals: &mut Vec<Arrival>) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        match peer.state {
            Dial::Open { token } => {
                let open = self.connections.get_mut(&token).expect("an open peer has its connection");
                self.unsent.extend((!open.connection.wants_write()).then_some(token));
                if open.connection.queue(&Message::from(message)).is_err() {
                    // The queue is full because the peer does not read. Lost messages are resent on the next connection.
                    self.fail_peer(now, to, arrivals);
                }
            }
            Dial::Dialling { .. } => wait(&mut peer.waiting, message),
            Dial::Idle { not_before } => {
                wait(&mut peer.waiting, message);
                if now >= not_before {
                    self.dial(now, to, arrivals);
                }
            }
        }
    }

    /// Queues a reply; without its connection it is dropped, and the client resends.
    pub(crate) fn reply(&mut self, conn: ConnId, reply: ClientReply, arrivals: &mut Vec<Arrival>) {
        let token = conn.0 as usize;
        let Some(open) = self.connections.get_mut(&token) else { return };
        self.unsent.extend((!open.connection.wants_write()).then_some(token));
        if open.connection.queue(&Message::from(reply)).is_err() {
            tracing::warn!(connection = conn.0, "closing connection: client does not read its replies");
            self.close(token);
            arrivals.push(Arrival::ClientGone(conn));
        }
    }

    /// Writes everything queued in this iteration. What does not fit is sent when the socket becomes writable.
    pub(crate) fn flush(&mut self, now: Time, arrivals: &mut Vec<Arrival>) {
        while let Some(token) = self.unsent.pop() {
            self.write(now, token, arrivals);
        }
    }

    /// Handles one readiness event.
    pub(crate) fn handle_ready(&mut self, now: Time, event: &mio::event::Event, arrivals: &mut Vec<Arrival>) {
        let token = event.token().0;
        if token < FIRST_CONNECTION_TOKEN {
            self.accept(now, token - 1);
            return;
        }
        if event.is_writable() {
            self.writable(now, token, arrivals);
        }
        let ended = event.is_read_closed() || event.is_error();
        if !event.is_readable() && !ended {
            return;
        }
        let is_accepting = |open: &Open| open.side == Side::Unknown && open.connection.is_handshaking();
        if self.connections.get(&token).is_some_and(is_accepting) {
            self.ready_handshakes.insert(token);
        } else {
            self.read(now, token, ended, arrivals);
        }
    }

    /// Continues reading from connections that used up their budget, and TLS handshakes. Returns whether work remains.
    pub(crate) fn handle_unfinished(&mut self, now: Time, arrivals: &mut Vec<Arrival>) -> bool {
        for _ in 0..self.unfinished.len() {
            let Some(token) = self.unfinished.pop_front() else { break };
            self.read(now, token, true, arrivals);
        }
        self.continue_handshakes(now, arrivals);
        !self.unfinished.is_empty() || !self.ready_handshakes.is_empty()
    }

    /// Expires dials and handshakes, redials peers that have queued messages, and retries `accept`.
    pub(crate) fn handle_timeout(&mut self, now: Time, arrivals: &mut Vec<Arrival>) {
        if self.accept_retry_at.take_if(|at| *at <= now).is_some() {
            (0..self.listeners.len()).for_each(|listener| self.accept(now, listener));
        }
        while let Some((_, token)) = self.handshakes.pop_front_if(|(until, _)| *until <= now) {
            if self.connections.get(&token).is_some_and(|open| open.side == Side::Unknown) {
                tracing::info!("closing connection: handshake timed out");
                self.close(token);
            }
        }
        let due: Vec<OsdId> =
            self.peers.iter().filter(|(_, peer)| peer.due().is_some_and(|at| at <= now)).map(|(osd, _)| *osd).collect();
        for osd in due {
            match self.peers[&osd].state {
                Dial::Dialling { .. } => self.fail_peer(now, osd, arrivals),
                Dial::Idle { .. } => self.dial(now, osd, arrivals),
                Dial::Open { .. } => {}
            }
        }
    }

    /// When [`Self::handle_timeout`] is due.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let handshake = self.handshakes.front().map(|(until, _)| *until);
        self.peers.values().filter_map(Peer::due).chain(handshake).chain(self.accept_retry_at).min()
    }

    fn accept(&mut self, now: Time, listener: usize) {
        loop {
            let socket = match self.listeners[listener].accept() {
                Ok(socket) => socket,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // An aborted connection does not affect those queued behind it.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    tracing::warn!(%error, "OSD cannot accept connections; retrying");
                    self.accept_retry_at = Some(now.plus_ms(ACCEPT_RETRY_MS));
                    return;
                }
            };
            if self.client_slots >= MAX_CLIENTS + MAX_HANDSHAKES {
                tracing::warn!(
                    connections = self.client_slots,
                    "rejecting connection: too many clients and pending handshakes"
                );
                continue;
            }
            let credentials = self.credentials.as_ref().filter(|_| matches!(socket, Socket::Tcp(_)));
            // Credentials that were never usable have not let this OSD register either.
            let connection = match credentials.and_then(|credentials| credentials.current().ok().flatten()) {
                Some(identity) => Connection::accept_either(self.local, Limits::default(), identity),
                None => Connection::accept(self.local, Limits::default()),
            };
            match self.open(socket, connection, Side::Unknown) {
                Ok(token) => self.handshakes.push_back((now.plus_ms(HANDSHAKE_TIMEOUT_MS), token)),
                Err(error) => {
                    tracing::warn!(%error, "cannot register connection for polling; the incoming connection is dropped")
                }
            }
        }
    }

    fn open(&mut self, mut socket: Socket, connection: Connection, side: Side) -> io::Result<usize> {
        let token = self.next;
        self.next += 1;
        let dialled = matches!(side, Side::PeerOut(_));
        let interest = if dialled { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        self.registry.register(&mut socket, Token(token), interest)?;
        self.connections.insert(token, Open { socket, connection, side, client: None, writing: dialled });
        self.client_slots += usize::from(side.uses_client_slot());
        Ok(token)
    }

    fn writable(&mut self, now: Time, token: usize, arrivals: &mut Vec<Arrival>) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        if let (Side::PeerOut(osd), Err(error)) = (open.side, open.socket.connected()) {
            if is_refusal(&error) {
                arrivals.push(Arrival::PeerRefused(osd));
            }
            self.fail_peer(now, osd, arrivals);
            return;
        }
        self.write(now, token, arrivals);
    }

    fn write(&mut self, now: Time, token: usize, arrivals: &mut Vec<Arrival>) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        let result = open.connection.on_writable(&mut open.socket);
        if let Err(error) = result {
            self.over(now, token, &error, arrivals);
            return;
        }
        let more = open.connection.wants_write();
        if more != open.writing {
            let interest = if more { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
            if let Err(error) = self.registry.reregister(&mut open.socket, Token(token), interest) {
                self.over(now, token, &ConnectionError::Io(error), arrivals);
                return;
            }
            open.writing = more;
        }
    }

    fn read(&mut self, now: Time, token: usize, may_have_ended: bool, arrivals: &mut Vec<Arrival>) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        let mut events = std::mem::take(&mut self.events);
        let result = open.connection.on_readable(&mut Readable::new(&mut open.socket, may_have_ended), &mut events);
        // A welcome, or a step of the TLS handshake.
        self.unsent.extend((open.connection.wants_write() && !open.writing).then_some(token));
        for event in events.drain(..) {
            self.handle_event(now, token, event, arrivals);
        }
        self.events = events;
        match result {
            Ok(Reading::Drained) => {}
            Ok(Reading::More) => self.unfinished.push_back(token),
            Err(error) => self.over(now, token, &error, arrivals),
        }
    }

    fn handle_event(&mut self, now: Time, token: usize, event: Event, arrivals: &mut Vec<Arrival>) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        match (event, open.side) {
            (Event::Hello(Hello { identity: Identity::Osd { id, incarnation }, .. }), Side::Unknown)
                if self.peers.get(&id).is_some_and(|peer| incarnation < peer.incarnation) =>
            {
                tracing::info!(
                    osd = %id, %incarnation,
                    "rejecting connection from stale OSD incarnation: that OSD has restarted since"
                );
                self.close_with_reason(token, CloseReason::DeadIncarnation);
            }
            (Event::Hello(Hello { identity: Identity::Client { .. }, .. }), Side::Unknown)
                if self.client_slots > MAX_CLIENTS =>
            {
                tracing::warn!(limit = MAX_CLIENTS, "rejecting connection: too many clients");
                self.close_with_reason(token, CloseReason::TooManyConnections);
            }
            (Event::Hello(hello), Side::Unknown) => self.handle_hello(now, token, &hello),
            (Event::Welcome(welcome), Side::PeerOut(osd)) => {
                self.peer_opened(now, token, osd, welcome.incarnation, arrivals)
            }
            (Event::Message(Message::Request(request)), Side::Client) => {
                let client = open.client.clone().expect("it is set with the side");
                arrivals.push(Arrival::Request(ConnId(token as u64), request, client));
            }
            (Event::Message(Message::Peer(message)), Side::PeerIn(osd, incarnation)) => {
                arrivals.push(Arrival::Peer(osd, incarnation, message));
            }
            (event, side) => {
                tracing::warn!(?side, ?event, "closing connection: unexpected message");
                self.close(token);
                if side == Side::Client {
                    arrivals.push(Arrival::ClientGone(ConnId(token as u64)));
                }
            }
        }
    }

    fn handle_hello(&mut self, now: Time, token: usize, hello: &Hello) {
        let Some(origin) = self.connections.get(&token).map(Open::origin) else { return };
        let peer = match hello.identity {
            Identity::Osd { id, .. } => Some(id),
            Identity::Client { .. } => None,
        };
        if let Some(reason) = self.refusal(&origin, peer) {
            self.log_refusal(now, token, &reason);
            let is_old_build = reason == CloseReason::TlsRequired && hello.features & FEATURE_TLS == 0;
            let reason = if is_old_build { CloseReason::MissingFeatures { missing: FEATURE_TLS } } else { reason };
            return self.close_with_reason(token, reason);
        }
        let open = self.connections.get_mut(&token).expect("looked up above");
        open.side = match hello.identity {
            Identity::Client { volume, .. } => {
                let encrypts = hello.features & FEATURE_ENCRYPTION != 0;
                open.client = Some(Arc::new(Client { origin, volume, encrypts }));
                Side::Client
            }
            Identity::Osd { id, incarnation } => {
                self.client_slots -= 1;
                // The core verifies the payload, and has damaged data resent.
                open.connection.set_payload_check(PayloadCheck::ByReceiver);
                Side::PeerIn(id, incarnation)
            }
        };
    }

    fn over(&mut self, now: Time, token: usize, error: &ConnectionError, arrivals: &mut Vec<Arrival>) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        let side = open.side;
        tracing::debug!(?side, %error, "connection closed");
        if matches!(error, ConnectionError::Incompatible(_)) && now >= self.next_mismatch_log {
            self.next_mismatch_log = now.plus_ms(MISMATCH_LOG_MS);
            tracing::error!(?side, %error, "closing connection with an incompatible build");
        }
        // Try to send the close reason.
        let _ = open.connection.on_writable(&mut open.socket);
        if error.is_distrust() {
            self.log_refusal(now, token, error);
        }
        let planned = self.is_planned(now, error);
        let is_open = |osd| self.peers.get(&osd).is_some_and(|peer| peer.state == Dial::Open { token });
        match side {
            Side::PeerOut(osd) if planned && is_open(osd) => self.redial(now, osd, arrivals),
            Side::PeerOut(osd) => self.fail_peer(now, osd, arrivals),
            Side::PeerIn(osd, incarnation) => {
                self.close(token);
                // The close of an older incarnation's connection may be noticed late. It says nothing about the newer one.
                if !planned && self.peers.get(&osd).is_none_or(|peer| peer.incarnation <= incarnation) {
                    arrivals.push(Arrival::PeerLost(osd));
                }
            }
            Side::Client => {
                self.close(token);
                arrivals.push(Arrival::ClientGone(ConnId(token as u64)));
            }
            Side::Unknown => self.close(token),
        }
    }

    /// Closes a connection, and tries to tell the other side why.
    fn close_with_reason(&mut self, token: usize, reason: CloseReason) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        open.connection.close(reason);
        let _ = open.connection.on_writable(&mut open.socket);
        self.close(token);
    }

    fn close(&mut self, token: usize) {
        if let Some(mut open) = self.connections.remove(&token) {
            self.client_slots -= usize::from(open.side.uses_client_slot());
            let _ = self.registry.deregister(&mut open.socket);
        }
    }
}

impl Peer {
    fn due(&self) -> Option<Time> {
        match self.state {
            Dial::Dialling { deadline, .. } => Some(deadline),
            Dial::Idle { not_before } if !self.waiting.is_empty() => Some(not_before),
            Dial::Idle { .. } | Dial::Open { .. } => None,
        }
    }
}

/// Queues a message. A full queue drops its oldest message, which is the most likely to be obsolete.
fn wait(waiting: &mut VecDeque<PeerMessage>, message: PeerMessage) {
    if waiting.len() >= MAX_WAITING {
        waiting.clear();
    }
    waiting.push_back(message);
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;
    use std::path::Path;
    use std::time::Duration;

    use cairn_types::{Epoch, Generation, SessionId, VolumeId};
    use cairn_wire::{PROTOCOL, encode_hello};
    use mio::{Events, Poll};
    use uuid::Uuid;

    use super::*;

    const OWN: OsdId = OsdId(1);

    fn listening(socket: &Path) -> (Poll, Network) {
        let poll = Poll::new().unwrap();
        let listener = Listener::bind(&Address::Unix(socket.to_owned())).unwrap();
        let (incarnation, epoch) = (Incarnation(1), Epoch(1));
        let local = Local { cluster: Uuid::nil(), osd: OWN, incarnation, shards: 1, epoch, features: 0 };
        let network = Network::new(poll.registry().try_clone().unwrap(), vec![listener], local, None).unwrap();
        (poll, network)
    }

    fn dial(socket: &Path, identity: Identity) -> UnixStream {
        let cluster = Uuid::nil();
        let hello = Hello { versions: PROTOCOL, features: 0, required: 0, cluster, identity, to: OWN, shard: 0 };
        let mut stream = UnixStream::connect(socket).unwrap();
        stream.write_all(&encode_hello(&hello).head).unwrap();
        stream
    }

    #[test]
    fn clients_leave_a_place_for_osds() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("osd.sock");
        let (mut poll, mut network) = listening(&socket);
        network.client_slots = MAX_CLIENTS;
        let client = Identity::Client { session: SessionId(1), volume: VolumeId(1), generation: Generation(1) };
        let osd = Identity::Osd { id: OsdId(2), incarnation: Incarnation(1) };
        let _dialled = [dial(&socket, client), dial(&socket, osd)];
        let (mut events, mut arrivals) = (Events::with_capacity(8), Vec::new());
        while network.next < FIRST_CONNECTION_TOKEN + 2
            || network.connections.values().any(|open| open.side == Side::Unknown)
        {
            poll.poll(&mut events, Some(Duration::from_secs(60))).unwrap();
            assert!(!events.is_empty(), "nothing comes any more");
            events.iter().for_each(|event| network.handle_ready(Time(0), event, &mut arrivals));
        }
        let sides: Vec<Side> = network.connections.values().map(|open| open.side).collect();
        assert_eq!(sides, [Side::PeerIn(OsdId(2), Incarnation(1))]);
        assert_eq!(network.client_slots, MAX_CLIENTS, "a closed connection frees its slot");
    }

    #[test]
    fn an_end_that_comes_with_the_last_bytes_is_seen() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("osd.sock");
        let (mut poll, mut network) = listening(&socket);
        drop(dial(&socket, Identity::Osd { id: OsdId(2), incarnation: Incarnation(1) }));
        let (mut events, mut arrivals) = (Events::with_capacity(8), Vec::new());
        while arrivals.is_empty() {
            poll.poll(&mut events, Some(Duration::from_secs(60))).unwrap();
            assert!(!events.is_empty(), "nothing comes any more");
            events.iter().for_each(|event| network.handle_ready(Time(0), event, &mut arrivals));
        }
        assert!(matches!(arrivals[..], [Arrival::PeerLost(OsdId(2))]));
    }

    #[test]
    fn who_could_not_be_let_in_is_looked_at_again() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("osd.sock");
        let (_poll, mut network) = listening(&socket);
        let _waiting = UnixStream::connect(&socket).unwrap();
        network.accept_retry_at = Some(Time(5));
        assert_eq!(network.poll_timeout(), Some(Time(5)));
        for (now, connected) in [(4, 0), (5, 1)] {
            network.handle_timeout(Time(now), &mut Vec::new());
            assert_eq!(network.connections.len(), connected);
        }
    }
}
