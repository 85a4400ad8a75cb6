//! A client's principal, and the requests that it must not get through: with another principal, in plaintext, for a foreign
//! snapshot, and after its revocation.

use std::sync::Arc;

use cairn_osd_core::{Client, Origin};
use cairn_types::io::{ClientOp, ClientReply, ClientRequest};
use cairn_types::map::SnapPhase;
use cairn_types::security::{Caller, SecurityMode};
use cairn_types::{BLOCK_SIZE, Epoch, ObjectId, OsdId, RequestId, SessionId};

use super::ClientHost;
use crate::bus::{Body, Bus, Nanos, Node, SECOND};
use crate::osd::Directory;
use crate::security::{ROOT, Security};
use crate::tenant;

/// Per mille of requests that are followed by a probe.
const PROBES: u64 = 40;
const PROBE_SESSION: SessionId = SessionId(1);
const REPLAY_SESSION: SessionId = SessionId(2);

/// A primary that is cut off answers reads until its leases end, so reads are replayed only after this time.
const LEASE: Nanos = 2 * SECOND;
const REPLAYS_FOR: Nanos = 4 * SECOND;

/// What a client needs for its revocation.
#[derive(Debug, Default)]
pub(super) struct Revocation {
    /// The command has been sent, so the client may be refused.
    pub(super) expected: bool,
    /// When its fence was in effect.
    holds_at: Option<Nanos>,
    /// The client's last read and last write.
    last: [Option<(OsdId, ClientRequest)>; 2],
}

fn tls(principal: &str) -> Origin {
    let principal = principal.parse().expect("the simulation's principals are valid");
    Origin::Tls(Caller { principal, issued: Epoch(0), root: ROOT.to_owned() })
}

impl ClientHost {
    /// Whether the client has the role `tenant`. A volume that is created before security is enabled has no owner.
    pub(super) fn has_tenant_role(&self) -> bool {
        self.tenant.is_some() && self.profile.security == Security::Enforced
    }

    fn principal(&self) -> String {
        match self.generation {
            _ if self.has_tenant_role() => tenant::PRINCIPAL.to_owned(),
            0 => "backup:reader".to_owned(),
            _ => format!("node:node{}", self.index),
        }
    }

    /// What the handshake of a new connection establishes.
    pub(super) fn handshake(&self) -> Arc<Client> {
        let origin = match self.profile.security {
            Security::Off => Origin::Local,
            Security::Migrating if self.map.security.is_off() => Origin::Plaintext,
            Security::Migrating | Security::Enforced => tls(&self.principal()),
        };
        Arc::new(Client { origin, volume: self.volume.unwrap_or_default(), encrypts: self.encrypts })
    }

    /// Sometimes follows a request with one that has no grant. `check::access` judges the OSD's reply.
    pub(super) fn probe(&mut self, bus: &mut Bus, directory: &Directory, to: OsdId, request: &ClientRequest) {
        if self.profile.security == Security::Off {
            return;
        }
        self.revocation.last[usize::from(request.op.is_write())] = Some((to, request.clone()));
        if self.map.security.is_off() || !bus.rng.chance(PROBES) {
            return;
        }
        let copy = ClientRequest { epoch: self.map.epoch, ..request.clone() };
        let probe = match bus.rng.below(4) {
            0 => Some((to, copy, tls("node:intruder"))),
            1 if self.map.security.mode == SecurityMode::Enforced => Some((to, copy, Origin::Plaintext)),
            _ => self.read_of_any_snapshot(bus, copy).map(|(to, read)| (to, read, tls(&self.principal()))),
        };
        if let Some((to, request, origin)) = probe {
            self.send_apart(bus, directory, PROBE_SESSION, (to, request), origin);
        }
    }

    fn read_of_any_snapshot(&self, bus: &mut Bus, like: ClientRequest) -> Option<(OsdId, ClientRequest)> {
        let mut objects = Vec::new();
        for (volume, fence) in &self.map.volumes {
            let ready = fence.snapshots.iter().filter(|(_, phase)| **phase == SnapPhase::Ready);
            objects.extend(ready.map(|(id, _)| ObjectId {
                pool: fence.pool,
                volume: *volume,
                index: 0,
                snapshot: *id,
            }));
        }
        let object = *(!objects.is_empty()).then(|| bus.rng.pick(&objects))?;
        let (pg, config) = self.map.pg_of(object.pool, object.hash())?;
        let op = ClientOp::Read { object, offset: 0, len: BLOCK_SIZE };
        Some((config.primary?, ClientRequest { pg, c: config.c, volume: object.volume, op, ..like }))
    }

    /// Sends on a connection and in a session of their own, so that the core ignores the reply.
    fn send_apart(
        &self,
        bus: &mut Bus,
        directory: &Directory,
        session: SessionId,
        (to, request): (OsdId, ClientRequest),
        origin: Origin,
    ) {
        let Some(index) = directory.index.get(&to) else { return };
        let id = RequestId { session, seq: bus.stats.messages };
        // With this flag the request is not refused for the lack of a key.
        let client = Arc::new(Client { origin, volume: self.volume.unwrap_or_default(), encrypts: true });
        let request = Box::new(ClientRequest { id, acked_through: 0, ..request });
        bus.send(self.node(), Node::Osd(*index), Body::Request { link: 0, client, request });
    }

    /// Returns the principal to revoke.
    pub(crate) fn expect_revocation(&mut self) -> String {
        self.revocation.expected = true;
        self.principal()
    }

    pub(crate) fn begin_replays(&mut self, now: Nanos) {
        self.revocation.holds_at = Some(now);
    }

    /// Repeats the last requests with their old epoch, so that an OSD need not wait for the map that revokes them.
    pub(super) fn replay(&self, bus: &mut Bus, directory: &Directory) {
        let Some(since) = self.revocation.holds_at.map(|at| bus.now - at).filter(|since| *since < REPLAYS_FOR) else {
            return;
        };
        for last in self.revocation.last.iter().flatten().filter(|(_, request)| request.op.is_write() || since > LEASE)
        {
            self.send_apart(bus, directory, REPLAY_SESSION, last.clone(), tls(&self.principal()));
        }
    }

    pub(super) fn check_replay(&mut self, bus: &mut Bus, reply: &ClientReply) {
        match (reply.id.session, &reply.result) {
            (REPLAY_SESSION, Ok(_)) => {
                self.breach = Some("a request succeeded after its revocation's fence".to_owned())
            }
            (REPLAY_SESSION, Err(_)) => bus.stats.sometimes("a revoked client is refused"),
            _ => {}
        }
    }
}
