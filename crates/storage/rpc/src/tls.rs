//! TLS between a [`Connection`](crate::Connection) and its non-blocking socket.
//!
//! One system call receives or sends many records. The pieces of a frame are gathered into full records, so a payload is
//! copied once on its way out.

use std::io::{self, IoSlice, Read, Write};
use std::sync::Arc;

use cairn_identity::{Identity, Peer};
use cairn_types::security::{Caller, Role, Security};
use rustls::{CertificateError, ClientConnection, ServerConnection};

/// Maximum bytes of ciphertext that one system call receives.
const RECEIVE_BYTES: usize = 128 << 10;
/// Maximum bytes of ciphertext that wait for the socket. The peer decrypts one batch while the next is encrypted.
const SEND_BYTES: usize = 128 << 10;

/// Why TLS failed at this end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The OSD's certificate has expired. The OSD renews it by itself.
    #[error("{0}")]
    Expired(String),
    /// The OSD's certificate is foreign, revoked or not that of its host, or the OSD does not use TLS.
    #[error("{0}")]
    Untrusted(String),
    /// This process's credential directory cannot be used.
    #[error("{0}")]
    Credentials(String),
    /// A record was damaged, or the peer broke the protocol.
    #[error("TLS failed: {0}")]
    Protocol(String),
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::other(error)
    }
}

/// What a dialler needs for one TLS handshake.
pub(crate) struct Handshake {
    pub(crate) identity: Arc<Identity>,
    pub(crate) host: String,
    pub(crate) security: Arc<Security>,
}

impl Handshake {
    /// rustls has verified the chain and the role. This checks the host and the revocations.
    fn verify(&self, session: &rustls::Connection) -> Result<Peer, TlsError> {
        let untrusted = |cause| Err(TlsError::Untrusted(cause));
        let Some(certificate) = cairn_identity::server_principal(session) else {
            return untrusted("the server's certificate names no principal; check the address".to_owned());
        };
        let (principal, host) = (&certificate.caller.principal, &self.host);
        if principal.role() != Role::Osd || principal.name() != host {
            return untrusted(format!(
                "the server's certificate is that of {principal}, and the cluster map has this OSD on host {host}; check \
                 the address"
            ));
        }
        if !self.security.admits(&certificate.caller) {
            return untrusted(format!(
                "the certificate of {principal} is revoked, or from a CA that has been replaced; enrol that host again"
            ));
        }
        Ok(Peer::Verified(certificate))
    }
}

enum Phase {
    Dialling(Handshake),
    Accepting(Arc<Identity>),
    Established(Peer),
}

/// One TLS session.
pub(crate) struct Tls {
    session: rustls::Connection,
    phase: Phase,
    /// `received[start..end]` is ciphertext that rustls has not seen yet.
    received: Vec<u8>,
    start: usize,
    end: usize,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("peer", &self.peer()).finish_non_exhaustive()
    }
}

impl Tls {
    pub(crate) fn dial(handshake: Handshake) -> Result<Box<Self>, TlsError> {
        let name = cairn_identity::server_name(Role::Osd);
        let session = ClientConnection::new(handshake.identity.client_config(), name).map_err(protocol)?;
        Ok(Self::new(session.into(), Phase::Dialling(handshake), &[]))
    }

    /// `first` is what has been read from the socket already.
    pub(crate) fn accept(identity: Arc<Identity>, first: &[u8]) -> Result<Box<Self>, TlsError> {
        let session = ServerConnection::new(identity.server_config()).map_err(protocol)?;
        Ok(Self::new(session.into(), Phase::Accepting(identity), first))
    }

    fn new(mut session: rustls::Connection, phase: Phase, first: &[u8]) -> Box<Self> {
        session.set_buffer_limit(Some(SEND_BYTES));
        let mut received = vec![0; RECEIVE_BYTES.max(first.len())];
        received[..first.len()].copy_from_slice(first);
        Box::new(Self { session, phase, received, start: 0, end: first.len() })
    }

    /// The other end, once the handshake is complete. An accepting side must refuse all but [`Peer::Verified`].
    pub(crate) fn peer(&self) -> Option<&Peer> {
        match &self.phase {
            Phase::Established(peer) => Some(peer),
            Phase::Dialling(_) | Phase::Accepting(_) => None,
        }
    }

    pub(crate) fn caller(&self) -> Option<&Caller> {
        match self.peer()? {
            Peer::Verified(certificate) => Some(&certificate.caller),
            _ => None,
        }
    }

    /// Whether ciphertext waits for the socket.
    pub(crate) fn wants_write(&self) -> bool {
        self.session.wants_write()
    }

    /// The plaintext side of `socket`.
    pub(crate) fn over<'a, S>(&'a mut self, socket: &'a mut S) -> Plaintext<'a, S> {
        Plaintext { tls: self, socket }
    }

    /// Passes some of the received ciphertext to rustls.
    fn decrypt(&mut self) -> io::Result<()> {
        self.start += self.session.read_tls(&mut &self.received[self.start..self.end])?;
        if let Err(error) = self.session.process_new_packets() {
            return Err(self.classify(&error).into());
        }
        let peer = match &self.phase {
            Phase::Established(_) => return Ok(()),
            _ if self.session.is_handshaking() => return Ok(()),
            Phase::Dialling(handshake) => handshake.verify(&self.session)?,
            Phase::Accepting(identity) => identity.peer(&self.session),
        };
        self.phase = Phase::Established(peer);
        Ok(())
    }

    fn classify(&self, error: &rustls::Error) -> TlsError {
        use rustls::Error::{InvalidCertificate, InvalidMessage};
        match (&self.phase, error) {
            (
                Phase::Dialling(_),
                InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }),
            ) => TlsError::Expired(cairn_identity::explain(error)),
            (Phase::Dialling(_), InvalidCertificate(_)) => TlsError::Untrusted(cairn_identity::explain(error)),
            (Phase::Dialling(_), InvalidMessage(_)) => TlsError::Untrusted(
                "the server does not use TLS; check that its host is enrolled (`cairn security status`)".to_owned(),
            ),
            _ => protocol(error),
        }
    }
}

fn protocol(error: impl ToString) -> TlsError {
    TlsError::Protocol(error.to_string())
}

/// A TLS session with its socket, for one call.
pub(crate) struct Plaintext<'a, S> {
    tls: &'a mut Tls,
    socket: &'a mut S,
}

impl<S: Read> Read for Plaintext<'_, S> {
    /// Would block only when the socket would, and nothing is buffered.
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (tls, mut filled) = (&mut *self.tls, 0);
        while filled < into.len() {
            match tls.session.reader().read(&mut into[filled..]) {
                Ok(0) => break,
                Ok(len) => filled += len,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if tls.start < tls.end => tls.decrypt()?,
                Err(_) if filled > 0 => break,
                // Frames have lengths, so an end without TLS's closing alert cannot truncate one unnoticed.
                Err(_) => match self.socket.read(&mut tls.received)? {
                    0 => break,
                    len => (tls.start, tls.end) = (0, len),
                },
            }
        }
        Ok(filled)
    }
}

impl<S: Write> Write for Plaintext<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    /// Sends the previous batch, and encrypts the next. Nothing is taken before the peer is known.
    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        if self.tls.peer().is_none() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.tls.session.writer().write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.tls.session.wants_write() {
            match self.tls.session.write_tls(self.socket) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}
