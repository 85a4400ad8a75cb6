//! The loop's connections: those that clients and other OSDs dialled to us, and one that we dial to each OSD we speak
//! to. An OSD pair has two, one for each direction, so that nobody has to agree on who dials.
//!
//! This knows nothing of PGs. It turns readiness into messages and messages into bytes, and says when an OSD refused
//! or broke off. What is queued for an OSD is dropped with its connection: the core's protocol sends anew.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use cairn_osd_core::{ConnId, Time};
use cairn_rpc::{Address, Connection, ConnectionError, Event, Limits, Local, Reading};
use cairn_types::io::{ClientReply, ClientRequest};
use cairn_types::peer::PeerMessage;
use cairn_types::{Epoch, Incarnation, OsdId};
use cairn_wire::{CloseReason, Hello, Identity, Message, PROTOCOL, PayloadCheck};
use mio::{Interest, Registry, Token};

use crate::socket::{Listener, Readable, Socket};

/// The first token of connections; below are the waker and the listeners.
const FIRST_CONNECTION_TOKEN: usize = 1024;

/// Clients beyond this are refused: each may hold buffers. OSDs are not counted.
const MAX_CLIENTS: usize = 4096;

/// Whoever dials has a place beyond those of the clients until it has said who it is: it may be an OSD.
const MAX_HANDSHAKES: usize = 256;

/// Where the system gives us no connection, those who wait for one are looked at again after this.
const ACCEPT_RETRY_MS: u64 = 500;

/// An OSD whose connection failed is dialled again after this, doubled up to the longest pause.
const MIN_BACKOFF_MS: u64 = 20;
const MAX_BACKOFF_MS: u64 = 1000;

/// Whoever dialled and has not said who it is by then is hung up on: its place is wanted by others.
const HANDSHAKE_TIMEOUT_MS: u64 = 10_000;

/// A dial that is not decided in this time has failed.
const DIAL_TIMEOUT_MS: u64 = 1000;

/// Messages that wait for a connection to an OSD to open.
const MAX_WAITING: usize = 4096;

/// An incompatible peer keeps dialling, so it is logged at most this often.
const MISMATCH_LOG_MS: u64 = 10_000;

/// What came in.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// A client's request.
    Request(ConnId, ClientRequest),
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
    /// Connections whose turn ended before they were drained.
    unfinished: VecDeque<usize>,
    /// Connections whose queue was empty before something was put in it.
    unsent: Vec<usize>,
    /// Empty between reads; its memory is kept.
    events: Vec<Event>,
    /// Who dialled, and until when it may say who it is: the first is due first.
    handshakes: VecDeque<(Time, usize)>,
    /// Connections of strangers and of clients.
    client_slots: usize,
    /// Somebody waits to be let in, and no event will say so again.
    accept_retry_at: Option<Time>,
    next_mismatch_log: Time,
}

struct Open {
    socket: Socket,
    connection: Connection,
    side: Side,
    /// Registered for writability.
    writing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    /// Accepted, not introduced yet.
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
    pub(crate) fn new(registry: Registry, mut listeners: Vec<Listener>, local: Local) -> io::Result<Self> {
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
        })
    }

    /// The map's view of the other OSDs: where they listen now, in which life. A new life is dialled anew.
    pub(crate) fn handle_peers(
        &mut self,
        epoch: Epoch,
        osds: impl Iterator<Item = (OsdId, Incarnation, Vec<Address>)>,
    ) {
        self.local.epoch = epoch;
        let mut known = BTreeMap::new();
        for (osd, incarnation, addresses) in osds {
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
    }

    /// Queues a message for an OSD, dialling it if need be.
    pub(crate) fn send(&mut self, now: Time, to: OsdId, message: PeerMessage, arrivals: &mut Vec<Arrival>) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        match peer.state {
            Dial::Open { token } => {
                let open = self.connections.get_mut(&token).expect("an open peer has its connection");
                self.unsent.extend((!open.connection.wants_write()).then_some(token));
                if open.connection.queue(&Message::from(message)).is_err() {
                    // Its queue is full: it does not read. What is lost is sent anew on the next connection.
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
            tracing::warn!(conn = conn.0, "a client does not read its replies; hanging up");
            self.close(token);
            arrivals.push(Arrival::ClientGone(conn));
        }
    }

    /// Writes everything that was queued in this turn. What does not fit goes when its socket says that there is room.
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
        if event.is_readable() || ended {
            self.read(now, token, ended, arrivals);
        }
    }

    /// Gives connections that used up their share another turn. Whether any is left unfinished.
    pub(crate) fn handle_unfinished(&mut self, now: Time, arrivals: &mut Vec<Arrival>) -> bool {
        for _ in 0..self.unfinished.len() {
            let Some(token) = self.unfinished.pop_front() else { break };
            self.read(now, token, true, arrivals);
        }
        !self.unfinished.is_empty()
    }

    /// Dials that took too long fail; peers with waiting messages are dialled again; strangers are hung up on, and let in.
    pub(crate) fn handle_timeout(&mut self, now: Time, arrivals: &mut Vec<Arrival>) {
        if self.accept_retry_at.take_if(|at| *at <= now).is_some() {
            (0..self.listeners.len()).for_each(|listener| self.accept(now, listener));
        }
        while let Some((_, token)) = self.handshakes.pop_front_if(|(until, _)| *until <= now) {
            if self.connections.get(&token).is_some_and(|open| open.side == Side::Unknown) {
                tracing::info!("somebody connected and did not say who it is; hanging up");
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
                // Who has given up says nothing of those behind it.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept connections");
                    self.accept_retry_at = Some(now.plus_ms(ACCEPT_RETRY_MS));
                    return;
                }
            };
            if self.client_slots >= MAX_CLIENTS + MAX_HANDSHAKES {
                tracing::warn!("{} clients and strangers are connected; one more was refused", self.client_slots);
                continue;
            }
            let connection = Connection::accept(self.local, Limits::default());
            match self.open(socket, connection, Side::Unknown) {
                Ok(token) => self.handshakes.push_back((now.plus_ms(HANDSHAKE_TIMEOUT_MS), token)),
                Err(error) => tracing::warn!(%error, "cannot watch a connection"),
            }
        }
    }

    fn open(&mut self, mut socket: Socket, connection: Connection, side: Side) -> io::Result<usize> {
        let token = self.next;
        self.next += 1;
        let dialled = matches!(side, Side::PeerOut(_));
        let interest = if dialled { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        self.registry.register(&mut socket, Token(token), interest)?;
        self.connections.insert(token, Open { socket, connection, side, writing: dialled });
        self.client_slots += usize::from(side.uses_client_slot());
        Ok(token)
    }

    fn dial(&mut self, now: Time, osd: OsdId, arrivals: &mut Vec<Arrival>) {
        let hello = Hello {
            versions: PROTOCOL,
            features: self.local.features,
            required: 0,
            cluster: self.local.cluster,
            identity: Identity::Osd { id: self.local.osd, incarnation: self.local.incarnation },
            to: osd,
            shard: 0,
        };
        // Each attempt takes the next address: the first that works is the best one for both sides.
        let address = self.peers.get(&osd).and_then(|peer| {
            let index = peer.failures as usize % peer.addresses.len().max(1);
            peer.addresses.get(index).cloned()
        });
        let Some(address) = address else { return self.pause(now, osd) };
        let opened = Socket::connect(&address)
            .and_then(|socket| self.open(socket, Connection::dial(hello, Limits::default()), Side::PeerOut(osd)));
        match opened {
            Ok(token) => {
                let peer = self.peers.get_mut(&osd).expect("looked up above");
                peer.state = Dial::Dialling { token, deadline: now.plus_ms(DIAL_TIMEOUT_MS) };
            }
            Err(error) => {
                if is_refusal(&error) {
                    arrivals.push(Arrival::PeerRefused(osd));
                } else if cairn_rpc::is_out_of_files(&error) {
                    tracing::warn!(%osd, %error, "cannot dial; raise this daemon's limit of open files");
                }
                self.pause(now, osd);
            }
        }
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
                tracing::info!(osd = %id, %incarnation, "an earlier life dialled; hanging up");
                self.close_with_reason(token, CloseReason::DeadIncarnation);
            }
            (Event::Hello(Hello { identity: Identity::Client { .. }, .. }), Side::Unknown)
                if self.client_slots > MAX_CLIENTS =>
            {
                tracing::warn!("{MAX_CLIENTS} clients are connected; one more was refused");
                self.close_with_reason(token, CloseReason::TooManyConnections);
            }
            (Event::Hello(hello), Side::Unknown) => {
                self.unsent.push(token);
                open.side = match hello.identity {
                    Identity::Client { .. } => Side::Client,
                    Identity::Osd { id, incarnation } => {
                        self.client_slots -= 1;
                        // The core does, and has it sent anew where it is damaged.
                        open.connection.set_payload_check(PayloadCheck::ByReceiver);
                        Side::PeerIn(id, incarnation)
                    }
                };
            }
            (Event::Welcome(welcome), Side::PeerOut(osd)) => {
                self.peer_opened(now, token, osd, welcome.incarnation, arrivals)
            }
            (Event::Message(Message::Request(request)), Side::Client) => {
                arrivals.push(Arrival::Request(ConnId(token as u64), request));
            }
            (Event::Message(Message::Peer(message)), Side::PeerIn(osd, incarnation)) => {
                arrivals.push(Arrival::Peer(osd, incarnation, message));
            }
            (event, side) => {
                tracing::warn!(?side, "a message out of place; hanging up: {event:?}");
                self.close(token);
                if side == Side::Client {
                    arrivals.push(Arrival::ClientGone(ConnId(token as u64)));
                }
            }
        }
    }

    /// The life that answers must be the one the map names: messages are for one life only.
    fn peer_opened(
        &mut self,
        now: Time,
        token: usize,
        osd: OsdId,
        incarnation: Incarnation,
        arrivals: &mut Vec<Arrival>,
    ) {
        let Some(peer) = self.peers.get_mut(&osd) else {
            self.close(token);
            return;
        };
        if peer.incarnation != incarnation {
            tracing::debug!(%osd, %incarnation, "another life answers than the map names; waiting for the map");
            self.fail_peer(now, osd, arrivals);
            return;
        }
        peer.state = Dial::Open { token };
        peer.failures = 0;
        let waiting = std::mem::take(&mut peer.waiting);
        for message in waiting {
            self.send(now, osd, message, arrivals);
        }
    }

    fn over(&mut self, now: Time, token: usize, error: &ConnectionError, arrivals: &mut Vec<Arrival>) {
        let Some(open) = self.connections.get_mut(&token) else { return };
        let side = open.side;
        tracing::debug!(?side, %error, "a connection is over");
        if matches!(error, ConnectionError::Incompatible(_)) && now >= self.next_mismatch_log {
            self.next_mismatch_log = now.plus_ms(MISMATCH_LOG_MS);
            tracing::error!(?side, %error, "closing connection with an incompatible build");
        }
        // The reason for hanging up, as far as it can still be written.
        let _ = open.connection.on_writable(&mut open.socket);
        match side {
            Side::PeerOut(osd) => self.fail_peer(now, osd, arrivals),
            Side::PeerIn(osd, incarnation) => {
                self.close(token);
                // The end of an earlier life's connection may be noticed late, and says nothing of the one after it.
                if self.peers.get(&osd).is_none_or(|peer| peer.incarnation <= incarnation) {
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

    /// The connection to an OSD failed: what waited is dropped, and it is dialled again after a pause.
    fn fail_peer(&mut self, now: Time, osd: OsdId, arrivals: &mut Vec<Arrival>) {
        let Some(peer) = self.peers.get(&osd) else { return };
        if let Dial::Open { .. } = peer.state {
            arrivals.push(Arrival::PeerLost(osd));
        }
        if let Dial::Open { token } | Dial::Dialling { token, .. } = peer.state {
            self.close(token);
        }
        self.pause(now, osd);
    }

    fn pause(&mut self, now: Time, osd: OsdId) {
        let Some(peer) = self.peers.get_mut(&osd) else { return };
        let pause = (MIN_BACKOFF_MS << peer.failures.min(10)).min(MAX_BACKOFF_MS);
        peer.failures = peer.failures.saturating_add(1);
        peer.waiting.clear();
        peer.state = Dial::Idle { not_before: now.plus_ms(pause) };
    }

    fn drop_dialled(&mut self, peer: &Peer) {
        if let Dial::Open { token } | Dial::Dialling { token, .. } = peer.state {
            self.close(token);
        }
    }

    /// It learns the reason if it still listens.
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

/// The oldest are the first to have lost their meaning.
fn wait(waiting: &mut VecDeque<PeerMessage>, message: PeerMessage) {
    if waiting.len() >= MAX_WAITING {
        waiting.clear();
    }
    waiting.push_back(message);
}

/// Nobody listens there: a process that lives would.
fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;
    use std::path::Path;
    use std::time::Duration;

    use cairn_types::{Generation, SessionId, VolumeId};
    use cairn_wire::encode_hello;
    use mio::{Events, Poll};
    use uuid::Uuid;

    use super::*;

    const OWN: OsdId = OsdId(1);

    fn listening(socket: &Path) -> (Poll, Network) {
        let poll = Poll::new().unwrap();
        let listener = Listener::bind(&Address::Unix(socket.to_owned())).unwrap();
        let (incarnation, epoch) = (Incarnation(1), Epoch(1));
        let local = Local { cluster: Uuid::nil(), osd: OWN, incarnation, shards: 1, epoch, features: 0 };
        let network = Network::new(poll.registry().try_clone().unwrap(), vec![listener], local).unwrap();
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
        assert_eq!(network.client_slots, MAX_CLIENTS, "whoever has gone is counted no more");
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
