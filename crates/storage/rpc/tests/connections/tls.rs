//! TLS between two connections, over pipes that deliver in pieces of any size.

use cairn_identity::{Authority, Credentials, Grant, now_s};
use cairn_rpc::{Reading, TlsError};
use cairn_types::security::{Revocation, Security, SecurityMode};

use super::*;

/// A storage CA, and the credentials that it has issued.
struct Ca(tempfile::TempDir);

impl Ca {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn authority(&self) -> Authority {
        Authority::at(&self.0.path().join("authority"))
    }

    fn issue(&self, principal: &str) -> Arc<Credentials> {
        let dir = self.0.path().join(principal);
        self.authority().enrol_locally(&dir, &principal.parse().unwrap(), SecurityMode::Enforced).unwrap();
        Credentials::open(&dir).unwrap()
    }

    fn issue_expired(&self, principal: &str) -> Arc<Credentials> {
        let credentials = self.issue(principal);
        let (identity, key) = (credentials.current().unwrap().unwrap(), credentials.key().unwrap());
        let (principal, public_key) = (identity.principal(), key.public_key());
        let grant = Grant { principal, public_key, epoch: Epoch(0), now_s: now_s() - 200, lifetime_s: 100 };
        credentials.store_certificate(&self.authority().sign(&identity.policy.signer, &grant).unwrap()).unwrap();
        credentials
    }
}

fn trust(credentials: &Arc<Credentials>) -> Trust {
    Trust { credentials: Some(Arc::clone(credentials)), host: "h".into(), ..Trust::default() }
}

fn pair(trust: &Trust, osd: &Credentials, piece: usize, room: usize) -> Pair {
    let limits = Limits::default();
    Pair {
        dialler: trust.dial(&"tcp:127.0.0.1:1".parse().unwrap(), hello(), limits).unwrap(),
        acceptor: Connection::accept_either(local(), limits, osd.current().unwrap().unwrap()),
        there: Pipe::new(piece, room),
        back: Pipe::new(piece, room),
    }
}

/// The error with which the dialler's handshake ends. The acceptor must not have seen a hello.
fn refusal(mut pair: Pair) -> ConnectionError {
    let mut seen = Vec::new();
    for _ in 0..3 {
        // An acceptor that refuses still sends its reason.
        let _ = carry(&mut pair.dialler, &mut pair.there, &mut pair.acceptor, &mut seen);
        assert_eq!(seen, []);
        if let Err(error) = carry(&mut pair.acceptor, &mut pair.back, &mut pair.dialler, &mut seen) {
            return error;
        }
    }
    panic!("the handshake did not fail: {seen:?}");
}

#[test]
fn frames_of_any_size_pass_in_any_pieces_and_only_as_ciphertext() {
    let ca = Ca::new();
    let (node, osd) = (ca.issue("node:a"), ca.issue("osd:h"));
    for (piece, room) in [(1, 7), (50, 100), (4096, 8192), (16_406, 1 << 20), (16 << 20, 64 << 20)] {
        let mut pair = pair(&trust(&node), &osd, piece, room);
        assert_eq!(pair.settle().1.unwrap(), [Event::Hello(hello())]);
        let principal = |end: &Connection| end.caller().unwrap().principal.to_string();
        assert_eq!([principal(&pair.acceptor), principal(&pair.dialler)], ["node:a", "osd:h"]);
        let blocks: &[usize] = if room < 1000 { &[1, 0] } else { &[1, 3, 1024, 0, 4, 40] };
        let sent: Vec<Message> = blocks.iter().map(|blocks| write(7, *blocks)).collect();
        sent.iter().for_each(|message| pair.dialler.queue(message).unwrap());
        pair.dialler.on_writable(&mut pair.there).unwrap();
        assert!(!pair.there.bytes.make_contiguous().windows(16).take(8192).any(|bytes| bytes == [7; 16]));
        let received: Vec<Message> = pair.settle().1.unwrap().into_iter().filter_map(Event::into_message).collect();
        assert!(received == sent, "in pieces of {piece}");
    }
}

#[test]
fn a_batch_takes_one_write_and_buffered_input_is_not_forgotten() {
    let ca = Ca::new();
    let mut pair = pair(&trust(&ca.issue("node:a")), &ca.issue("osd:h"), 16 << 20, 64 << 20);
    let limits = Limits { read_budget_bytes: 1, staging_bytes: 1024, ..Limits::default() };
    pair.acceptor = Connection::accept_either(local(), limits, ca.issue("osd:h").current().unwrap().unwrap());
    pair.settle().1.unwrap();
    (0..16).for_each(|seq| pair.dialler.queue(&write(seq, 1)).unwrap());
    let before = pair.there.writes;
    pair.dialler.on_writable(&mut pair.there).unwrap();
    assert_eq!((pair.there.writes - before, pair.dialler.wants_write()), (1, false));
    let mut events = Vec::new();
    while pair.acceptor.on_readable(&mut pair.there, &mut events).unwrap() == Reading::More {}
    assert_eq!(events.len(), 16);
}

#[test]
fn a_damaged_record_ends_the_connection() {
    let ca = Ca::new();
    let mut pair = pair(&trust(&ca.issue("node:a")), &ca.issue("osd:h"), 1 << 20, 1 << 20);
    pair.settle().1.unwrap();
    pair.dialler.queue(&write(1, 1)).unwrap();
    pair.dialler.on_writable(&mut pair.there).unwrap();
    pair.there.bytes[1000] ^= 1;
    let error = pair.settle().1.unwrap_err();
    assert!(matches!(error, ConnectionError::Tls(TlsError::Protocol(_))) && !error.is_distrust(), "{error}");
}

#[test]
fn a_dialler_learns_why_its_certificate_is_refused() {
    let (ca, other) = (Ca::new(), Ca::new());
    let osd = ca.issue("osd:h");
    let foreign = other.issue("node:a");
    // It trusts this cluster's root too, so only the OSD can refuse.
    let mut policy = foreign.current().unwrap().unwrap().policy.clone();
    policy.roots.extend(ca.authority().roots().unwrap());
    policy.serial += 1;
    foreign.store_policy(&policy).unwrap();
    let cases =
        [(foreign, CloseReason::CertificateRejected), (ca.issue_expired("node:b"), CloseReason::CertificateExpired)];
    for (credentials, expected) in cases {
        let error = refusal(pair(&trust(&credentials), &osd, 1 << 20, 1 << 20));
        assert!(matches!(error, ConnectionError::ClosedByPeer(reason) if reason == expected), "{error}");
    }
}

#[test]
fn no_hello_is_sent_to_a_server_that_is_not_the_osd() {
    let ca = Ca::new();
    let trust = trust(&ca.issue("node:a"));
    let refused = |trust: &Trust, server: Arc<Credentials>| refusal(pair(trust, &server, 1 << 20, 1 << 20));
    let revoked = [("osd:h".parse().unwrap(), Revocation { epoch: Epoch(1), reinstated: false })].into();
    let revoking = Trust { security: Arc::new(Security { revoked, ..Security::default() }), ..trust.clone() };
    let plain = Connection::accept(local(), Limits::default());
    let errors = [
        (refused(&trust, Ca::new().issue("osd:h")), "from another cluster"),
        (refused(&trust, ca.issue("node:h")), "another kind of daemon"),
        (refused(&trust, ca.issue("osd:other")), "that of osd:other, and the cluster map has this OSD on host h"),
        (refused(&revoking, ca.issue("osd:h")), "osd:h is revoked"),
        (refusal(Pair { acceptor: plain, ..pair(&trust, &ca.issue("osd:h"), 1 << 20, 1 << 20) }), "does not use TLS"),
    ];
    for (error, cause) in errors {
        assert!(matches!(&error, ConnectionError::Tls(TlsError::Untrusted(text)) if text.contains(cause)), "{error}");
    }
    let expired = refused(&trust, ca.issue_expired("osd:h"));
    assert!(matches!(expired, ConnectionError::Tls(TlsError::Expired(_))), "{expired}");
}

#[test]
fn a_listener_with_a_certificate_also_accepts_plaintext() {
    let mut pair = pair(&Trust::default(), &Ca::new().issue("osd:h"), 1, 7);
    assert_eq!(pair.settle().1.unwrap(), [Event::Hello(hello())]);
    assert_eq!(pair.acceptor.caller(), None);
}
