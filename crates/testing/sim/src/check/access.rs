//! No request succeeds without a grant in a map that its OSD had while it held the request, and that is at least the client's.
//! The rules are stated here a second time, without the shortcuts of the OSD core.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_osd_core::{Client, ConnId, Origin};
use cairn_types::io::{ClientOp, ClientReply, ClientRequest, Refusal};
use cairn_types::map::ClusterMap;
use cairn_types::security::{Role, SecurityMode};
use cairn_types::{Epoch, Generation, ObjectId, RequestId, SnapId};

use super::{Check, Violation};

/// A request, as it first arrived on a connection.
#[derive(Debug)]
struct Asked {
    client: Arc<Client>,
    /// The number of maps that the OSD had got.
    maps: usize,
    epoch: Epoch,
    generation: Generation,
    object: ObjectId,
    is_status: bool,
}

/// What the simulated OSD does with a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// The connection is plaintext and TLS is enforced, so the daemon would have closed it.
    pub(crate) is_closed: bool,
    /// The reply says that the client is fenced, although its attachment has not ended.
    pub(crate) is_denial: bool,
}

/// The maps and the remote requests of one OSD incarnation.
#[derive(Debug, Default)]
pub(crate) struct Grants {
    maps: Vec<Arc<ClusterMap>>,
    asked: BTreeMap<(ConnId, RequestId), Asked>,
}

impl Grants {
    pub(crate) fn handle_map(&mut self, map: &Arc<ClusterMap>) {
        // Older maps matter only once there are remote clients.
        if self.asked.is_empty() {
            self.maps.clear();
        }
        self.maps.push(Arc::clone(map));
    }

    pub(crate) fn handle_request(&mut self, conn: ConnId, client: &Arc<Client>, request: &ClientRequest) {
        if client.origin != Origin::Local {
            self.asked.entry((conn, request.id)).or_insert_with(|| Asked {
                client: Arc::clone(client),
                maps: self.maps.len(),
                epoch: request.epoch,
                generation: request.generation,
                object: request.op.object(),
                is_status: matches!(request.op, ClientOp::Status { .. }),
            });
        }
    }

    pub(crate) fn check_reply(&self, conn: ConnId, reply: &ClientReply) -> Result<Verdict, Violation> {
        let (Some(asked), Some(map)) = (self.asked.get(&(conn, reply.id)), self.maps.last()) else {
            return Ok(Verdict::default());
        };
        let mut maps = self.maps[asked.maps.saturating_sub(1)..].iter().filter(|map| map.epoch >= asked.epoch);
        if reply.result.is_ok() && !maps.any(|map| is_granted(map, asked)) {
            return Err(Violation::new(Check::Access, format!("{asked:?} succeeded without a grant at {}", map.epoch)));
        }
        let fence = map.volumes.get(&asked.client.volume);
        let has_ended =
            map.epoch >= asked.epoch && fence.is_none_or(|fence| !fence.generations.contains(&asked.generation));
        Ok(Verdict {
            is_closed: asked.client.origin == Origin::Plaintext && map.security.mode == SecurityMode::Enforced,
            is_denial: reply.result == Err(Refusal::Fenced) && !has_ended,
        })
    }
}

fn is_granted(map: &ClusterMap, asked: &Asked) -> bool {
    let Origin::Tls(caller) = &asked.client.origin else { return map.security.mode != SecurityMode::Enforced };
    let (principal, ObjectId { volume, snapshot, .. }) = (&caller.principal, asked.object);
    if map.security.is_off() {
        return true;
    }
    if map.security.revoked.contains_key(principal) {
        return false;
    }
    if snapshot == SnapId::HEAD && !asked.is_status {
        return map.volumes.get(&volume).and_then(|fence| fence.principals.get(&asked.generation)) == Some(principal);
    }
    let mut own =
        map.volumes.iter().filter(|(_, fence)| fence.principals.values().chain(&fence.owner).any(|p| p == principal));
    principal.role() == Role::Backup
        || own.any(|(id, fence)| *id == volume || fence.parents.contains(&(volume, snapshot)))
}
