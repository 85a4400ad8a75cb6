//! Which client may read or write which volume. The cluster map carries the grants, so there are no tokens and no clocks.
//!
//! A request is checked when this OSD has at least the client's map. A grant ends with its generation, which `pg::fence`
//! checks again before a write is appended and before a read is answered.

use cairn_types::io::{ClientOp, ClientRequest, Refusal};
use cairn_types::map::{ClusterMap, VolumeFence};
use cairn_types::security::{Caller, Principal, Role, SecurityMode};
use cairn_types::{Generation, SnapId, VolumeId};

use crate::planted::{Bug, planted};

/// How a client is connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// A unix socket. Its file mode keeps other users out, so the client is trusted.
    #[default]
    Local,
    /// TCP without TLS.
    Plaintext,
    /// TLS with a verified certificate.
    Tls(Caller),
}

/// What the handshake of a client's connection has established.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    /// How it is connected.
    pub origin: Origin,
    /// The volume that it has opened. It grants nothing, and only saves the search for the clone that reads a snapshot.
    pub volume: VolumeId,
    /// It knows the volume to be encrypted.
    pub encrypts: bool,
}

/// Whether the client may make the request at this map.
pub(crate) fn authorize(map: &ClusterMap, client: &Client, request: &ClientRequest) -> Result<(), Refusal> {
    let allowed = match &client.origin {
        Origin::Local => true,
        Origin::Plaintext => map.security.mode != SecurityMode::Enforced,
        Origin::Tls(_) if map.security.is_off() => true,
        Origin::Tls(caller) => {
            map.security.admits(caller) && is_granted(map, &caller.principal, client.volume, request)
        }
    };
    match allowed {
        true => Ok(()),
        // The client has no attachment that could have ended. In answer to a read, this refusal means a missing right.
        false if request.generation == Generation(0) && !request.op.is_write() => Err(Refusal::ReadOnly),
        false => Err(Refusal::Fenced),
    }
}

fn is_granted(map: &ClusterMap, principal: &Principal, opened: VolumeId, request: &ClientRequest) -> bool {
    // The fence refuses a volume that is not in the map.
    let Some(fence) = map.volumes.get(&request.volume) else { return true };
    let permissive = map.security.mode == SecurityMode::Permissive;
    let view = request.op.object().snapshot;
    let since = match request.op {
        ClientOp::Status { since, .. } => Some(since),
        _ => None,
    };
    if request.op.is_write() || (view == SnapId::HEAD && since.is_none()) {
        return fence.principals.get(&request.generation).map_or(permissive, |holder| holder == principal)
            || planted(Bug::AnyGeneration);
    }
    let by_role = match principal.role() {
        Role::Admin | Role::Backup | Role::BackupWorker => true,
        Role::CsiController => since.is_some(),
        _ => false,
    };
    let may_read = |fence: &VolumeFence| {
        fence.owner.as_ref() == Some(principal)
            || fence.principals.values().any(|holder| holder == principal)
            // A client that attached in plaintext may have been enrolled since.
            || (permissive && fence.principals.len() < fence.generations.len())
    };
    if by_role || may_read(fence) {
        return true;
    }
    // A clone reads whole snapshots, and never the changes between two.
    if view == SnapId::HEAD || since.is_some_and(|since| since != SnapId(0)) || planted(Bug::DenyParents) {
        return false;
    }
    let is_clone = |fence: &VolumeFence| fence.parents.contains(&(request.volume, view)) || planted(Bug::NoParentCheck);
    let mut candidates = map.volumes.get(&opened).into_iter().chain(map.volumes.values());
    candidates.any(|fence| is_clone(fence) && may_read(fence))
}

#[cfg(test)]
mod tests {
    use cairn_types::security::Revocation;
    use cairn_types::{ConfVersion, Epoch, ObjectId, PgId, PoolId, RequestId, SessionId, TraceId};

    use super::*;

    const IMAGE: VolumeId = VolumeId(1);
    const CLONE: VolumeId = VolumeId(2);

    fn principal(text: &str) -> Principal {
        text.parse().unwrap()
    }

    /// `tenant:image` owns the image, which `node:a` has attached. `tenant:clone` owns a clone of its snapshot 5, which
    /// `node:b` has attached.
    fn map(mode: SecurityMode) -> ClusterMap {
        let fence = |owner, holder, parents| VolumeFence {
            generations: [Generation(1)].into(),
            owner: Some(principal(owner)),
            principals: [(Generation(1), principal(holder))].into(),
            parents,
            ..VolumeFence::default()
        };
        let mut map = ClusterMap::default();
        map.security.mode = mode;
        map.volumes.insert(IMAGE, fence("tenant:image", "node:a", Vec::new()));
        map.volumes.insert(CLONE, fence("tenant:clone", "node:b", vec![(IMAGE, SnapId(5))]));
        map
    }

    fn object(snapshot: SnapId) -> ObjectId {
        ObjectId { pool: PoolId(1), volume: IMAGE, index: 0, snapshot }
    }

    fn read(snapshot: SnapId) -> ClientOp {
        ClientOp::Read { object: object(snapshot), offset: 0, len: 4096 }
    }

    fn status(snapshot: SnapId, since: u64) -> ClientOp {
        ClientOp::Status { object: object(snapshot), offset: 0, len: 4096, since: SnapId(since) }
    }

    fn ask(map: &ClusterMap, origin: Origin, generation: u64, op: &ClientOp) -> Result<(), Refusal> {
        let request = ClientRequest {
            id: RequestId { session: SessionId(1), seq: 1 },
            acked_through: 0,
            trace: TraceId(0),
            pg: PgId { pool: PoolId(1), index: 0 },
            c: ConfVersion(1),
            epoch: map.epoch,
            volume: IMAGE,
            generation: Generation(generation),
            snap_context: SnapId(0),
            op: op.clone(),
        };
        authorize(map, &Client { origin, ..Client::default() }, &request)
    }

    fn tls(name: &str) -> Origin {
        Origin::Tls(Caller { principal: principal(name), issued: Epoch(1), root: "root".into() })
    }

    /// The principals that may make the request, separated by spaces.
    fn allowed(map: &ClusterMap, op: &ClientOp) -> String {
        let all = "admin:x backup:x csi-controller:x node:a node:b node:c osd:a tenant:clone tenant:image viewer:x";
        all.split(' ').filter(|name| ask(map, tls(name), 1, op).is_ok()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_request_is_allowed_to_exactly_these_principals() {
        let zero = ClientOp::Zero { object: object(SnapId::HEAD), offset: 0, len: 4096, unmap: true };
        for mode in [SecurityMode::Permissive, SecurityMode::Enforced] {
            let allowed = |op| allowed(&map(mode), &op);
            assert_eq!(allowed(zero.clone()), "node:a");
            assert_eq!(allowed(read(SnapId::HEAD)), "node:a");
            assert_eq!(allowed(read(SnapId(5))), "admin:x backup:x node:a node:b tenant:clone tenant:image");
            assert_eq!(allowed(read(SnapId(6))), "admin:x backup:x node:a tenant:image");
            for op in [status(SnapId::HEAD, 0), status(SnapId(5), 4), status(SnapId(6), 0)] {
                assert_eq!(allowed(op), "admin:x backup:x csi-controller:x node:a tenant:image");
            }
            let with_clone = "admin:x backup:x csi-controller:x node:a node:b tenant:clone tenant:image";
            assert_eq!(allowed(status(SnapId(5), 0)), with_clone);
        }
    }

    #[test]
    fn plaintext_and_generations_without_a_principal_end_with_permissive_mode() {
        for (mode, expected) in
            [(SecurityMode::Off, true), (SecurityMode::Permissive, true), (SecurityMode::Enforced, false)]
        {
            let mut map = map(mode);
            map.volumes.values_mut().for_each(|fence| fence.principals.clear());
            for op in [read(SnapId::HEAD), read(SnapId(5))] {
                assert_eq!(ask(&map, tls("node:c"), 1, &op).is_ok(), expected, "{mode}");
                assert_eq!(ask(&map, Origin::Plaintext, 1, &op).is_ok(), expected, "{mode}");
                assert_eq!(ask(&map, Origin::Local, 1, &op), Ok(()));
            }
        }
    }

    #[test]
    fn a_revoked_certificate_has_no_rights() {
        let mut map = map(SecurityMode::Enforced);
        map.security.revoked.insert(principal("admin:x"), Revocation { epoch: Epoch(2), reinstated: true });
        assert_eq!(ask(&map, tls("admin:x"), 0, &read(SnapId(5))), Err(Refusal::ReadOnly));
        map.security.retired_roots.insert("root".into());
        assert_eq!(ask(&map, tls("node:a"), 1, &read(SnapId::HEAD)), Err(Refusal::Fenced));
    }
}
