//! This OSD's view of its peers: heartbeats, failure detection and read leases. Leases are held and granted per pair of OSDs.
//!
//! The lease holder counts 1.8 s from sending its request, and the grantor 2.0 s from sending its grant; clock rates may
//! differ by 5 %. A grant carries the grantor's epoch, and the holder applies that map before it uses the grant. So a grantor
//! that knows of a newer primary never extends the old primary's lease.

use std::collections::{BTreeMap, BTreeSet};

use cairn_types::map::ClusterMap;
use cairn_types::peer::{Heartbeat, HeartbeatReply, Room};
use cairn_types::{Epoch, Incarnation, OsdId};

use crate::Time;
use crate::output::DownEvidence;
use crate::planted::{Bug, planted};

/// Heartbeat interval.
pub(crate) const HEARTBEAT_MS: u64 = 250;
/// Lease duration for the holder, counted from sending its request.
const HOLD_MS: u64 = 1800;
/// Lease duration for the grantor, counted from sending its grant.
const GRANT_MS: u64 = 2000;
/// Heartbeat timeout while this OSD's own timers run on time.
const SILENCE_MS: u64 = 1000;
/// Maximum heartbeat timeout when this OSD is starved of CPU.
const SILENCE_MAX_MS: u64 = 3000;
/// A lost connection counts as a failure if the peer stays silent for this long afterwards.
const LOST_MS: u64 = 200;
/// An OSD with a disk operation older than this is unfit to be primary or to be waited for.
pub(crate) const SLOW_DISK_MS: u64 = 1000;
/// Interval between reports of the same failure.
const REPORT_MS: u64 = 1000;

/// One other OSD.
#[derive(Debug)]
struct Peer {
    incarnation: Incarnation,
    up: bool,
    /// The map marks its incarnation as dead.
    dead: bool,
    /// The newest epoch seen in its messages.
    epoch: Epoch,
    /// When its last message arrived. Silence is measured from here.
    heard: Time,
    /// Send time of the newest heartbeat that it has answered.
    answered: Time,
    /// Silence before this time does not count, because no heartbeat was sent.
    excused: Time,
    /// When the connection to it broke, unless it was heard from since.
    lost: Option<Time>,
    /// It refused a connection, and was not heard from since.
    refused: bool,
    /// When this OSD last reported it as down.
    reported: Option<Time>,
    oldest_io_ms: u32,
    room: Room,
    /// We hold its lease until then.
    held_until: Time,
    /// A grant that counts once this OSD has the map of that epoch.
    early: Option<(Epoch, Time)>,
    /// The lease we granted to it: its incarnation and the expiry.
    granted: Option<(Incarnation, Time)>,
}

/// The part of a peer's state that a heartbeat can change and that PGs wait on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerState {
    failed: bool,
    leased: bool,
    slow_disk: bool,
    epoch: Epoch,
    room: Room,
}

/// A lease granted by this OSD. A new primary must wait until it expires, unless its holder provably cannot use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutstandingGrant {
    pub(crate) holder: OsdId,
    pub(crate) incarnation: Incarnation,
    pub(crate) until: Time,
}

/// Liveness and lease state of all other OSDs.
#[derive(Debug)]
pub(crate) struct Peers {
    me: OsdId,
    incarnation: Incarnation,
    started: Time,
    peers: BTreeMap<OsdId, Peer>,
    /// The OSDs that this one exchanges heartbeats with.
    watched: BTreeSet<OsdId>,
    /// Recent lateness of this OSD's own timer, in milliseconds.
    lag_ms: u64,
}

impl Peers {
    pub(crate) fn new(me: OsdId, incarnation: Incarnation, started: Time) -> Self {
        Self { me, incarnation, started, peers: BTreeMap::new(), watched: BTreeSet::new(), lag_ms: 0 }
    }

    /// Applies a newer map: new OSDs, incarnations and states. `watched` are the OSDs that share a PG with this one.
    pub(crate) fn handle_map(&mut self, now: Time, map: &ClusterMap, watched: BTreeSet<OsdId>) {
        for (id, osd) in map.osds.iter().filter(|(id, _)| **id != self.me) {
            let started = self.started;
            let peer = self.peers.entry(*id).or_insert_with(|| Peer {
                incarnation: osd.incarnation,
                up: osd.up,
                dead: false,
                epoch: Epoch(0),
                heard: now,
                answered: Time(0),
                excused: Time(0),
                lost: None,
                refused: false,
                reported: None,
                oldest_io_ms: 0,
                room: Room::default(),
                held_until: Time(0),
                early: None,
                // After a start, assume that a lease was granted at that instant.
                granted: Some((osd.incarnation, started.plus_ms(GRANT_MS))).filter(|_| !planted(Bug::ForgetGrants)),
            });
            if osd.incarnation > peer.incarnation {
                peer.new_incarnation(now, osd.incarnation);
            }
            peer.dead = osd.incarnation <= osd.dead_through;
            peer.up = osd.up && !peer.dead;
            if let Some((epoch, until)) = peer.early
                && epoch <= map.epoch
            {
                peer.held_until = peer.held_until.max(until);
                peer.early = None;
            }
        }
        self.peers.retain(|id, _| map.osds.contains_key(id));
        for id in watched.difference(&self.watched) {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.heard = peer.heard.max(now);
            }
        }
        self.watched = watched;
        self.watched.remove(&self.me);
    }

    /// Records a message from a peer. Returns false if it comes from an ended incarnation or an unknown OSD.
    pub(crate) fn handle_heard(&mut self, now: Time, from: OsdId, incarnation: Incarnation) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        if incarnation < peer.incarnation {
            return false;
        }
        if incarnation > peer.incarnation {
            peer.new_incarnation(now, incarnation);
        }
        peer.heard = now;
        peer.lost = None;
        peer.refused = false;
        true
    }

    /// Answers a heartbeat, and grants a lease if one is requested.
    pub(crate) fn handle_heartbeat(
        &mut self,
        now: Time,
        from: OsdId,
        beat: &Heartbeat,
        own: HeartbeatReply,
    ) -> HeartbeatReply {
        let peer = self.peers.get_mut(&from).expect("only a known peer's heartbeat is handled");
        peer.learn(beat.epoch, beat.oldest_io_ms, beat.room);
        if beat.want_lease {
            // A grant to an earlier incarnation is void, because a later one has replaced it.
            let honoured_ms = if planted(Bug::GrantShort) { GRANT_MS / 2 } else { GRANT_MS };
            peer.granted = Some((peer.incarnation, now.plus_ms(honoured_ms)));
        }
        HeartbeatReply { echo: beat.sent_at, echo_incarnation: peer.incarnation, lease: beat.want_lease, ..own }
    }

    /// Handles a heartbeat reply. Its grant counts only if it was made to this incarnation.
    pub(crate) fn handle_heartbeat_reply(&mut self, from: OsdId, reply: &HeartbeatReply, known: Epoch) {
        let peer = self.peers.get_mut(&from).expect("only a known peer's reply is handled");
        peer.learn(reply.epoch, reply.oldest_io_ms, reply.room);
        if reply.echo_incarnation != self.incarnation {
            return;
        }
        peer.answered = peer.answered.max(Time(reply.echo));
        if !reply.lease {
            return;
        }
        let since = if planted(Bug::LeaseFromReceipt) { peer.heard } else { Time(reply.echo) };
        let until = since.plus_ms(HOLD_MS);
        if reply.epoch <= known || planted(Bug::GrantBeforeMap) {
            peer.held_until = peer.held_until.max(until);
        } else {
            peer.early = Some((reply.epoch, until));
        }
    }

    /// Records a broken connection. The peer has probably failed, but it may be only the connection.
    pub(crate) fn handle_lost(&mut self, now: Time, osd: OsdId) {
        if let Some(peer) = self.peers.get_mut(&osd) {
            peer.lost.get_or_insert(now);
        }
    }

    /// Records a refused connection.
    pub(crate) fn handle_refused(&mut self, osd: OsdId) {
        if let Some(peer) = self.peers.get_mut(&osd) {
            peer.refused = true;
        }
    }

    /// Records how late a timer fired, so that local CPU starvation is not mistaken for a peer failure.
    pub(crate) fn handle_lag(&mut self, now: Time, late_ms: u64) {
        self.lag_ms = (self.lag_ms * 7 / 8).max(late_ms.min(SILENCE_MAX_MS));
        if late_ms >= HEARTBEAT_MS {
            for peer in self.peers.values_mut() {
                peer.heard = now;
            }
        }
    }

    /// Whether all watched peers have answered the heartbeat sent at `sent`, or a later one.
    pub(crate) fn all_answered(&self, sent: Time) -> bool {
        self.watched.iter().all(|osd| self.peers.get(osd).is_some_and(|peer| peer.answered >= sent))
    }

    /// Postpones the next heartbeat to `at` after all peers have answered. Their timeout for it is the usual one.
    pub(crate) fn ask_next_at(&mut self, at: Time) {
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| self.watched.contains(id)) {
            peer.excused = Time(at.0.saturating_sub(HEARTBEAT_MS * 1_000_000));
        }
    }

    /// The OSDs to send heartbeats to.
    pub(crate) fn watched(&self) -> impl Iterator<Item = OsdId> + '_ {
        self.watched.iter().copied()
    }

    /// Failures of OSDs that the map still shows as up, and that were not reported recently.
    pub(crate) fn reports_due(&mut self, now: Time) -> Vec<(OsdId, Incarnation, DownEvidence)> {
        let silence = self.silence_ms();
        let mut reports = Vec::new();
        for id in &self.watched {
            let Some(peer) = self.peers.get_mut(id) else { continue };
            let failed = peer.failed(now, silence);
            if let Some(evidence) = failed
                && peer.up
                && peer.reported.is_none_or(|at| now.ms_since(at) >= REPORT_MS)
            {
                peer.reported = Some(now);
                reports.push((*id, peer.incarnation, evidence));
            }
        }
        reports
    }

    /// Whether this peer counts as down now.
    pub(crate) fn is_down(&self, now: Time, osd: OsdId) -> bool {
        if osd == self.me {
            return false;
        }
        self.peers.get(&osd).is_none_or(|peer| !peer.up || peer.failed(now, self.silence_ms()).is_some())
    }

    /// Whether the peer is reachable now, regardless of the map. An OSD that is marked down may still be reachable from some
    /// peers, and if it cannot be dropped from the in-sync set, its acknowledgements are still needed.
    pub(crate) fn is_reachable(&self, now: Time, osd: OsdId) -> bool {
        let silence = self.silence_ms();
        self.peers.get(&osd).is_some_and(|peer| !peer.dead && peer.failed(now, silence).is_none())
    }

    /// Age of the peer's oldest disk operation, as last reported.
    pub(crate) fn oldest_io_ms(&self, osd: OsdId) -> u32 {
        self.peers.get(&osd).map_or(0, |peer| peer.oldest_io_ms)
    }

    /// Whether the peer reported that it has no space for data.
    pub(crate) fn is_full(&self, osd: OsdId) -> bool {
        self.room(osd) < Room::ForData
    }

    /// The space level that the peer last reported.
    pub(crate) fn room(&self, osd: OsdId) -> Room {
        self.peers.get(&osd).map_or(Room::default(), |peer| peer.room)
    }

    pub(crate) fn peer_state(&self, now: Time, osd: OsdId) -> Option<PeerState> {
        self.peers.get(&osd).map(|peer| PeerState {
            failed: peer.failed(now, self.silence_ms()).is_some(),
            leased: now < peer.held_until,
            slow_disk: u64::from(peer.oldest_io_ms) >= SLOW_DISK_MS,
            epoch: peer.epoch,
            room: peer.room,
        })
    }

    /// The peer's newest known incarnation.
    pub(crate) fn incarnation(&self, osd: OsdId) -> Incarnation {
        self.peers.get(&osd).map_or(Incarnation(0), |peer| peer.incarnation)
    }

    /// Whether we hold its lease at this instant.
    pub(crate) fn holds_lease(&self, now: Time, osd: OsdId) -> bool {
        self.peers.get(&osd).is_some_and(|peer| now < peer.held_until)
    }

    /// The current heartbeat timeout.
    pub(crate) fn silence_ms(&self) -> u64 {
        (SILENCE_MS + 4 * self.lag_ms).min(SILENCE_MAX_MS)
    }

    /// All grants that may still be used by others.
    pub(crate) fn outstanding(&self, now: Time) -> Vec<OutstandingGrant> {
        let grants = self.peers.iter().filter_map(|(id, peer)| {
            let (incarnation, until) = peer.granted?;
            (until > now).then_some(OutstandingGrant { holder: *id, incarnation, until })
        });
        grants.collect()
    }

    /// Whether a grant can no longer serve a primary that was replaced at epoch `since`: it ran out, its holder is
    /// proven dead, or its holder has applied that map.
    pub(crate) fn is_spent(&self, now: Time, grant: &OutstandingGrant, since: Epoch, map: &ClusterMap) -> bool {
        let refused = |peer: &Peer| peer.refused && planted(Bug::RefusalIsDeath);
        now >= grant.until
            || map.is_dead(grant.holder, grant.incarnation)
            || self.peers.get(&grant.holder).is_some_and(|peer| peer.epoch >= since || refused(peer))
    }
}

impl Peer {
    fn new_incarnation(&mut self, now: Time, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.heard = now;
        self.lost = None;
        self.refused = false;
        self.reported = None;
        self.held_until = Time(0);
        self.early = None;
        self.oldest_io_ms = 0;
        self.room = Room::default();
    }

    fn learn(&mut self, epoch: Epoch, oldest_io_ms: u32, room: Room) {
        self.epoch = self.epoch.max(epoch);
        self.oldest_io_ms = oldest_io_ms;
        self.room = room;
    }

    fn failed(&self, now: Time, silence_ms: u64) -> Option<DownEvidence> {
        if self.refused || self.lost.is_some_and(|at| now.ms_since(at) >= LOST_MS) {
            return Some(DownEvidence::Refused);
        }
        (now.ms_since(self.heard.max(self.excused)) >= silence_ms).then_some(DownEvidence::Silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::map::{Location, Osd};

    fn map(epoch: u64, lives: &[(u32, u64, u64)]) -> ClusterMap {
        let osds = lives.iter().map(|(id, incarnation, dead)| {
            let osd = Osd {
                id: OsdId(*id),
                uuid: uuid::Uuid::from_u128(u128::from(*id)),
                incarnation: Incarnation(*incarnation),
                dead_through: Incarnation(*dead),
                addresses: vec![],
                up: incarnation > dead,
                placed: true,
                weight: 1 << 16,
                location: Location { zone: "z".into(), rack: "r".into(), host: "h".into() },
                device_class: "ssd".into(),
                capacity: 0,
                used: 0,
                acked_epoch: Epoch(0),
            };
            (OsdId(*id), osd)
        });
        ClusterMap { epoch: Epoch(epoch), osds: osds.collect(), ..ClusterMap::default() }
    }

    fn peers(map: &ClusterMap) -> Peers {
        let mut peers = Peers::new(OsdId(1), Incarnation(1), Time(0));
        peers.handle_map(Time(0), map, map.osds.keys().copied().collect());
        peers
    }

    fn ms(ms: u64) -> Time {
        Time(0).plus_ms(ms)
    }

    fn reply(echo: Time, epoch: u64) -> HeartbeatReply {
        HeartbeatReply {
            echo: echo.0,
            echo_incarnation: Incarnation(1),
            epoch: Epoch(epoch),
            lease: true,
            oldest_io_ms: 0,
            room: Room::default(),
        }
    }

    #[test]
    fn a_lease_counts_from_the_request_and_ends() {
        let map = map(1, &[(1, 1, 0), (2, 1, 0)]);
        let mut peers = peers(&map);
        peers.handle_heartbeat_reply(OsdId(2), &reply(ms(100), 1), Epoch(1));
        assert!(peers.holds_lease(ms(1899), OsdId(2)));
        assert!(!peers.holds_lease(ms(1900), OsdId(2)));
    }

    #[test]
    fn a_grant_with_a_newer_epoch_waits_for_the_map() {
        let first = map(1, &[(1, 1, 0), (2, 1, 0)]);
        let mut peers = peers(&first);
        peers.handle_heartbeat_reply(OsdId(2), &reply(ms(100), 2), Epoch(1));
        assert!(!peers.holds_lease(ms(200), OsdId(2)));
        let second = map(2, &[(1, 1, 0), (2, 1, 0)]);
        peers.handle_map(ms(200), &second, [OsdId(2)].into());
        assert!(peers.holds_lease(ms(200), OsdId(2)));
    }

    #[test]
    fn a_start_counts_as_a_grant_until_death_is_proven() {
        let first = map(5, &[(1, 1, 0), (2, 1, 0)]);
        let mut peers = peers(&first);
        let grants = peers.outstanding(ms(10));
        assert_eq!(grants.len(), 1);
        assert!(!peers.is_spent(ms(1999), &grants[0], Epoch(6), &first));
        assert!(peers.is_spent(ms(2000), &grants[0], Epoch(6), &first));
        let dead = map(6, &[(1, 1, 0), (2, 1, 1)]);
        assert!(peers.is_spent(ms(20), &grants[0], Epoch(6), &dead));
        assert!(peers.handle_heard(ms(30), OsdId(2), Incarnation(1)));
        let (epoch, room) = (Epoch(6), Room::ForData);
        let beat = Heartbeat { sent_at: 0, epoch, want_lease: false, oldest_io_ms: 0, room, commits: vec![] };
        peers.handle_heartbeat(ms(30), OsdId(2), &beat, reply(ms(0), 6));
        assert!(peers.is_spent(ms(30), &grants[0], Epoch(6), &first), "it has applied the newer map");
    }

    /// The refusal may come from something on the network path, while the lease holder keeps serving reads.
    #[test]
    fn a_refused_connection_ends_no_lease() {
        let map = map(5, &[(1, 1, 0), (2, 1, 0)]);
        let mut peers = peers(&map);
        peers.handle_refused(OsdId(2));
        let grants = peers.outstanding(ms(10));
        assert_eq!(grants.len(), 1);
        assert!(peers.is_down(ms(10), OsdId(2)) && !peers.is_spent(ms(10), &grants[0], Epoch(6), &map));
    }

    #[test]
    fn silence_is_failure_but_not_while_we_were_away() {
        let map = map(1, &[(1, 1, 0), (2, 1, 0)]);
        let mut peers = peers(&map);
        assert!(!peers.is_down(ms(999), OsdId(2)));
        assert!(peers.is_down(ms(1000), OsdId(2)));
        assert_eq!(peers.reports_due(ms(1000)), vec![(OsdId(2), Incarnation(1), DownEvidence::Silent)]);
        assert!(peers.reports_due(ms(1001)).is_empty());
        peers.handle_lag(ms(1500), 900);
        assert!(!peers.is_down(ms(1500), OsdId(2)));
    }

    #[test]
    fn a_refused_connection_is_failure_at_once_and_a_new_life_clears_it() {
        let first = map(1, &[(1, 1, 0), (2, 1, 0)]);
        let mut peers = peers(&first);
        peers.handle_refused(OsdId(2));
        assert!(peers.is_down(ms(1), OsdId(2)));
        assert!(peers.handle_heard(ms(2), OsdId(2), Incarnation(2)));
        assert!(!peers.is_down(ms(2), OsdId(2)));
        assert!(!peers.handle_heard(ms(3), OsdId(2), Incarnation(1)), "a delayed message of the previous incarnation");
    }
}
