//! One framed connection as a state machine over a non-blocking byte stream: no threads, no clock, no socket of its
//! own. An event loop calls [`Connection::on_readable`] and [`Connection::on_writable`] when its poller says so.

use std::io::{self, Read, Write};
use std::sync::Arc;

use cairn_identity::{Identity, Peer, TLS_HANDSHAKE_BYTE};
use cairn_types::security::Caller;
use cairn_types::{Epoch, Incarnation, OsdId};
use cairn_wire::{
    CloseReason, Decoder, Frame, Hello, Message, PROTOCOL, PayloadCheck, VersionRange, Welcome, WireError,
    encode_close, encode_hello, encode_welcome,
};
use uuid::Uuid;

use crate::mismatch::Mismatch;
use crate::outbox::{Outbox, QueueError};
use crate::tls::{Handshake, Tls, TlsError};

/// If at least this many bytes of a payload are missing, they are received directly into its buffer.
const DIRECT_MIN: usize = 16 << 10;
/// Maximum bytes received by one system call.
const RECEIVE_MAX: usize = 1 << 20;

/// Limits of one connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum bytes queued for sending. One message may exceed it.
    pub queue_bytes: usize,
    /// Maximum bytes received in one loop iteration, so that other connections are served too.
    pub read_budget_bytes: usize,
    /// Bytes received ahead of decoding.
    pub staging_bytes: usize,
    /// Where payload checksums are verified.
    pub payload_check: PayloadCheck,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            queue_bytes: 64 << 20,
            read_budget_bytes: 4 << 20,
            staging_bytes: 64 << 10,
            payload_check: PayloadCheck::AtDecode,
        }
    }
}

/// The identity that the accepting OSD sends in the handshake.
#[derive(Clone, Copy, Debug)]
pub struct Local {
    /// The cluster's id.
    pub cluster: Uuid,
    /// The OSD's id.
    pub osd: OsdId,
    /// The OSD's current incarnation.
    pub incarnation: Incarnation,
    /// Its number of shards.
    pub shards: u16,
    /// The map epoch it knows.
    pub epoch: Epoch,
    /// Its optional features.
    pub features: u64,
}

impl Local {
    /// Validates a hello, and builds the welcome. The caller checks whether the dialler's incarnation is current.
    ///
    /// # Errors
    /// The reason to close the connection.
    pub fn answer(&self, hello: &Hello) -> Result<Welcome, CloseReason> {
        // Identity first: a dialler gives up on a mismatch, so only the OSD that it meant may report one.
        if hello.cluster != self.cluster {
            return Err(CloseReason::WrongCluster);
        }
        if hello.to != self.osd || hello.shard >= self.shards {
            return Err(CloseReason::WrongOsd { found: self.osd });
        }
        let ours = CloseReason::NoCommonVersion { min: PROTOCOL.min, max: PROTOCOL.max };
        let version = PROTOCOL.newest_common(hello.versions).ok_or(ours)?;
        let missing = hello.required & !self.features;
        if missing != 0 {
            return Err(CloseReason::MissingFeatures { missing });
        }
        Ok(Welcome {
            version,
            features: hello.features & self.features,
            cluster: self.cluster,
            osd: self.osd,
            incarnation: self.incarnation,
            shards: self.shards,
            epoch: self.epoch,
        })
    }
}

/// An event received on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Accepting side: the peer's hello. The welcome is queued; [`Connection::close`] withdraws it.
    Hello(Hello),
    /// Dialling side: the connection is open.
    Welcome(Welcome),
    /// One operation.
    Message(Message),
}

impl Event {
    /// The operation, if it is one.
    #[must_use]
    pub fn into_message(self) -> Option<Message> {
        match self {
            Self::Message(message) => Some(message),
            Self::Hello(_) | Self::Welcome(_) => None,
        }
    }
}

/// Whether a read call emptied the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Yes: wait for readiness.
    Drained,
    /// No: the byte budget is used up; call again without waiting for readiness.
    More,
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The stream ended.
    #[error("the connection was closed")]
    Ended,
    /// The peer closed it, with a reason.
    #[error("the connection was closed: {0}")]
    ClosedByPeer(CloseReason),
    /// This side closed it.
    #[error("this side closed the connection: {0}")]
    ClosedLocally(CloseReason),
    /// The two builds cannot talk to each other.
    #[error("{0}")]
    Incompatible(Mismatch),
    /// The received bytes are not a valid frame.
    #[error("invalid data on the connection: {0}")]
    Wire(#[from] WireError),
    /// This side refused the dialler's certificate, for this reason.
    #[error("{0}")]
    Unauthenticated(String),
    /// TLS failed, or this side does not trust the OSD that it dialled.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The stream failed.
    #[error("the connection failed: {0}")]
    Io(io::Error),
}

impl ConnectionError {
    /// Whether either side has refused the other for its certificate, or for the lack of one.
    #[must_use]
    pub fn is_distrust(&self) -> bool {
        use CloseReason::{CertificateExpired, CertificateRejected, CertificateRevoked, TlsRequired};
        matches!(
            self,
            Self::Unauthenticated(_)
                | Self::Tls(TlsError::Expired(_) | TlsError::Untrusted(_) | TlsError::Credentials(_))
                | Self::ClosedByPeer(TlsRequired | CertificateExpired | CertificateRejected | CertificateRevoked)
        )
    }
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        error.downcast().map_or_else(Self::Io, Self::Tls)
    }
}

/// What is between the frames and the socket.
#[derive(Debug)]
enum Transport {
    Plain,
    /// Accepted; the first byte will tell whether the dialler uses TLS.
    Undecided(Arc<Identity>),
    Tls(Box<Tls>),
}

impl Transport {
    fn read(&mut self, from: &mut impl Read, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain => from.read(into),
            Self::Tls(tls) => tls.over(from).read(into),
            Self::Undecided(identity) => {
                let received = from.read(into)?;
                if into[..received].first() != Some(&TLS_HANDSHAKE_BYTE) {
                    *self = Self::Plain;
                    return Ok(received);
                }
                *self = Self::Tls(Tls::accept(Arc::clone(identity), &into[..received])?);
                self.read(from, into)
            }
        }
    }

    fn tls(&self) -> Option<&Tls> {
        match self {
            Self::Tls(tls) => Some(tls),
            Self::Plain | Self::Undecided(_) => None,
        }
    }
}

#[derive(Debug)]
enum State {
    AwaitHello(Local),
    AwaitWelcome(Hello),
    Open { version: u16 },
    Closing(CloseReason),
}

/// One framed connection. After an error, [`Connection::on_writable`] once more tells the other side why, as far as
/// that can be written; then it is of no further use.
#[derive(Debug)]
pub struct Connection {
    state: State,
    transport: Transport,
    shard: u16,
    decoder: Decoder,
    outbox: Outbox,
    staging: Vec<u8>,
    read_budget_bytes: usize,
}

impl Connection {
    /// The dialling side; the hello is queued.
    #[must_use]
    pub fn dial(hello: Hello, limits: Limits) -> Self {
        let mut connection = Self::new(State::AwaitWelcome(hello), hello.shard, limits);
        connection.outbox.push_frame(encode_hello(&hello));
        connection
    }

    /// The dialling side with TLS. The hello is sent once the OSD's certificate is verified.
    pub(crate) fn dial_tls(hello: Hello, limits: Limits, handshake: Handshake) -> Result<Self, TlsError> {
        Ok(Self { transport: Transport::Tls(Tls::dial(handshake)?), ..Self::dial(hello, limits) })
    }

    /// The accepting side, for TLS or plaintext. It refuses a TLS dialler without a valid certificate. Whether to serve
    /// plaintext or a [`Self::caller`] is for the owner to decide at the hello.
    #[must_use]
    pub fn accept_either(local: Local, limits: Limits, identity: Arc<Identity>) -> Self {
        Self { transport: Transport::Undecided(identity), ..Self::accept(local, limits) }
    }

    /// The accepting side, for plaintext.
    #[must_use]
    pub fn accept(local: Local, limits: Limits) -> Self {
        Self::new(State::AwaitHello(local), 0, limits)
    }

    fn new(state: State, shard: u16, limits: Limits) -> Self {
        Self {
            state,
            transport: Transport::Plain,
            shard,
            decoder: Decoder::new(limits.payload_check),
            outbox: Outbox::new(limits.queue_bytes),
            staging: vec![0; limits.staging_bytes.max(cairn_wire::HEADER_LEN)],
            read_budget_bytes: limits.read_budget_bytes,
        }
    }

    /// Whether the handshake is done and neither side has closed the connection.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    /// The verified certificate of the other end; `None` for plaintext.
    #[must_use]
    pub fn caller(&self) -> Option<&Caller> {
        self.transport.tls()?.caller()
    }

    /// Whether the next read may be a step of a TLS handshake, which takes far longer than other reads.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        match &self.transport {
            Transport::Plain => false,
            Transport::Undecided(_) => true,
            Transport::Tls(tls) => tls.peer().is_none(),
        }
    }

    /// Queues an operation. All that is queued before the next write goes in as few frames as possible and in one
    /// system call.
    ///
    /// # Errors
    /// When the connection is not open, or its queue is full.
    pub fn queue(&mut self, message: &Message) -> Result<(), QueueError> {
        let State::Open { version } = self.state else { return Err(QueueError::NotOpen) };
        self.outbox.push(version, self.shard, message)
    }

    /// Changes [`Limits::payload_check`], once the kind of peer is known.
    pub fn set_payload_check(&mut self, check: PayloadCheck) {
        self.decoder.set_payload_check(check);
    }

    /// Bytes that wait to be written.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.outbox.len()
    }

    /// Whether there is something to write: ask the poller for writability only after a write left this true. A read
    /// may make it true.
    #[must_use]
    pub fn wants_write(&self) -> bool {
        (!self.outbox.is_empty() && !self.is_handshaking()) || self.transport.tls().is_some_and(Tls::wants_write)
    }

    /// Closes the connection: queued messages are dropped, and the reason is queued as the last frame. Write it, then drop
    /// the connection.
    pub fn close(&mut self, reason: CloseReason) {
        self.outbox.clear();
        self.close_after_queued(reason);
    }

    /// Like [`Self::close`], but the reason follows the queued messages.
    pub fn close_after_queued(&mut self, reason: CloseReason) {
        self.outbox.push_frame(encode_close(reason));
        self.state = State::Closing(reason);
    }

    /// Writes what is queued, until all is written or `to` would block.
    ///
    /// # Errors
    /// When the stream failed.
    pub fn on_writable(&mut self, to: &mut impl Write) -> Result<(), ConnectionError> {
        let Transport::Tls(tls) = &mut self.transport else { return Ok(self.outbox.write(to)?) };
        let mut to = tls.over(to);
        self.outbox.write(&mut to)?;
        if !self.outbox.is_empty() {
            return Ok(());
        }
        match to.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Reads the available input and appends its events to `events`. Events before an error are valid.
    ///
    /// # Errors
    /// When the connection is over.
    pub fn on_readable(&mut self, from: &mut impl Read, events: &mut Vec<Event>) -> Result<Reading, ConnectionError> {
        let result = self.read_within_budget(from, events);
        if let Err(ConnectionError::Wire(error)) = result {
            self.close(CloseReason::from(error));
            return Err(Mismatch::received(error).map_or(error.into(), ConnectionError::Incompatible));
        }
        result
    }

    fn read_within_budget(
        &mut self,
        from: &mut impl Read,
        events: &mut Vec<Event>,
    ) -> Result<Reading, ConnectionError> {
        let mut share = self.read_budget_bytes;
        while share > 0 {
            if let State::Closing(reason) = self.state {
                return Err(ConnectionError::ClosedLocally(reason));
            }
            let received = match self.receive(from, events) {
                Ok(received) => received,
                Err(ConnectionError::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(Reading::Drained);
                }
                Err(ConnectionError::Io(error)) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if received == 0 {
                return Err(ConnectionError::Ended);
            }
            share = share.saturating_sub(received);
        }
        Ok(Reading::More)
    }

    /// One read, and what it completed. A short read is not taken for an empty stream: behind it the end of the
    /// stream may already wait, for which an edge-triggered poller gives no second event.
    fn receive(&mut self, from: &mut impl Read, events: &mut Vec<Event>) -> Result<usize, ConnectionError> {
        if self.decoder.payload_missing() >= DIRECT_MIN {
            let asked = self.decoder.payload_missing().min(RECEIVE_MAX);
            let received = self.decoder.payload_space(asked, |space| self.transport.read(from, space))?;
            self.decode(0, events)?;
            return Ok(received);
        }
        let received = self.transport.read(from, &mut self.staging)?;
        self.decode(received, events)?;
        Ok(received)
    }

    /// Decodes the first `len` staged bytes.
    fn decode(&mut self, len: usize, events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        let staging = std::mem::take(&mut self.staging);
        let mut input = &staging[..len];
        let result = loop {
            match self.decoder.decode(&mut input) {
                Ok(Some(frame)) => {
                    if let Err(error) = self.handle(frame, events) {
                        break Err(error);
                    }
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(error.into()),
            }
        };
        self.staging = staging;
        result
    }

    fn handle(&mut self, frame: Frame, events: &mut Vec<Event>) -> Result<(), ConnectionError> {
        match (frame, &self.state) {
            (Frame::Close(reason), state) => {
                let ours = if let State::AwaitWelcome(hello) = state { hello.versions } else { PROTOCOL };
                let mismatch = Mismatch::reported(reason, ours);
                return Err(mismatch.map_or(ConnectionError::ClosedByPeer(reason), ConnectionError::Incompatible));
            }
            (Frame::Operations { mut messages, .. }, State::Open { .. }) => {
                events.extend(messages.drain(..).map(Event::Message));
                self.decoder.recycle(messages);
            }
            (Frame::Hello(hello), State::AwaitHello(local)) => match local.answer(&hello) {
                Ok(welcome) => {
                    self.authenticate()?;
                    self.outbox.push_frame(encode_welcome(&welcome));
                    self.open(welcome.version);
                    events.push(Event::Hello(hello));
                }
                Err(reason @ CloseReason::NoCommonVersion { .. }) => {
                    return Err(self.reject(reason, Mismatch::Versions { ours: PROTOCOL, theirs: hello.versions }));
                }
                Err(reason @ CloseReason::MissingFeatures { missing }) => {
                    return Err(self.reject(reason, Mismatch::FeaturesMissingHere(missing)));
                }
                Err(reason) => return Err(self.close_with_error(reason)),
            },
            (Frame::Welcome(welcome), State::AwaitWelcome(hello)) => {
                if welcome.cluster != hello.cluster {
                    return Err(self.close_with_error(CloseReason::WrongCluster));
                }
                if welcome.osd != hello.to {
                    return Err(self.close_with_error(CloseReason::WrongOsd { found: welcome.osd }));
                }
                if !(hello.versions.min..=hello.versions.max).contains(&welcome.version) {
                    let (ours, found) = (hello.versions, welcome.version);
                    let mismatch = Mismatch::Versions { ours, theirs: VersionRange { min: found, max: found } };
                    return Err(self.reject(CloseReason::UnknownVersion { found }, mismatch));
                }
                self.open(welcome.version);
                events.push(Event::Welcome(welcome));
            }
            (Frame::Hello(_) | Frame::Welcome(_) | Frame::Operations { .. }, _) => {
                return Err(WireError::OutOfPlace { what: "this frame" }.into());
            }
        }
        Ok(())
    }

    /// Refuses a TLS dialler whose certificate is not valid. Its hello has been read, so the reason is not lost to a reset.
    fn authenticate(&mut self) -> Result<(), ConnectionError> {
        let (reason, cause) = match self.transport.tls().map(Tls::peer) {
            None | Some(Some(Peer::Verified(_))) => return Ok(()),
            Some(Some(Peer::Expired(_, cause))) => (CloseReason::CertificateExpired, cause.clone()),
            Some(Some(Peer::Rejected(cause))) => (CloseReason::CertificateRejected, cause.clone()),
            Some(_) => (CloseReason::TlsRequired, "the dialler has sent no certificate".to_owned()),
        };
        self.close(reason);
        Err(ConnectionError::Unauthenticated(cause))
    }

    fn open(&mut self, version: u16) {
        self.decoder.establish(version);
        self.state = State::Open { version };
    }

    fn reject(&mut self, reason: CloseReason, mismatch: Mismatch) -> ConnectionError {
        self.close(reason);
        ConnectionError::Incompatible(mismatch)
    }

    fn close_with_error(&mut self, reason: CloseReason) -> ConnectionError {
        self.close(reason);
        ConnectionError::ClosedLocally(reason)
    }
}
