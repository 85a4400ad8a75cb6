//! Confines the orchestrator's API server to its own part of the key-value store.

use cairn_proto::etcdserverpb::request_op::Request as Op;
use cairn_proto::etcdserverpb::{RequestOp, TxnRequest};
use cairn_types::security::Role;
use tonic::{Request, Status};

const PREFIX: &[u8] = b"/registry/";
/// The first key after those with the prefix.
const PREFIX_END: &[u8] = b"/registry0";

/// The lock for the allocation of Service addresses. Release 0.1.0 stores it outside the prefix.
const SERVICE_LOCK: &[u8] = b"/turns/service-addresses";

/// The error for a key outside the prefix.
pub(crate) const OUTSIDE: &str = "etcdserver: permission denied: an API server may use only keys under /registry/";

/// Whether this caller is confined.
pub(crate) fn is_confined<T>(request: &Request<T>) -> bool {
    super::principal(request).is_some_and(|principal| principal.role() == Role::ApiServer)
}

/// An empty `end` means the one key, and a zero byte means all that follow it.
pub(crate) fn is_inside(key: &[u8], end: &[u8]) -> bool {
    (key.starts_with(PREFIX) && end != [0] && end <= PREFIX_END) || (key == SERVICE_LOCK && end.is_empty())
}

pub(crate) fn is_txn_inside(txn: &TxnRequest) -> bool {
    let op = |op: &RequestOp| match &op.request {
        Some(Op::RequestRange(range)) => is_inside(&range.key, &range.range_end),
        Some(Op::RequestPut(put)) => is_inside(&put.key, &[]),
        Some(Op::RequestDeleteRange(delete)) => is_inside(&delete.key, &delete.range_end),
        Some(Op::RequestTxn(nested)) => is_txn_inside(nested),
        None => true,
    };
    txn.compare.iter().all(|compare| is_inside(&compare.key, &compare.range_end))
        && txn.success.iter().chain(&txn.failure).all(op)
}

pub(crate) fn check<T>(request: &Request<T>, is_inside: impl FnOnce(&T) -> bool) -> Result<(), Status> {
    match is_confined(request) && !is_inside(request.get_ref()) {
        true => Err(Status::permission_denied(OUTSIDE)),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_must_end_within_the_prefix() {
        for end in [&b""[..], b"/registry/b", b"/registry0"] {
            assert!(is_inside(b"/registry/a", end));
            assert!(!is_inside(b"/other", end));
        }
        assert!(!is_inside(b"/registry/a", b"\0") && !is_inside(b"/registry/a", b"/registry1"));
    }
}
