//! The dialling side under tokio: a connection that reconnects automatically.
//!
//! A [`Link`] is polled by the task that owns it. It dials, reports that it is up, delivers messages, reports that it is
//! down, and dials again with exponential backoff. Messages queued on a failed connection are lost; the owner decides what to
//! resend.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_wire::{CloseReason, Hello, Message, Welcome};
use tokio::time::{Sleep, sleep, timeout};

use crate::connection::{Connection, ConnectionError, Event, Limits, Reading};
use crate::{Address, Mismatch, QueueError, Stream, Trust};

/// Pauses between attempts to dial.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// After the first failure.
    pub first: Duration,
    /// Never longer than this.
    pub longest: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_millis(20), longest: Duration::from_secs(1) }
    }
}

impl Backoff {
    /// The pause after `failures` consecutive failures, which must be at least one.
    #[must_use]
    pub fn pause(&self, failures: u32) -> Duration {
        let doubled = self.first.saturating_mul(1 << failures.saturating_sub(1).min(16));
        doubled.min(self.longest)
    }
}

/// The addresses and settings of a link.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// Tried in this order.
    pub addresses: Vec<Address>,
    /// The handshake message that identifies this side.
    pub hello: Hello,
    /// Timeout for connecting and the handshake, per address.
    pub deadline: Duration,
    /// Pauses between attempts.
    pub backoff: Backoff,
    /// Limits of the connection.
    pub limits: Limits,
    /// Whether to use TLS, and which certificate the OSD must have.
    pub trust: Trust,
}

/// What happened on a link.
#[derive(Debug)]
pub enum LinkEvent {
    /// A connection is open: messages can be sent.
    Up(Welcome),
    /// A message arrived.
    Message(Message),
    /// The connection was lost, or could not be opened. The link keeps dialling.
    Down(LinkError),
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// It was open, and ended.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// Nothing listens there, or it cannot be reached.
    #[error("cannot connect to {address}: {source}")]
    Connect {
        /// The address that was dialled.
        address: Address,
        /// The OS error.
        source: std::io::Error,
    },
    /// The deadline passed before the handshake was done.
    #[error("no answer from {address} within {} ms", deadline.as_millis())]
    Deadline {
        /// The address that did not answer.
        address: Address,
        /// The timeout that expired.
        deadline: Duration,
    },
    /// The owner asked for a fresh connection.
    #[error("closed the connection to reconnect")]
    Reset,
    /// There is no address to dial.
    #[error("no address is known for the OSD")]
    NoAddress,
}

impl LinkError {
    /// The difference between the two builds, where that is the cause.
    #[must_use]
    pub fn mismatch(&self) -> Option<Mismatch> {
        match self {
            Self::Connection(ConnectionError::Incompatible(mismatch)) => Some(*mismatch),
            _ => None,
        }
    }

    /// Whether the OSD was reached, and a build or a certificate is the cause.
    fn is_answer(&self) -> bool {
        self.mismatch().is_some() || matches!(self, Self::Connection(error) if error.is_distrust())
    }
}

/// A connection that was just made.
#[derive(Debug)]
pub struct Dialled {
    /// The socket.
    pub stream: Stream,
    /// The open connection.
    pub connection: Connection,
    /// The peer's handshake reply.
    pub welcome: Welcome,
    /// Messages that arrived together with the welcome.
    pub early: Vec<Message>,
}

/// Connects and shakes hands within a deadline.
///
/// # Errors
/// When connecting or the handshake fails or times out.
pub async fn dial(
    address: &Address,
    hello: Hello,
    limits: Limits,
    deadline: Duration,
    trust: &Trust,
) -> Result<Dialled, LinkError> {
    let attempt = async {
        let connected = Stream::connect(address).await;
        let mut stream = connected.map_err(|source| LinkError::Connect { address: address.clone(), source })?;
        let mut connection = trust.dial(address, hello, limits).map_err(ConnectionError::Tls)?;
        let (welcome, early) = poll_fn(|cx| poll_welcome(&mut stream, &mut connection, cx)).await?;
        Ok(Dialled { stream, connection, welcome, early })
    };
    timeout(deadline, attempt).await.unwrap_or_else(|_| Err(LinkError::Deadline { address: address.clone(), deadline }))
}

fn poll_welcome(
    stream: &mut Stream,
    connection: &mut Connection,
    cx: &mut Context<'_>,
) -> Poll<Result<(Welcome, Vec<Message>), ConnectionError>> {
    connection.on_writable(&mut stream.polled(cx))?;
    let mut events = Vec::new();
    let read = connection.on_readable(&mut stream.polled(cx), &mut events);
    let mut events = events.into_iter();
    if let Some(Event::Welcome(welcome)) = events.next() {
        return Poll::Ready(Ok((welcome, events.filter_map(Event::into_message).collect())));
    }
    // Sends the next step of the TLS handshake, or the reason for an error.
    let written = connection.on_writable(&mut stream.polled(cx));
    read?;
    written?;
    Poll::Pending
}

type Dialling = Pin<Box<dyn Future<Output = Result<Dialled, LinkError>> + Send>>;

enum State {
    Idle,
    Pausing(Pin<Box<Sleep>>),
    Dialling(Dialling),
    Open { stream: Stream, connection: Box<Connection> },
}

/// A connection that reconnects automatically. Poll it with [`Link::poll_event`] from one task.
pub struct Link {
    config: LinkConfig,
    state: State,
    failures: u32,
    received: VecDeque<LinkEvent>,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link").field("to", &self.config.hello.to).field("open", &self.is_open()).finish_non_exhaustive()
    }
}

impl Link {
    /// A link that dials when it is first polled.
    #[must_use]
    pub fn new(config: LinkConfig) -> Self {
        Self { config, state: State::Idle, failures: 0, received: VecDeque::new() }
    }

    /// Whether messages can be sent.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    /// Where it dials.
    #[must_use]
    pub fn addresses(&self) -> &[Address] {
        &self.config.addresses
    }

    /// Queues a message; it leaves at the next poll, with all that was queued before that.
    ///
    /// # Errors
    /// When no connection is open, or its queue is full.
    pub fn send(&mut self, message: &Message) -> Result<(), QueueError> {
        match &mut self.state {
            State::Open { connection, .. } => connection.queue(message),
            State::Idle | State::Pausing(_) | State::Dialling(_) => Err(QueueError::NotOpen),
        }
    }

    /// Closes the connection and dials `addresses` at once.
    pub fn reset(&mut self, addresses: Vec<Address>) {
        self.config.addresses = addresses;
        self.failures = 0;
        if self.is_open() {
            self.received.push_back(LinkEvent::Down(LinkError::Reset));
        }
        self.state = State::Idle;
    }

    /// Uses `trust` from the next connection on. An open connection that no longer fits it is closed and dialled again.
    pub fn set_trust(&mut self, trust: Trust) {
        self.config.trust = trust;
        if let State::Open { stream: Stream::Tcp(_), connection } = &self.state
            && self.config.trust.is_outdated(connection)
        {
            self.reset(self.config.addresses.clone());
        }
    }

    /// Writes what is queued, reads what has come, dials when there is no connection, and returns what happened
    /// next.
    pub fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<LinkEvent> {
        loop {
            if let Some(event) = self.received.pop_front() {
                return Poll::Ready(event);
            }
            match &mut self.state {
                State::Idle => self.state = State::Dialling(Box::pin(dial_any(self.config.clone()))),
                State::Pausing(pause) => match pause.as_mut().poll(cx) {
                    Poll::Ready(()) => self.state = State::Idle,
                    Poll::Pending => return Poll::Pending,
                },
                State::Dialling(dialling) => match dialling.as_mut().poll(cx) {
                    // The policy has changed during the handshake.
                    Poll::Ready(Ok(Dialled { stream: Stream::Tcp(_), connection, .. }))
                        if self.config.trust.is_outdated(&connection) =>
                    {
                        return Poll::Ready(self.fail(LinkError::Reset));
                    }
                    Poll::Ready(Ok(Dialled { stream, connection, welcome, early })) => {
                        self.failures = 0;
                        self.received.extend(early.into_iter().map(LinkEvent::Message));
                        self.state = State::Open { stream, connection: Box::new(connection) };
                        return Poll::Ready(LinkEvent::Up(welcome));
                    }
                    Poll::Ready(Err(error)) => return Poll::Ready(self.fail(error)),
                    Poll::Pending => return Poll::Pending,
                },
                State::Open { stream, connection } => match poll_open(stream, connection, &mut self.received, cx) {
                    Ok(Reading::Drained) if self.received.is_empty() => return Poll::Pending,
                    Ok(_) => {}
                    Err(error) => {
                        let down = self.fail(error.into());
                        self.received.push_back(down);
                    }
                },
            }
        }
    }

    /// Writes what is queued and reads nothing. A failure shows at the next [`Link::poll_event`].
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) {
        if let State::Open { stream, connection } = &mut self.state
            && connection.wants_write()
        {
            let _ = connection.on_writable(&mut stream.polled(cx));
        }
    }

    fn fail(&mut self, error: LinkError) -> LinkEvent {
        self.failures = self.failures.saturating_add(1);
        self.state = State::Pausing(Box::pin(sleep(self.config.backoff.pause(self.failures))));
        LinkEvent::Down(error)
    }

    /// Sends a close frame and drops the connection, if one is open.
    pub fn shut_down(&mut self, cx: &mut Context<'_>) {
        if let State::Open { stream, connection } = &mut self.state {
            connection.close(CloseReason::ShuttingDown);
            // The other side sees the stream end even when this does not reach it.
            let _ = connection.on_writable(&mut stream.polled(cx));
        }
        self.state = State::Idle;
    }
}

fn poll_open(
    stream: &mut Stream,
    connection: &mut Connection,
    received: &mut VecDeque<LinkEvent>,
    cx: &mut Context<'_>,
) -> Result<Reading, ConnectionError> {
    connection.on_writable(&mut stream.polled(cx))?;
    let mut events = Vec::new();
    let read = connection.on_readable(&mut stream.polled(cx), &mut events);
    received.extend(events.into_iter().filter_map(Event::into_message).map(LinkEvent::Message));
    if read.is_err() {
        let _ = connection.on_writable(&mut stream.polled(cx));
    }
    read
}

async fn dial_any(config: LinkConfig) -> Result<Dialled, LinkError> {
    let mut last = LinkError::NoAddress;
    for address in &config.addresses {
        match dial(address, config.hello, config.limits, config.deadline, &config.trust).await {
            Ok(open) => return Ok(open),
            // An unreachable address must not hide what the OSD said at another.
            Err(_) if last.is_answer() => {}
            Err(error) => last = error,
        }
    }
    Err(last)
}
