//! The outbound connection to each peer OSD: dialling, and backoff after a failure.

use std::io;

use cairn_osd_core::Time;
use cairn_rpc::Limits;
use cairn_types::{Incarnation, OsdId};
use cairn_wire::{FEATURE_TLS, Hello, Identity, PROTOCOL};

use super::{Arrival, Dial, Network, Peer, Side};
use crate::socket::Socket;

/// Delay before redialling an OSD. It doubles with each failure, up to the maximum.
const MIN_BACKOFF_MS: u64 = 20;
const MAX_BACKOFF_MS: u64 = 1000;

/// Timeout for an outbound connection attempt.
const DIAL_TIMEOUT_MS: u64 = 1000;

impl Network {
    pub(super) fn dial(&mut self, now: Time, osd: OsdId, arrivals: &mut Vec<Arrival>) {
        let hello = Hello {
            versions: PROTOCOL,
            features: self.local.features | FEATURE_TLS,
            required: 0,
            cluster: self.local.cluster,
            identity: Identity::Osd { id: self.local.osd, incarnation: self.local.incarnation },
            to: osd,
            shard: 0,
        };
        // Each failure moves on to the next address, so the first one that works is the best for both sides.
        let address = self.peers.get(&osd).and_then(|peer| {
            let index = peer.failures as usize % peer.addresses.len().max(1);
            peer.addresses.get(index).cloned()
        });
        let Some(address) = address else { return self.pause(now, osd) };
        let opened = Socket::connect(&address).and_then(|socket| {
            let connection = self.trust(osd).dial(&address, hello, Limits::default())?;
            self.open(socket, connection, Side::PeerOut(osd))
        });
        match opened {
            Ok(token) => {
                let peer = self.peers.get_mut(&osd).expect("looked up above");
                peer.state = Dial::Dialling { token, deadline: now.plus_ms(DIAL_TIMEOUT_MS) };
            }
            Err(error) => {
                if is_refusal(&error) {
                    arrivals.push(Arrival::PeerRefused(osd));
                } else if cairn_rpc::is_out_of_files(&error) {
                    tracing::warn!(%osd, %error, "cannot connect to OSD; raise this daemon's open file limit");
                }
                self.pause(now, osd);
            }
        }
    }

    /// Checks that the peer has the incarnation that the map names. Messages are valid for one incarnation only.
    pub(super) fn peer_opened(
        &mut self,
        now: Time,
        token: usize,
        osd: OsdId,
        incarnation: Incarnation,
        arrivals: &mut Vec<Arrival>,
    ) {
        // The policy may have changed during the handshake.
        if self.connections.get(&token).is_some_and(|open| self.is_outdated(osd, open)) {
            return self.fail_peer(now, osd, arrivals);
        }
        let Some(peer) = self.peers.get_mut(&osd) else {
            self.close(token);
            return;
        };
        if peer.incarnation != incarnation {
            tracing::debug!(%osd, %incarnation, "peer incarnation differs from the map; waiting for a newer map");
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

    /// Handles a failed connection to an OSD: drops the queued messages and redials after a backoff.
    pub(super) fn fail_peer(&mut self, now: Time, osd: OsdId, arrivals: &mut Vec<Arrival>) {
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

    pub(super) fn drop_dialled(&mut self, peer: &Peer) {
        if let Dial::Open { token } | Dial::Dialling { token, .. } = peer.state {
            self.close(token);
        }
    }
}

/// Whether the error shows that no process listens at the address.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
}
