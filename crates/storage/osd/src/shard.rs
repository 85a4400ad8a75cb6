//! The event loop. It waits for readiness, handles everything that arrived, runs the core and the store until neither has
//! output left, then submits and sends in one batch. It sleeps until the next event or deadline, except for a short
//! [`spin`](crate::spin) while a single read is in flight.

use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use cairn_osd_core::{CasOutcome, InspectToken, ListToken, OsdCore, Output, PersistToken, ReadToken, Time};
use cairn_store::{Io, Rejection, Store, Token, Usage};
use cairn_types::peer::Room;
use cairn_types::scrub::ScrubOutcome;
use cairn_types::{Epoch, Feature, OsdId};
use mio::{Events, Poll};
use rustc_hash::FxHashMap;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};

use crate::activity::Counters;
use crate::control::{ControlEvent, ControlRequest, Inbox};
use crate::convert::{core_read, put_epoch, store_transaction};
use crate::disk_io::DiskIo;
use crate::metrics::Metrics;
use crate::monitor::DiskState;
use crate::net::{Arrival, Network};
use crate::requests::Requests;

/// Maximum number of readiness events per iteration.
const EVENTS: usize = 256;

/// Consecutive iterations that may finish pending work, such as a reply or a copy, without polling the sockets.
const MAX_UNPOLLED_ITERATIONS: u32 = 2;

/// How long the store's background work waits for the next write, so that it can overlap with that write's disk time.
const BACKGROUND_DELAY_MS: u64 = 5;

/// Writes are refused below this many free bytes or this fraction of the device, whichever is larger. The remainder is for
/// deletes, trims and the index.
const RESERVE: u64 = 64 << 20;
const RESERVE_PART: u64 = 32;

/// Interval between disk usage updates while the loop is active.
const USAGE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a shutdown waits for the store to become idle.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How the loop ended.
#[derive(Debug)]
pub(crate) enum Ended {
    /// Shut down on request.
    Shutdown,
    /// This incarnation must end, for this reason.
    Failed(String),
}

/// The core's token that corresponds to a store token.
enum Purpose {
    Persist(PersistToken),
    Read(ReadToken),
    List(ListToken),
    Inspect(InspectToken),
}

/// Everything the loop owns.
pub(crate) struct Shard {
    own: OsdId,
    poll: Poll,
    network: Network,
    store: Store,
    core: OsdCore,
    disk_io: DiskIo,
    inbox: Arc<Inbox>,
    ask: mpsc::Sender<ControlRequest>,
    /// The newest durable epoch, until its acknowledgement is queued for the metadata service.
    unacked_epoch: Option<Epoch>,
    purposes: FxHashMap<Token, Purpose>,
    /// Empty between iterations; kept to reuse the allocations.
    arrivals: Vec<Arrival>,
    batch: Vec<Io>,
    requests: Requests,
    reported_at: Option<Instant>,
    /// Bytes used and age of the oldest operation, as last passed on for the report.
    reported_disk: (u64, u32),
    core_room: Room,
    /// The space level last logged. A sparse file looks full until it is prewritten, which is not worth logging.
    logged_room: Room,
    /// The deadline for postponed background work.
    background_due: Option<Time>,
    stopping: Option<Instant>,
    disk_state: watch::Sender<DiskState>,
}

/// The current time on CLOCK_BOOTTIME, so that leases expire while the machine is suspended.
pub(crate) fn now() -> Time {
    let time = clock_gettime(ClockId::Boottime);
    Time(time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned())
}

impl Shard {
    #[allow(clippy::too_many_arguments)] // the shard owns all of them
    pub(crate) fn new(
        own: OsdId,
        poll: Poll,
        network: Network,
        mut store: Store,
        mut core: OsdCore,
        disk_io: DiskIo,
        inbox: Arc<Inbox>,
        ask: mpsc::Sender<ControlRequest>,
    ) -> Self {
        store.set_secret(uuid::Uuid::new_v4().as_u128());
        // Accept no writes until free space is known to exist.
        let core_room = room(&store.usage(), Room::ForData);
        core.handle_space(now(), core_room);
        let disk_state = watch::Sender::new(DiskState::of(&store, &disk_io, core_room));
        Self {
            own,
            poll,
            network,
            store,
            core,
            disk_io,
            inbox,
            ask,
            unacked_epoch: None,
            purposes: FxHashMap::default(),
            arrivals: Vec::new(),
            batch: Vec::new(),
            requests: Requests::counted(Metrics::register_on_page()),
            reported_at: None,
            reported_disk: (0, 0),
            core_room,
            logged_room: Room::ForData,
            background_due: None,
            stopping: None,
            disk_state,
        }
    }

    /// Subscribes the disk monitor to the disk's state.
    pub(crate) fn disk_state(&self) -> watch::Receiver<DiskState> {
        self.disk_state.subscribe()
    }

    pub(crate) fn counters(&self) -> Arc<Counters> {
        self.requests.counters()
    }

    /// Runs until shutdown or a fatal error.
    pub(crate) fn run(mut self) -> Ended {
        let mut events = Events::with_capacity(EVENTS);
        let (mut more, mut unpolled) = (false, 0);
        loop {
            let due = self.core.poll_timeout();
            events.clear();
            if more && unpolled < MAX_UNPOLLED_ITERATIONS {
                unpolled += 1;
            } else {
                unpolled = 0;
                let wait = if more { Some(Duration::ZERO) } else { self.wait(due) };
                // A result in the ring interrupts the wait.
                if let Err(error) = self.poll.poll(&mut events, wait)
                    && error.kind() != std::io::ErrorKind::Interrupted
                {
                    return Ended::Failed(format!("the event loop cannot wait for events: {error}"));
                }
            }
            match self.iterate(&events, due) {
                Ok(unfinished) => more = unfinished,
                Err(ended) => return ended,
            }
        }
    }

    /// How long to wait: until the earliest deadline of the core, the network or background work.
    fn wait(&self, core: Option<Time>) -> Option<Duration> {
        let deadlines = [core, self.network.poll_timeout(), self.background_due];
        let next = deadlines.into_iter().flatten().min();
        let until = next.map(|at| Duration::from_nanos(at.0.saturating_sub(now().0)));
        // Poll in short steps during shutdown or while the control channel is full. Both are rare.
        let stepwise = self.stopping.is_some() || self.unacked_epoch.is_some();
        if stepwise { Some(Duration::from_millis(10)) } else { until }
    }

    /// Runs one iteration and returns whether more work is ready. `due` is the core's deadline from before it.
    fn iterate(&mut self, events: &Events, due: Option<Time>) -> Result<bool, Ended> {
        let began = now();
        let mut arrivals = std::mem::take(&mut self.arrivals);
        for event in events {
            if event.token().0 != 0 {
                self.network.handle_ready(began, event, &mut arrivals);
            }
        }
        let unfinished = self.network.handle_unfinished(began, &mut arrivals);
        self.network.handle_timeout(began, &mut arrivals);
        let control_events = self.inbox.take();
        for (id, result) in self.disk_io.take_done() {
            self.store.handle_io(id, result);
        }
        // Read the clock after collecting the input. This thread may have been stalled until then, and must neither use a
        // lease that expired meanwhile nor grant one with an old timestamp.
        let now = now();
        for control_event in control_events {
            self.handle_control_event(now, control_event, &mut arrivals)?;
        }
        if due.is_some_and(|due| due <= now) {
            self.core.handle_timeout(now);
        }
        if self.disk_io.is_inline() {
            self.settle(now, &mut arrivals, Store::poll_io)?;
        } else {
            self.settle(now, &mut arrivals, Store::poll_urgent_io)?;
            self.run_background(now)?;
        }
        self.arrivals = arrivals;
        self.acknowledge();
        self.report_usage(now);
        self.stopped()?;
        Ok(self.start_io()? || unfinished)
    }

    /// Runs the store's background work, if possible while the disk is writing a record.
    fn run_background(&mut self, now: Time) -> Result<(), Ended> {
        if self.store.background_may_wait()
            && now < *self.background_due.get_or_insert(now.plus_ms(BACKGROUND_DELAY_MS))
        {
            return Ok(());
        }
        self.background_due = None;
        self.start_io()?;
        self.settle(now, &mut Vec::new(), Store::poll_io)
    }

    fn start_io(&mut self) -> Result<bool, Ended> {
        self.disk_io.end_iteration().map_err(|error| Ended::Failed(format!("cannot submit disk I/O: {error}")))
    }

    /// Runs the core and the store until neither has output left and everything is submitted and sent.
    fn settle(
        &mut self,
        now: Time,
        arrivals: &mut Vec<Arrival>,
        poll_io: fn(&mut Store) -> Option<Io>,
    ) -> Result<(), Ended> {
        let mut stored = self.store.poll_output();
        loop {
            for arrival in arrivals.drain(..) {
                self.handle_arrival(now, arrival);
            }
            while let Some(output) = stored {
                self.handle_store(now, output)?;
                stored = self.store.poll_output();
            }
            while let Some(output) = self.core.poll_output() {
                self.handle_output(now, output, arrivals)?;
            }
            // Send first, so that peers work in parallel with the store.
            self.network.flush(now, arrivals);
            self.batch.extend(std::iter::from_fn(|| poll_io(&mut self.store)));
            if let Some(metrics) = self.requests.metrics().filter(|_| !self.batch.is_empty()) {
                metrics.submitted(&self.batch);
            }
            self.disk_io.submit(&mut self.batch);
            stored = self.store.poll_output();
            if stored.is_none() && arrivals.is_empty() {
                return Ok(());
            }
        }
    }

    fn handle_arrival(&mut self, now: Time, arrival: Arrival) {
        match arrival {
            Arrival::Request(conn, request, client) => {
                self.requests.begin(now, conn, &request);
                self.core.handle_request(now, conn, request, &client);
            }
            Arrival::ClientGone(conn) => self.requests.forget(conn),
            Arrival::Peer(osd, incarnation, message) => {
                self.requests.peer_message(&message);
                self.core.handle_peer(now, osd, incarnation, message);
            }
            Arrival::PeerLost(osd) => self.core.handle_connection_lost(now, osd),
            Arrival::PeerRefused(osd) => self.core.handle_connection_refused(now, osd),
        }
    }

    fn handle_control_event(
        &mut self,
        now: Time,
        control_event: ControlEvent,
        arrivals: &mut Vec<Arrival>,
    ) -> Result<(), Ended> {
        match control_event {
            ControlEvent::Map(map) => {
                if let Some(metrics) = self.requests.metrics() {
                    metrics.set_map(&map, self.own);
                }
                if map.allows(Feature::MaskedWal) {
                    self.store.convert_log();
                }
                self.network.handle_map(now, &map, arrivals);
                self.core.handle_map(now, map);
            }
            ControlEvent::Decided(token, outcome) => self.core.handle_cas(now, token, &outcome),
            ControlEvent::Scrub(orders) => {
                for order in orders {
                    let pg = order.pg.unwrap_or_default().into();
                    self.core.handle_scrub(now, pg, order.deep, order.order);
                }
            }
            ControlEvent::ScrubReported(pg, order) => self.core.handle_scrub_reported(pg, order),
            ControlEvent::DiskResized(found) if found < self.store.device_len() => {
                return Err(Ended::Failed(
                    cairn_store::Error::Shrunk { found, was: self.store.device_len() }.to_string(),
                ));
            }
            ControlEvent::DiskResized(len) => {
                self.disk_io.follow_len();
                self.store.grow(len);
            }
            ControlEvent::DiskTick { trim } => {
                self.disk_io.retry_stalled();
                if trim {
                    self.store.trim();
                }
            }
            ControlEvent::Dead => {
                return Err(Ended::Failed(
                    "the cluster has recorded this OSD process as ended: this incarnation was \
                     declared dead; restart to register a new one"
                        .into(),
                ));
            }
            ControlEvent::Shutdown => {
                self.stopping.get_or_insert_with(Instant::now);
            }
        }
        Ok(())
    }

    fn handle_output(&mut self, now: Time, output: Output, arrivals: &mut Vec<Arrival>) -> Result<(), Ended> {
        match output {
            Output::Persist { token, transaction } => {
                if !transaction.append.is_empty() || !transaction.content.is_empty() {
                    prepare_for_data();
                }
                let ours = self.store.submit(store_transaction(transaction));
                self.purposes.insert(ours, Purpose::Persist(token));
            }
            Output::PersistEpoch { token, epoch } => {
                let ours = put_epoch(&mut self.store, epoch);
                self.purposes.insert(ours, Purpose::Persist(token));
            }
            Output::Read { token, pg, object, offset, len } => {
                prepare_for_data();
                let ours = self.store.read(pg, object, offset, len);
                self.purposes.insert(ours, Purpose::Read(token));
            }
            Output::Inspect { token, pg, object, offset, len, deep } => {
                let ours = self.store.inspect(pg, object, offset, len, deep);
                self.purposes.insert(ours, Purpose::Inspect(token));
            }
            Output::List { token, pg, after, limit } => {
                let ours = self.store.list(pg, self.core.map().parts(pg), after, limit);
                self.purposes.insert(ours, Purpose::List(token));
            }
            Output::SendPeer { to, message } => self.network.send(now, to, message, arrivals),
            Output::Reply { conn, reply } => {
                self.requests.end(now, conn, &reply);
                self.network.reply(conn, reply, arrivals);
            }
            Output::ProposePgs { token, changes } => self.send_control(ControlRequest::Propose(token, changes)),
            Output::ReportDown { osd, incarnation, evidence } => {
                tracing::warn!(%osd, %incarnation, ?evidence, "peer OSD is unreachable; reporting it as down");
                self.send_control(ControlRequest::Down(osd, incarnation, evidence));
            }
            Output::ReportPurged { volume, pg, snapshots, interval } => {
                self.send_control(ControlRequest::Purged(volume, pg, snapshots, interval));
            }
            Output::ReportScrub { outcome } => {
                log_scrub(&outcome);
                self.send_control(ControlRequest::Scrubbed(outcome));
            }
            Output::AckEpoch { epoch } => self.unacked_epoch = Some(epoch),
            // The watch already delivers each map as soon as it exists.
            Output::NeedMap { epoch } => tracing::debug!(%epoch, "waiting for a newer map"),
            Output::Stop { reason } => return Err(Ended::Failed(reason.to_string())),
        }
        Ok(())
    }

    fn handle_store(&mut self, now: Time, output: cairn_store::Output) -> Result<(), Ended> {
        use cairn_store::Output as Stored;
        match output {
            Stored::Persisted { token } => {
                if let Some(Purpose::Persist(token)) = self.purposes.remove(&token) {
                    self.core.handle_persisted(now, token);
                }
            }
            Stored::Read { token, result } => {
                if let Some(Purpose::Read(token)) = self.purposes.remove(&token) {
                    self.core.handle_read(now, token, core_read(result));
                }
            }
            Stored::Inspected { token, blocks } => {
                if let Some(Purpose::Inspect(token)) = self.purposes.remove(&token) {
                    self.core.handle_inspected(now, token, &blocks);
                }
            }
            Stored::Listed { token, objects, .. } => {
                if let Some(Purpose::List(token)) = self.purposes.remove(&token) {
                    self.core.handle_list(now, token, objects);
                }
            }
            Stored::Rejected { reason: reason @ Rejection::NoSpace { .. }, .. } => {
                let why = format!(
                    "{reason}, although the OSD refuses writes before it is full; add capacity or delete volumes"
                );
                return Err(Ended::Failed(why));
            }
            Stored::Rejected { reason, .. } => panic!("the core and the store disagree: {reason}"),
            Stored::Failed { error } => {
                return Err(Ended::Failed(format!(
                    "the OSD's object store failed; a restart reloads it from the disk: {error}"
                )));
            }
        }
        Ok(())
    }

    /// Queues a request, or drops it if the channel is full: the core retries. It retries a proposal only after an unknown
    /// outcome, so that outcome is reported here.
    fn send_control(&self, request: ControlRequest) {
        let Err(error) = self.ask.try_send(request) else { return };
        tracing::warn!(%error, "cannot queue request for the metadata service; request dropped");
        if let TrySendError::Full(ControlRequest::Propose(token, _)) = error {
            self.inbox.put(ControlEvent::Decided(token, CasOutcome::Unknown));
        }
    }

    /// Queues the epoch acknowledgement as soon as the channel has space. The core emits it only once, and fences wait for it.
    fn acknowledge(&mut self) {
        if let Some(epoch) = self.unacked_epoch
            && !matches!(self.ask.try_send(ControlRequest::Acknowledge(epoch)), Err(TrySendError::Full(_)))
        {
            self.unacked_epoch = None;
        }
    }

    /// Reports the space level to the core, and disk usage to the metadata service.
    fn report_usage(&mut self, now: Time) {
        let usage = self.store.usage();
        let room = room(&usage, self.core_room);
        if room != self.core_room {
            self.core_room = room;
            self.core.handle_space(now, room);
        }
        let disk_state = DiskState::of(&self.store, &self.disk_io, room);
        if *self.disk_state.borrow() != disk_state {
            self.disk_state.send_replace(disk_state);
        }
        if !self.store.usage_is_known() {
            return;
        }
        if room != self.logged_room {
            self.logged_room = room;
            log_space_level(room, usage.available());
        }
        if self.reported_at.is_none_or(|at| at.elapsed() >= USAGE_INTERVAL) {
            self.reported_at = Some(Instant::now());
            if room < Room::ForData {
                // While writes are refused, nothing else would discover that space is free again.
                self.store.request_checkpoint();
            }
            let used = usage.used.saturating_sub(usage.reclaiming);
            let oldest_io_ms = self.disk_io.oldest_ms();
            if let Some(metrics) = self.requests.metrics() {
                metrics.set_usage(&usage, self.requests.len(), self.disk_io.waiting(), oldest_io_ms);
            }
            let disk = (used, oldest_io_ms);
            if disk != self.reported_disk && self.ask.try_send(ControlRequest::Disk { used, oldest_io_ms }).is_ok() {
                self.reported_disk = disk;
            }
        }
    }

    /// Ends a shutdown once the store is idle. Not waiting would lose nothing, but the next start would have more to replay.
    fn stopped(&mut self) -> Result<(), Ended> {
        let Some(since) = self.stopping else { return Ok(()) };
        if self.store.is_idle() || since.elapsed() >= STOP_TIMEOUT {
            return Err(Ended::Shutdown);
        }
        Ok(())
    }
}

/// Asks for huge pages on first use only, so that an OSD that never moves data uses little memory.
fn prepare_for_data() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let taken = cairn_disk::prefer_huge_pages();
        tracing::debug!(taken, "asked for huge pages");
    });
}

/// Which writes the free space allows. `before` is the previous level, for hysteresis.
fn room(usage: &Usage, before: Room) -> Room {
    usage.room(RESERVE.max(usage.capacity / RESERVE_PART).min(usage.capacity / 4), before)
}

fn log_space_level(room: Room, available_bytes: u64) {
    match room {
        Room::ForData => tracing::info!(available_bytes, "OSD has free space again: accepting writes"),
        Room::ForZeros => {
            tracing::warn!(
                available_bytes,
                "OSD full: writes and backfill refused; reads, deletes and discards still work"
            );
        }
        Room::ForJoins => {
            tracing::warn!(
                available_bytes,
                "OSD full: discards on clones and on volumes with snapshots are now refused too"
            );
        }
        Room::None => {
            tracing::error!(
                available_bytes,
                "OSD full: snapshot merging paused; volume deletion and discard still free space"
            );
        }
    }
}

fn log_scrub(outcome: &ScrubOutcome) {
    let ScrubOutcome { pg, deep, objects, blocks, repaired, damaged_count, .. } = outcome;
    let bad_copies = outcome.found.values().sum::<u64>();
    if *damaged_count > 0 {
        tracing::error!(%pg, deep, objects, blocks, bad_copies, repaired, lost_blocks = damaged_count, "scrub found lost data");
        for block in &outcome.damaged {
            tracing::error!(
                %pg, object = %block.object, offset = block.offset, damage = ?block.damage,
                "data lost: block has no good copy on any OSD"
            );
        }
    } else if bad_copies > 0 {
        tracing::warn!(%pg, deep, objects, blocks, bad_copies, repaired, "scrub found bad copies");
    } else {
        tracing::info!(%pg, deep, objects, blocks, "scrub finished");
    }
}

#[cfg(test)]
mod tests {
    use cairn_disk::{BufferPool, Disk, SimDisk};
    use cairn_osd_core::{CasToken, Config};
    use cairn_rpc::Local;
    use cairn_store::superblock::COPIES;
    use cairn_store::{FormatOptions, IoOp};
    use cairn_types::map::ClusterMap;
    use cairn_types::{ClusterVersion, Incarnation};
    use mio::Waker;
    use uuid::Uuid;

    use super::*;

    /// A shard whose control channel has a capacity of one.
    fn shard() -> (Shard, mpsc::Receiver<ControlRequest>) {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(16 << 20, 1));
        let format = FormatOptions { osd_uuid: Uuid::from_u128(7), ring_len: Some(2 << 20), force: false };
        cairn_store::format(disk.as_ref(), &format).unwrap();
        let opened = cairn_store::open(disk.as_ref(), cairn_store::Config::default()).unwrap();
        let poll = Poll::new().unwrap();
        let waker = Arc::new(Waker::new(poll.registry(), mio::Token(0)).unwrap());
        let inbox = Arc::new(Inbox::new(Arc::clone(&waker)));
        let (osd, incarnation, epoch) = (OsdId(1), Incarnation(1), Epoch(1));
        let local = Local { cluster: Uuid::nil(), osd, incarnation, shards: 1, epoch, features: 0 };
        let network = Network::new(poll.registry().try_clone().unwrap(), Vec::new(), local, None).unwrap();
        let disk_io = DiskIo::start(disk, BufferPool::new(0), waker, poll.registry()).unwrap();
        let (core, _) = OsdCore::load(Config::new(osd, incarnation, epoch), 1, now(), Epoch(0), Vec::new());
        let (ask, control_requests) = mpsc::channel(1);
        (Shard::new(osd, poll, network, opened.store, core, disk_io, inbox, ask), control_requests)
    }

    #[test]
    fn the_log_is_converted_only_when_the_map_allows_it() {
        let (mut shard, _questions) = shard();
        for (cluster_version, converts) in [(ClusterVersion::FIRST, false), (Feature::MaskedWal.version(), true)] {
            let map = ClusterMap { cluster_version, ..ClusterMap::clone(shard.core.map()) };
            assert!(shard.handle_control_event(now(), ControlEvent::Map(Arc::new(map)), &mut Vec::new()).is_ok());
            let is_superblock = |io: Io| matches!(io.op, IoOp::Write { offset, .. } if COPIES.contains(&offset));
            assert_eq!(std::iter::from_fn(|| shard.store.poll_io()).any(is_superblock), converts);
        }
    }

    #[test]
    fn nothing_that_the_core_waits_for_is_lost_for_want_of_room() {
        let (mut shard, mut control_requests) = shard();
        shard.send_control(ControlRequest::Propose(CasToken(1), Vec::new()));
        assert!(shard.inbox.take().is_empty(), "its outcome is still to come");
        shard.send_control(ControlRequest::Propose(CasToken(2), Vec::new()));
        assert!(matches!(shard.inbox.take()[..], [ControlEvent::Decided(CasToken(2), CasOutcome::Unknown)]));
        shard.unacked_epoch = Some(Epoch(3));
        shard.acknowledge();
        assert_eq!(shard.unacked_epoch, Some(Epoch(3)), "the channel is full");
        assert!(matches!(control_requests.try_recv(), Ok(ControlRequest::Propose(CasToken(1), _))));
        shard.acknowledge();
        assert_eq!(shard.unacked_epoch, None);
        assert!(matches!(control_requests.try_recv(), Ok(ControlRequest::Acknowledge(Epoch(3)))));
    }
}
