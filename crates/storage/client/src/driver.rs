//! The task that owns one volume's core and its connections. It waits for the next event, passes it to the core, and executes
//! the core's outputs. It decides nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cairn_client_core::{BadAnswer, Config, Core, IoError, Op, OpId, Output, StallCause, Throttle, TlsFailure};
use cairn_identity::Credentials;
use cairn_meta_client::{MapWatch, MetaClient};
use cairn_proto::meta;
use cairn_rpc::{Address, Limits, Link, LinkConfig, LinkError, LinkEvent, Mismatch, Trust, is_out_of_files};
use cairn_types::id::mix;
use cairn_types::security::Security;
use cairn_types::{Feature, OsdId, SnapId, TraceId};
use cairn_wire::{Hello, Identity, Message, PROTOCOL, PayloadCheck};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep, sleep_until};
use uuid::Uuid;

use crate::Options;
use crate::backing::{Backing, Fetcher};
use crate::gate::GateDriver;
use crate::rejections::Rejections;
use crate::volume::{Shared, Stall};

/// A request from a handle to the task.
#[derive(Debug)]
pub(crate) enum Command {
    /// An operation.
    Run { op: Op, done: oneshot::Sender<Result<Bytes, IoError>> },
    /// The volume has grown.
    Grow { size: u64, done: oneshot::Sender<()> },
    /// End when idle.
    Close { done: oneshot::Sender<()> },
}

/// Messages that must not queue behind operations. Each sender has at most one outstanding.
#[derive(Debug)]
pub(crate) enum Control {
    /// These snapshots may be cut.
    Prepared { through: SnapId, freeze: Option<meta::Freeze> },
    /// The gate's user has gone.
    Ungate,
    /// Asks for the oldest request without an answer.
    Stall { done: oneshot::Sender<Option<Stall>> },
}

/// An event that wakes the task.
enum Event {
    Control(Control),
    Command(Option<Command>),
    Map,
    MapsEnded,
    Link(OsdId, LinkEvent),
    Fetched(u64, Option<Bytes>),
    Time,
}

/// Far enough for "no timer".
const NEVER: Duration = Duration::from_secs(365 * 24 * 3600);

/// While requests wait for a compatible OSD, the cause is logged this often.
const MISMATCH_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A snapshot is completed without the outcome of its freeze when recording that takes longer.
const FREEZE_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Driver {
    core: Core,
    throttle: Throttle,
    /// The command that waits for the throttle. No other is received meanwhile.
    held: Option<Command>,
    config: Config,
    options: Options,
    shared: Arc<Shared>,
    commands: mpsc::Receiver<Command>,
    controls: mpsc::UnboundedReceiver<Control>,
    gate: Option<GateDriver>,
    fetcher: Option<Fetcher>,
    last_report: Option<JoinHandle<()>>,
    maps: MapWatch,
    meta: Option<MetaClient>,
    maps_live: bool,
    links: BTreeMap<OsdId, Link>,
    /// Running out of file descriptors has been logged. Reset when a link comes up.
    out_of_files: bool,
    /// The OSDs whose last handshake failed for their version.
    incompatible: BTreeSet<OsdId>,
    next_mismatch_log: Duration,
    credentials: Option<Arc<Credentials>>,
    /// A copy of the map's policy, which the links share.
    security: Arc<Security>,
    rejections: Rejections,
    waiting: BTreeMap<OpId, oneshot::Sender<Result<Bytes, IoError>>>,
    closing: Vec<oneshot::Sender<()>>,
    start: Instant,
    timer: Pin<Box<Sleep>>,
    ops: u64,
}

impl Driver {
    pub(crate) fn new(
        config: Config,
        options: Options,
        shared: Arc<Shared>,
        (commands, controls): (mpsc::Receiver<Command>, mpsc::UnboundedReceiver<Control>),
        (maps, meta): (MapWatch, Option<MetaClient>),
    ) -> Self {
        let start = Instant::now();
        let seed = (config.session.0 >> 64) as u64 ^ config.session.0 as u64;
        Self {
            core: Core::new(config.clone(), seed),
            throttle: Throttle::new(),
            held: None,
            config,
            options,
            shared,
            commands,
            controls,
            gate: None,
            fetcher: None,
            last_report: None,
            maps,
            credentials: meta.as_ref().map_or_else(cairn_identity::installed, MetaClient::credentials),
            security: Arc::default(),
            rejections: Rejections::default(),
            meta,
            maps_live: true,
            links: BTreeMap::new(),
            out_of_files: false,
            incompatible: BTreeSet::new(),
            next_mismatch_log: Duration::ZERO,
            waiting: BTreeMap::new(),
            closing: Vec::new(),
            start,
            timer: Box::pin(sleep_until(start + NEVER)),
            ops: 0,
        }
    }

    pub(crate) fn set_gate(&mut self, gate: GateDriver) {
        self.core.set_gated(self.now(), true);
        self.gate = Some(gate);
    }

    pub(crate) fn set_backing(&mut self, backing: Arc<dyn Backing>) {
        self.fetcher = Some(Fetcher::new(backing));
    }

    /// Runs until the volume is closed or its last handle is dropped.
    pub(crate) async fn run(mut self) {
        self.apply_map();
        loop {
            self.release_held();
            if !self.closing.is_empty() {
                // A backup that cannot be read must not keep the volume open.
                self.core.abandon_fetches(self.now());
            }
            self.drain();
            if !self.closing.is_empty() && self.core.is_idle() {
                break;
            }
            match self.next_event().await {
                Event::Command(None) => break,
                Event::Command(Some(command)) => self.admit(command),
                Event::Control(control) => self.handle_control(control),
                Event::Map => self.apply_map(),
                Event::MapsEnded => self.maps_live = false,
                Event::Link(osd, event) => self.handle_link(osd, event),
                Event::Fetched(id, data) => self.core.handle_fetched(self.now(), id, data),
                Event::Time => self.core.handle_timeout(self.now()),
            }
        }
        poll_fn(|cx| {
            self.links.values_mut().for_each(|link| link.shut_down(cx));
            Poll::Ready(())
        })
        .await;
        for done in self.closing.drain(..) {
            // The caller may have gone.
            let _ = done.send(());
        }
        // Dropping the remaining senders tells their callers that the volume is closed.
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// The map comes first, because it may change the limits. Commands come before links, so that operations that are
    /// submitted together are sent in one frame.
    async fn next_event(&mut self) -> Event {
        self.set_timer();
        let takes_commands = self.core.can_accept_op() && self.closing.is_empty() && self.held.is_none();
        let has_backing = self.fetcher.is_some();
        tokio::select! {
            biased;
            changed = self.maps.changed(), if self.maps_live => match changed {
                Ok(()) => Event::Map,
                Err(_) => Event::MapsEnded,
            },
            Some(control) = self.controls.recv() => Event::Control(control),
            command = self.commands.recv(), if takes_commands => Event::Command(command),
            Some((id, data)) = Fetcher::next(self.fetcher.as_mut()), if has_backing => Event::Fetched(id, data),
            () = self.timer.as_mut() => Event::Time,
            (osd, event) = poll_fn(|cx| poll_links(&mut self.links, cx)) => Event::Link(osd, event),
        }
    }

    /// Whether the volume's limits admit the next command. A failed session answers at once.
    fn is_admitted(&self, now: Duration) -> bool {
        self.core.fatal().is_some() || self.throttle.is_open(now)
    }

    fn admit(&mut self, command: Command) {
        let now = self.now();
        if self.is_admitted(now) {
            return self.handle_command(now, command);
        }
        self.held = Some(command);
        self.shared.throttled().start();
    }

    /// The core could accept the command when it was received, and has got no other since.
    fn release_held(&mut self) {
        let Some(now) = self.held.as_ref().map(|_| self.now()).filter(|now| self.is_admitted(*now)) else { return };
        let command = self.held.take().expect("checked above");
        self.shared.throttled().stop();
        self.handle_command(now, command);
    }

    /// Resets the timer only if it would fire too late, or has fired: most requests complete long before their deadline.
    fn set_timer(&mut self) {
        let opens = self.held.as_ref().map(|_| self.throttle.opens_at());
        let next = [self.core.poll_timeout(), opens].into_iter().flatten().min();
        let wanted = self.start + next.unwrap_or(NEVER);
        if wanted < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(wanted);
        }
    }

    fn apply_map(&mut self) {
        let map = Arc::clone(&self.maps.borrow_and_update());
        if let Some(fence) = map.volumes.get(&self.config.volume) {
            self.throttle.set_limits(self.now(), fence.limits);
        }
        if *self.security != map.security {
            self.security = Arc::new(map.security.clone());
            for osd in self.links.keys().copied().collect::<Vec<_>>() {
                let trust = self.trust(osd);
                self.links.get_mut(&osd).expect("it was listed").set_trust(trust);
            }
        }
        self.core.handle_map(self.now(), map);
    }

    fn trust(&self, osd: OsdId) -> Trust {
        let host = self.maps.borrow().osds.get(&osd).map(|osd| osd.location.host.clone()).unwrap_or_default();
        Trust { credentials: self.credentials.clone(), host, security: Arc::clone(&self.security) }
    }

    fn handle_command(&mut self, now: Duration, command: Command) {
        match command {
            Command::Run { op, done } => {
                self.ops += 1;
                self.throttle.count(now, &op);
                let trace = TraceId(mix(self.config.session.0 as u64 ^ self.ops));
                let id = self.core.handle_op(now, op, trace);
                self.waiting.insert(id, done);
            }
            Command::Grow { size, done } => {
                self.core.handle_size(size);
                self.shared.size.store(self.core.size(), Ordering::Relaxed);
                // The caller may have gone.
                let _ = done.send(());
            }
            Command::Close { done } => self.closing.push(done),
        }
    }

    fn handle_control(&mut self, control: Control) {
        let now = self.now();
        match control {
            Control::Prepared { through, freeze } => {
                if let Some(gate) = &mut self.gate {
                    gate.record(&self.core, through, freeze.as_ref());
                }
                self.core.handle_snapshots_prepared(now, through);
            }
            Control::Ungate => self.core.set_gated(now, false),
            Control::Stall { done } => {
                let stall = self.core.stall(now).map(|(waited, cause)| Stall { waited, cause: self.describe(cause) });
                // The caller may have gone.
                let _ = done.send(stall);
            }
        }
    }

    /// Adds what only the driver knows about a connection.
    fn describe(&self, cause: StallCause) -> String {
        if let StallCause::NoAnswer(osd) = cause
            && let Some(error) = self.rejections.cause(osd)
        {
            return format!("cannot connect to {osd}: {error}");
        }
        match cause {
            StallCause::NoAnswer(osd) if self.incompatible.contains(&osd) => {
                format!("{osd} runs an incompatible release of Cairn")
            }
            StallCause::NoAnswer(osd) if self.out_of_files => {
                format!("cannot connect to {osd}: the process has reached its limit of open files")
            }
            StallCause::Backing => match self.fetcher.as_ref().and_then(Fetcher::last_error) {
                Some(error) => format!("{cause}: {error}"),
                None => cause.to_string(),
            },
            cause => cause.to_string(),
        }
    }

    fn handle_link(&mut self, osd: OsdId, event: LinkEvent) {
        let now = self.now();
        match event {
            LinkEvent::Up(welcome) => {
                tracing::debug!(%osd, incarnation = %welcome.incarnation, "connected");
                self.out_of_files = false;
                self.incompatible.remove(&osd);
                self.rejections.clear(osd);
                self.core.handle_link_up(now, osd);
            }
            LinkEvent::Message(Message::Reply(reply)) => self.core.handle_reply(now, osd, reply),
            LinkEvent::Message(Message::Request(_) | Message::Peer(_)) => {
                tracing::warn!(%osd, "volume client received a message that is only valid between OSDs; ignoring it");
            }
            LinkEvent::Down(error) => {
                if let Some(mismatch) = error.mismatch() {
                    return self.handle_mismatch(now, osd, mismatch);
                }
                match self.rejections.record(now, osd, &error) {
                    Some(TlsFailure::Revoked) => {
                        tracing::error!(volume = %self.config.volume, %osd, %error, "the OSD refuses this process");
                        return self.core.handle_revoked(osd);
                    }
                    Some(failure) if !self.shared.waits_for_compatible_osd => {
                        return self.core.handle_link_incompatible(now, osd, BadAnswer::Tls(osd, failure));
                    }
                    _ => {}
                }
                let out_of_files = matches!(&error, LinkError::Connect { source, .. } if is_out_of_files(source));
                if out_of_files && !self.out_of_files {
                    tracing::warn!(
                        volume = %self.config.volume, %osd, %error,
                        "cannot connect to an OSD: volume I/O waits for a higher limit of open files"
                    );
                } else {
                    tracing::debug!(%osd, %error, "not connected to the OSD");
                }
                self.out_of_files |= out_of_files;
                self.core.handle_link_down(now, osd);
            }
        }
    }

    fn handle_mismatch(&mut self, now: Duration, osd: OsdId, mismatch: Mismatch) {
        if self.shared.waits_for_compatible_osd {
            self.incompatible.insert(osd);
            if now >= self.next_mismatch_log {
                self.next_mismatch_log = now + MISMATCH_LOG_INTERVAL;
                tracing::error!(volume = %self.config.volume, %osd, %mismatch, "I/O waits: the OSD runs an incompatible build");
            }
            self.core.handle_link_down(now, osd);
            return;
        }
        let cause = match mismatch {
            Mismatch::Versions { ours, theirs } => {
                BadAnswer::Versions { osd, ours: (ours.min, ours.max), theirs: (theirs.min, theirs.max) }
            }
            _ => BadAnswer::Features(osd),
        };
        self.core.handle_link_incompatible(now, osd, cause);
    }

    fn drain(&mut self) {
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Connect { osd, addresses } => self.connect(osd, &addresses),
                Output::Disconnect { osd } => drop(self.links.remove(&osd)),
                Output::Send { to, request } => self.send(to, &request.into()),
                Output::Fetch { id, offset, len } => {
                    self.fetcher.as_mut().expect("the core has a backing").start(self.config.volume, id, offset, len);
                }
                Output::Drained { snapshot } => self.spawn_drain_report(snapshot),
                Output::Done { op, result } => {
                    if let Some(done) = self.waiting.remove(&op) {
                        // The caller may have gone; the operation is complete regardless.
                        let _ = done.send(result);
                    }
                }
            }
        }
        if let Some(gate) = &mut self.gate {
            gate.publish(&self.core, self.start);
        }
        self.shared.busy.store(!self.core.is_idle(), Ordering::Relaxed);
        if let Some(error) = self.core.fatal()
            && self.shared.fatal.set(error).is_ok()
        {
            tracing::warn!(
                volume = %self.config.volume, generation = %self.config.generation, %error,
                "fatal error in the volume client; all further I/O of this attachment of the volume fails"
            );
        }
    }

    /// Reports in a task of its own: a snapshot waits for the report, and writes do not.
    fn spawn_drain_report(&mut self, snapshot: SnapId) {
        let Some(meta) = self.meta.clone() else { return };
        let (volume, generation) = (self.config.volume.0, self.config.generation.0);
        let mut outcomes = self.gate.as_mut().map(|gate| gate.take_outcomes(snapshot)).unwrap_or_default();
        if !self.maps.borrow().allows(Feature::FreezeOptions) {
            outcomes.clear();
        }
        // An outcome is ignored once its snapshot is complete, so no later report may overtake it.
        let previous = self.last_report.take().filter(|_| self.gate.is_some());
        self.last_report = Some(tokio::spawn(async move {
            let freezes = async {
                if let Some(previous) = previous {
                    let _ = previous.await;
                }
                for (SnapId(snapshot), freeze) in outcomes {
                    let request =
                        meta::ReportFreezeRequest { mutation: None, snapshot, generation, freeze: Some(freeze) };
                    if let Err(error) = meta.report_freeze(request).await {
                        tracing::warn!(
                            volume, snapshot, %error,
                            "cannot record whether the filesystem was frozen for the snapshot"
                        );
                    }
                }
            };
            let snapshot = snapshot.0;
            if tokio::time::timeout(FREEZE_REPORT_TIMEOUT, freezes).await.is_err() {
                tracing::warn!(
                    volume,
                    snapshot,
                    "timed out recording whether the filesystem was frozen for the snapshot"
                );
            }
            let request = meta::ReportDrainedRequest { mutation: None, volume, generation, snapshot };
            if let Err(error) = meta.report_drained(request).await {
                tracing::warn!(
                    volume, snapshot, %error,
                    "cannot tell the metadata service that in-flight writes have finished; the snapshot will not be taken"
                );
            }
        }));
    }

    /// A message that is dropped here is treated as lost on the wire: the core resends it.
    fn send(&mut self, to: OsdId, message: &Message) {
        if let Some(link) = self.links.get_mut(&to)
            && let Err(error) = link.send(message)
        {
            tracing::debug!(osd = %to, %error, "cannot send a request to the OSD");
        }
    }

    fn connect(&mut self, osd: OsdId, addresses: &[String]) {
        let usable: Vec<Address> = addresses
            .iter()
            .filter_map(|text| {
                text.parse()
                    .inspect_err(
                        |error| tracing::warn!(%osd, %error, "ignoring an invalid OSD address in the cluster map"),
                    )
                    .ok()
            })
            .collect();
        let trust = self.trust(osd);
        if let Some(link) = self.links.get_mut(&osd) {
            link.reset(usable);
            link.set_trust(trust);
            return;
        }
        let config = LinkConfig {
            addresses: usable,
            hello: self.hello(osd),
            deadline: self.options.dial_deadline,
            backoff: self.options.backoff,
            // The core compares every block that it reads with its checksum.
            limits: Limits { payload_check: PayloadCheck::ByReceiver, ..Limits::default() },
            trust,
        };
        self.links.insert(osd, Link::new(config));
    }

    fn hello(&self, osd: OsdId) -> Hello {
        let cluster: Uuid = self.maps.borrow().cluster;
        let identity = Identity::Client {
            session: self.config.session,
            volume: self.config.volume,
            generation: self.config.generation,
        };
        let encryption = if self.config.ciphers.is_for_encrypted() { cairn_wire::FEATURE_ENCRYPTION } else { 0 };
        let features = cairn_wire::FEATURE_TLS | encryption;
        Hello { versions: PROTOCOL, features, required: 0, cluster, identity, to: osd, shard: 0 }
    }
}

/// Polls all links for their next event, and flushes their send queues.
fn poll_links(links: &mut BTreeMap<OsdId, Link>, cx: &mut Context<'_>) -> Poll<(OsdId, LinkEvent)> {
    let mut first = Poll::Pending;
    for (osd, link) in links {
        if first.is_ready() {
            link.poll_flush(cx);
        } else if let Poll::Ready(event) = link.poll_event(cx) {
            first = Poll::Ready((*osd, event));
        }
    }
    first
}
