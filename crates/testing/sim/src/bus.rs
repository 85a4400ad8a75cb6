//! Virtual time and the virtual network: the event queue, which nodes are up, and message faults.
//!
//! A connection is bound to one incarnation at each end. The sender gets a refusal if the peer is not listening, and a reset
//! if the peer died. If the return path is cut, it gets nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use cairn_osd_core::Client;
use cairn_proto::meta::CommandReply;
use cairn_types::io::{ClientReply, ClientRequest};
use cairn_types::map::ClusterMap;
use cairn_types::peer::PeerMessage;
use cairn_types::{Epoch, OsdId, PoolId};

use crate::faults::Fault;
use crate::report::Stats;
use crate::rng::Rng;

/// Nanoseconds of virtual time.
pub(crate) type Nanos = u64;
pub(crate) const MS: Nanos = 1_000_000;
pub(crate) const SECOND: Nanos = 1_000 * MS;

/// A participant in the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Node {
    /// A metadata member, by index.
    Meta(usize),
    /// A storage daemon, by index.
    Osd(usize),
    /// A client, by index.
    Client(usize),
    /// The supervisor, which starts the daemons and sees them exit.
    Keeper,
}

/// The payload of a message.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    Peer {
        to: OsdId,
        message: Box<PeerMessage>,
    },
    Request {
        link: u64,
        /// What the handshake of the connection has established.
        client: Arc<Client>,
        request: Box<ClientRequest>,
    },
    Reply {
        link: u64,
        reply: ClientReply,
        /// For the checks: it says that the client is fenced, although its attachment has not ended.
        is_denial: bool,
    },
    Raft(Box<cairn_proto::meta_raft::PeerMessage>),
    Ask {
        session: u128,
        seq: u64,
        command: Vec<u8>,
    },
    Answer {
        session: u128,
        seq: u64,
        reply: Box<CommandReply>,
    },
    /// The member did not accept the request; retry at another one.
    NotTaken,
    Watch {
        since: Epoch,
    },
    Map(Arc<ClusterMap>),
    /// Asks whether a fence is in effect.
    Fence {
        pool: PoolId,
        epoch: Epoch,
        ask: u64,
    },
    FenceHolds {
        ask: u64,
        holds: bool,
    },
    /// A member passes on to the leader that an OSD reported.
    Heard {
        osd: u32,
    },
    Dial {
        osd: OsdId,
        link: u64,
    },
    Dialled {
        link: u64,
    },
}

/// An event in the queue.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Deliver {
        from: Node,
        from_boot: u32,
        to: Node,
        to_boot: u32,
        body: Body,
    },
    /// The connection was refused.
    Refused {
        at: Node,
        boot: u32,
        peer: Node,
    },
    /// The other end died.
    Reset {
        at: Node,
        boot: u32,
        peer: Node,
    },
    Timer {
        at: Node,
        boot: u32,
        serial: u64,
    },
    Disk {
        osd: usize,
        boot: u32,
        job: u64,
    },
    Fault(Fault),
    /// The end of a fault that lasts.
    Undo(Fault),
    Restart(Node),
    Resume(Node),
    /// A client's next operation.
    Work {
        client: usize,
    },
    /// A volume is deleted.
    Doom,
    Check,
}

impl Event {
    /// The node that handles this event. Events for a paused node are deferred.
    pub(crate) fn actor(&self) -> Option<Node> {
        match self {
            Self::Deliver { to, .. } => Some(*to),
            Self::Refused { at, .. } | Self::Reset { at, .. } | Self::Timer { at, .. } => Some(*at),
            Self::Disk { osd, .. } => Some(Node::Osd(*osd)),
            Self::Work { client } => Some(Node::Client(*client)),
            Self::Fault(_) | Self::Undo(_) | Self::Restart(_) | Self::Resume(_) | Self::Doom | Self::Check => None,
        }
    }
}

/// The current rates of network faults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NetworkFaults {
    /// Per mille of messages lost.
    pub(crate) drop: u64,
    /// Per mille of messages that arrive twice.
    pub(crate) twice: u64,
    /// Messages of one connection overtake each other.
    pub(crate) reorder: bool,
    /// Per mille of messages that take up to `delay_max`.
    pub(crate) delay: u64,
    pub(crate) delay_max: Nanos,
}

/// The event queue, the virtual clock and the network.
pub(crate) struct Bus {
    pub(crate) now: Nanos,
    /// Each event's time, serial number and index in `events`.
    queue: BinaryHeap<Reverse<(Nanos, u64, usize)>>,
    events: Vec<Option<Event>>,
    vacant: Vec<usize>,
    serial: u64,
    pub(crate) rng: Rng,
    pub(crate) network_faults: NetworkFaults,
    /// Directed cuts; counted, because faults overlap.
    cuts: BTreeMap<(Node, Node), u32>,
    /// Extra delay per direction.
    lags: BTreeMap<(Node, Node), Nanos>,
    boots: BTreeMap<Node, (u32, bool)>,
    last: BTreeMap<(Node, Node), Nanos>,
    trace: u64,
    pub(crate) stats: Stats,
    pub(crate) verbose: bool,
}

impl Bus {
    pub(crate) fn new(rng: Rng, verbose: bool) -> Self {
        Self {
            now: 0,
            queue: BinaryHeap::new(),
            events: Vec::new(),
            vacant: Vec::new(),
            serial: 0,
            rng,
            network_faults: NetworkFaults::default(),
            cuts: BTreeMap::new(),
            lags: BTreeMap::new(),
            boots: BTreeMap::new(),
            last: BTreeMap::new(),
            trace: 0,
            stats: Stats::default(),
            verbose,
        }
    }

    pub(crate) fn at(&mut self, at: Nanos, event: Event) {
        self.serial += 1;
        let place = self.vacant.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.queue.push(Reverse((at.max(self.now), self.serial, place)));
    }

    pub(crate) fn after(&mut self, delay: Nanos, event: Event) {
        self.at(self.now + delay, event);
    }

    pub(crate) fn next(&mut self) -> Option<Event> {
        let Reverse((at, serial, place)) = self.queue.pop()?;
        self.now = at;
        let event = self.events[place].take().expect("queued with its place");
        self.vacant.push(place);
        self.note(&[at, serial]);
        Some(event)
    }

    /// Adds an observable event to the trace hash.
    pub(crate) fn note(&mut self, what: &[u64]) {
        for value in what {
            self.trace = cairn_types::id::mix(self.trace ^ value);
        }
    }

    pub(crate) fn trace(&self) -> u64 {
        self.trace
    }

    /// Logs a message if the run is verbose.
    pub(crate) fn say(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:>10.4} {}", self.now as f64 / SECOND as f64, what());
        }
    }

    pub(crate) fn set_boot(&mut self, node: Node, boot: u32, alive: bool) {
        self.boots.insert(node, (boot, alive));
    }

    pub(crate) fn boot(&self, node: Node) -> Option<u32> {
        self.boots.get(&node).filter(|(_, alive)| *alive).map(|(boot, _)| *boot)
    }

    pub(crate) fn cut(&mut self, from: Node, to: Node) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub(crate) fn uncut(&mut self, from: Node, to: Node) {
        if let Some(count) = self.cuts.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    /// Sets an extra delay for messages from `from` to `to`. 0 removes it.
    pub(crate) fn lag(&mut self, from: Node, to: Node, delay: Nanos) {
        if delay == 0 {
            self.lags.remove(&(from, to));
        } else {
            self.lags.insert((from, to), delay);
        }
    }

    pub(crate) fn any_cut(&self) -> bool {
        !self.cuts.is_empty() || !self.lags.is_empty()
    }

    pub(crate) fn uncut_all(&mut self) {
        self.cuts.clear();
        self.lags.clear();
        self.network_faults = NetworkFaults::default();
    }

    pub(crate) fn is_cut(&self, from: Node, to: Node) -> bool {
        self.cuts.contains_key(&(from, to))
    }

    fn latency(&mut self) -> Nanos {
        let slow = self.network_faults.delay;
        if slow > 0 && self.rng.chance(slow) {
            return self.rng.between(MS, self.network_faults.delay_max);
        }
        self.rng.between(50_000, 400_000)
    }

    /// Sends a message between the current incarnations of two nodes.
    pub(crate) fn send(&mut self, from: Node, to: Node, body: Body) {
        let Some(from_boot) = self.boot(from) else { return };
        self.stats.messages += 1;
        let Some(to_boot) = self.boot(to) else {
            if !self.is_cut(from, to) && !self.is_cut(to, from) {
                let delay = self.latency();
                self.after(delay, Event::Refused { at: from, boot: from_boot, peer: to });
            }
            return;
        };
        if self.is_cut(from, to) {
            self.stats.cut += 1;
            return;
        }
        let (drop, twice) = (self.network_faults.drop, self.network_faults.twice);
        if drop > 0 && self.rng.chance(drop) {
            self.stats.dropped += 1;
            return;
        }
        let copies = if twice > 0 && self.rng.chance(twice) { 2 } else { 1 };
        let lag = self.lags.get(&(from, to)).copied().unwrap_or(0);
        for (copy, body) in std::iter::repeat_n(body, copies).enumerate() {
            let mut at = self.now + self.latency() + lag;
            let last = self.last.entry((from, to)).or_default();
            if !self.network_faults.reorder && copy == 0 {
                at = at.max(*last + 1);
                *last = at;
            }
            let event = Event::Deliver { from, from_boot, to, to_boot, body };
            self.at(at, event);
        }
    }

    /// Simulates a middlebox that refuses connections on behalf of a running OSD.
    pub(crate) fn forge_refusal(&mut self, peer: Node) {
        let others = self.boots.iter().filter(|(node, (_, alive))| **node != peer && *alive);
        for (at, boot) in others.map(|(node, (boot, _))| (*node, *boot)).collect::<Vec<_>>() {
            let delay = self.latency();
            self.after(delay, Event::Refused { at, boot, peer });
        }
    }

    /// Resets the connections of a dead daemon at every peer whose link is not cut.
    pub(crate) fn reset_connections(&mut self, dead: Node) {
        let others = self.boots.iter().filter(|(node, (_, alive))| **node != dead && *alive);
        let others = others.map(|(node, (boot, _))| (*node, *boot)).collect::<BTreeSet<_>>();
        for (at, boot) in others {
            if !self.is_cut(dead, at) {
                let delay = self.latency();
                self.after(delay, Event::Reset { at, boot, peer: dead });
            }
        }
    }
}
