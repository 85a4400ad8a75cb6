//! Which connections an OSD accepts and keeps, by their certificates and the policy in the cluster map.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_osd_core::{ConnId, Origin, Time};
use cairn_rpc::{ConnectionError, Trust};
use cairn_types::OsdId;
use cairn_types::map::ClusterMap;
use cairn_types::security::{Role, SecurityMode};
use cairn_wire::CloseReason;

use super::{Arrival, Dial, Network, Open, Side};
use crate::socket::Socket;

/// Time for inbound TLS handshakes in one loop iteration. One step of one handshake is always made.
const HANDSHAKE_BUDGET: Duration = Duration::from_millis(1);

/// For this long after the policy has changed, a closed connection is no sign that the peer has failed.
const POLICY_GRACE_MS: u64 = 2000;

/// A refused process keeps dialling, so refusals are logged at most this often.
const REFUSAL_LOG_MS: u64 = 10_000;

impl Open {
    pub(super) fn origin(&self) -> Origin {
        match (&self.socket, self.connection.caller()) {
            (Socket::Unix(_), _) => Origin::Local,
            (Socket::Tcp(_), None) => Origin::Plaintext,
            (Socket::Tcp(_), Some(caller)) => Origin::Tls(caller.clone()),
        }
    }
}

/// Why an inbound connection must be closed, if so. `peer` is the OSD that it claims to come from.
fn refusal(map: &ClusterMap, own_mode: SecurityMode, origin: &Origin, peer: Option<OsdId>) -> Option<CloseReason> {
    let caller = match origin {
        Origin::Local => return None,
        Origin::Plaintext => {
            return (own_mode.max(map.security.mode) == SecurityMode::Enforced).then_some(CloseReason::TlsRequired);
        }
        Origin::Tls(caller) => caller,
    };
    if map.security.is_revoked(caller) {
        // A certificate that is newer than this map was issued after the principal was reinstated.
        return Some(if caller.issued > map.epoch {
            CloseReason::PolicyChanged
        } else {
            CloseReason::CertificateRevoked
        });
    }
    // An OSD that is not in this map yet is checked again with the next one.
    let is_host_of = |osd| map.osds.get(&osd).is_none_or(|osd| osd.location.host == caller.principal.name());
    let impersonates = peer.is_some_and(|osd| caller.principal.role() != Role::Osd || !is_host_of(osd));
    (impersonates || !map.security.admits(caller)).then_some(CloseReason::CertificateRejected)
}

impl Network {
    pub(super) fn refusal(&self, origin: &Origin, peer: Option<OsdId>) -> Option<CloseReason> {
        let own_mode = self.credentials.as_ref().map_or(SecurityMode::Off, |credentials| credentials.mode());
        refusal(&self.map, own_mode, origin, peer)
    }

    pub(super) fn trust(&self, osd: OsdId) -> Trust {
        let host = self.map.osds.get(&osd).map(|osd| osd.location.host.clone()).unwrap_or_default();
        Trust { credentials: self.credentials.clone(), host, security: Arc::clone(&self.security) }
    }

    /// Whether the connection to a peer is open, and must be dialled again.
    pub(super) fn is_outdated(&self, osd: OsdId, open: &Open) -> bool {
        open.connection.is_open()
            && matches!(open.socket, Socket::Tcp(_))
            && self.trust(osd).is_outdated(&open.connection)
    }

    /// Closes the connections that the map no longer allows. Those to peers are dialled again at once.
    pub(super) fn follow_policy(&mut self, now: Time, arrivals: &mut Vec<Arrival>) {
        let changed = *self.security != self.map.security;
        if changed {
            self.security = Arc::new(self.map.security.clone());
            self.policy_grace_until = now.plus_ms(POLICY_GRACE_MS);
        }
        if self.security.is_off() {
            return;
        }
        let verdict = |open: &Open| match open.side {
            Side::Client if changed => self.refusal(&open.origin(), None),
            Side::PeerIn(osd, _) => self.refusal(&open.origin(), Some(osd)),
            Side::PeerOut(osd) => self.is_outdated(osd, open).then_some(CloseReason::PolicyChanged),
            Side::Unknown | Side::Client => None,
        };
        let ended: Vec<_> =
            self.connections.iter().filter_map(|(token, open)| Some((*token, verdict(open)?))).collect();
        for (token, cause) in ended {
            let open = self.connections.get_mut(&token).expect("it was listed");
            let (side, origin) = (open.side, open.origin());
            tracing::info!(?side, ?origin, %cause, "closing connection: the security policy has changed");
            // After any other change the peer may have a certificate that is accepted.
            let revoked = cause == CloseReason::CertificateRevoked;
            open.connection.close_after_queued(if revoked { cause } else { CloseReason::PolicyChanged });
            let _ = open.connection.on_writable(&mut open.socket);
            match side {
                Side::PeerOut(osd) => self.redial(now, osd, arrivals),
                Side::Client => {
                    self.close(token);
                    arrivals.push(Arrival::ClientGone(ConnId(token as u64)));
                }
                Side::PeerIn(..) | Side::Unknown => self.close(token),
            }
        }
    }

    /// Whether a connection has probably ended for a change of policy, and not because its peer has failed. The close frame
    /// is lost when the socket is full.
    pub(super) fn is_planned(&self, now: Time, error: &ConnectionError) -> bool {
        now < self.policy_grace_until || matches!(error, ConnectionError::ClosedByPeer(CloseReason::PolicyChanged))
    }

    /// Replaces the open connection to an OSD, without reporting it as lost.
    pub(super) fn redial(&mut self, now: Time, osd: OsdId, arrivals: &mut Vec<Arrival>) {
        let Some(peer) = self.peers.get_mut(&osd) else { return };
        if let Dial::Open { token } = peer.state {
            peer.state = Dial::Idle { not_before: now };
            self.close(token);
            self.dial(now, osd, arrivals);
        }
    }

    /// Continues inbound handshakes, oldest first, so that a burst of them does not delay requests and heartbeats.
    pub(super) fn continue_handshakes(&mut self, now: Time, arrivals: &mut Vec<Arrival>) {
        let mut started = None;
        while let Some(token) = self.ready_handshakes.pop_first() {
            let started = *started.get_or_insert_with(Instant::now);
            self.read(now, token, true, arrivals);
            if started.elapsed() >= HANDSHAKE_BUDGET {
                return;
            }
        }
    }

    pub(super) fn log_refusal(&mut self, now: Time, token: usize, cause: &dyn std::fmt::Display) {
        let Some(open) = self.connections.get(&token).filter(|_| now >= self.next_refusal_log) else { return };
        self.next_refusal_log = now.plus_ms(REFUSAL_LOG_MS);
        let principal = open.connection.caller().map(|caller| tracing::field::display(&caller.principal));
        let address = open.socket.remote().map(tracing::field::display);
        tracing::warn!(side = ?open.side, address, principal, %cause, "connection refused for lack of an accepted certificate");
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::Epoch;
    use cairn_types::security::{Caller, Revocation};

    use super::*;

    fn tls(principal: &str, issued: u64) -> Origin {
        Origin::Tls(Caller { principal: principal.parse().unwrap(), issued: Epoch(issued), root: "root".into() })
    }

    #[test]
    fn enforced_credentials_refuse_plaintext_before_the_first_map() {
        let refusal = |mode, origin| refusal(&ClusterMap::default(), mode, &origin, None);
        assert_eq!(refusal(SecurityMode::Enforced, Origin::Plaintext), Some(CloseReason::TlsRequired));
        assert_eq!(refusal(SecurityMode::Enforced, Origin::Local), None);
        assert_eq!(refusal(SecurityMode::Permissive, Origin::Plaintext), None);
    }

    #[test]
    fn a_certificate_that_is_newer_than_the_map_is_not_reported_as_revoked() {
        let mut map = ClusterMap { epoch: Epoch(7), ..ClusterMap::default() };
        map.security.revoked.insert("node:a".parse().unwrap(), Revocation { epoch: Epoch(5), reinstated: false });
        let refusal = |issued| refusal(&map, SecurityMode::Enforced, &tls("node:a", issued), None);
        assert_eq!([4, 8].map(refusal), [CloseReason::CertificateRevoked, CloseReason::PolicyChanged].map(Some));
    }
}
