//! The key-value store in the state machine: etcd's multi-version model, with transactions, leases, compaction and history.
//!
//! Revisions start at 1 and increase by one with every command that changes a key. The changes of one command are the steps
//! of one revision. Error messages copy etcd's exactly, because its clients match on them.

mod compact;
mod history;
mod lease;
mod range;
mod txn;
mod write;

use cairn_proto::etcdserverpb::ResponseHeader;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{ErrorCode, KvRecord, LeaseExpireReply};

pub(crate) use compact::prune;
pub use history::{Past, history, history_of};
pub use lease::{lease, lease_keys, leases};
pub use range::{check_range, range, range_of};
pub use txn::{MAX_OPS, check_txn};
pub use write::{check_delete_range, check_put};

use crate::machine::{ApplyCtx, Machine};
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::{Overlay, StateRead};
use crate::{keys, record};
use write::Writer;

/// Where a key range ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End<'a> {
    /// Only the one key.
    Single,
    /// Every key from there on.
    Open,
    /// Up to this key, exclusive.
    Before(&'a [u8]),
}

impl<'a> End<'a> {
    fn of(range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::Single,
            [0] => Self::Open,
            end => Self::Before(end),
        }
    }

    /// Whether a key at or after the beginning of the range is in it.
    fn covers(self, begin: &[u8], key: &[u8]) -> bool {
        match self {
            Self::Single => key == begin,
            Self::Open => true,
            Self::Before(end) => key < end,
        }
    }
}

/// Whether a key lies in the range that `begin` and `range_end` describe, as etcd's requests do.
#[must_use]
pub fn in_range(key: &[u8], begin: &[u8], range_end: &[u8]) -> bool {
    key >= begin && End::of(range_end).covers(begin, key)
}

/// The key-value store's record, with its current and compacted revisions.
pub(crate) fn kv_record(state: &dyn StateRead) -> Result<KvRecord, Corrupt> {
    Ok(record::load(state, keys::KV)?.unwrap_or_else(empty_record))
}

/// The record of an empty store.
pub(crate) fn empty_record() -> KvRecord {
    KvRecord { revision: 1, compacted: 0, pruned: 0 }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

pub(crate) fn empty_key() -> Refusal {
    Refusal::invalid("etcdserver: key is not provided")
}

fn compacted() -> Refusal {
    Refusal::new(ErrorCode::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
}

fn future() -> Refusal {
    Refusal::new(ErrorCode::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
}

/// Applies a key-value command. Its writes take effect only if all of it succeeds.
pub(crate) fn perform(machine: &mut Machine, ctx: &mut ApplyCtx<'_>, payload: Payload) -> Outcome<Answer> {
    let mut writer = Writer::new(Overlay::new(&ctx.state), machine.kv);
    let answer = match payload {
        Payload::KvPut(request) => Answer::KvPut(writer.put(request)?),
        Payload::KvDeleteRange(request) => Answer::KvDeleteRange(writer.delete_range(&request)?),
        Payload::KvTxn(request) => Answer::KvTxn(txn::run(&mut writer, request)?),
        Payload::KvCompact(request) => Answer::KvCompact(compact::compact(&mut writer, &request)?),
        Payload::LeaseGrant(request) => Answer::LeaseGrant(lease::grant(&mut writer, &request, ctx.now_s)?),
        Payload::LeaseRevoke(request) => Answer::LeaseRevoke(lease::revoke(&mut writer, request.id)?),
        Payload::LeaseExpire(request) => {
            lease::expire(&mut writer, &request.ids)?;
            Answer::LeaseExpire(LeaseExpireReply { revision: writer.revision() })
        }
        _ => unreachable!("only commands of the key-value half come here"),
    };
    let (kv, events, batch) = writer.finish();
    machine.kv = kv;
    ctx.events.extend(events);
    ctx.state.absorb(batch);
    Ok(answer)
}
