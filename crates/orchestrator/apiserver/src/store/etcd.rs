//! The few calls of the etcd v3 API that objects need, with retries over several endpoints.
//!
//! A write is one transaction that compares the key's revision. A reply that was lost is resolved by reading: if the
//! key holds exactly what was to be written, the write was ours.

use super::members::{Member, Members};
use crate::limits::MAX_OBJECT_BYTES;
use bytes::Bytes;
use cairn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn_proto::etcdserverpb::kv_client::KvClient;
use cairn_proto::etcdserverpb::lease_client::LeaseClient;
use cairn_proto::etcdserverpb::request_op::Request as Op;
use cairn_proto::etcdserverpb::response_op::Response as OpReply;
use cairn_proto::etcdserverpb::watch_client::WatchClient;
use cairn_proto::etcdserverpb::watch_request::RequestUnion;
use cairn_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use cairn_proto::mvccpb::KeyValue;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Total timeout of one call, including retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);
const PAUSE: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// The request on whose behalf calls are made; travels as `x-request-id`.
    pub(crate) static REQUEST_ID: String;
}

/// Why the store did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The value is larger than the store takes.
    #[error("the object does not fit into the store's limit of {MAX_OBJECT_BYTES} bytes; split it into several")]
    TooLarge,
    /// The revision asked for has been compacted away.
    #[error("the revision asked for has been compacted")]
    Compacted,
    /// The revision asked for is in the future.
    #[error("the revision asked for is in the future")]
    Future,
    /// No endpoint answered, or none can serve.
    #[error("the object store is unavailable: {0}")]
    Unavailable(String),
}

/// A page of keys and values at one revision.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) kvs: Vec<KeyValue>,
    pub(crate) more: bool,
    /// Keys in the whole range.
    pub(crate) count: i64,
    /// The store's revision when it was read.
    pub(crate) revision: i64,
}

/// What became of a conditional write.
#[derive(Debug)]
pub(crate) enum Written {
    /// It happened, at this revision.
    Done(i64),
    /// The key was at another revision; this is what it holds now.
    Lost(Option<KeyValue>),
}

/// An additional key in a write's transaction: its expected revision and, optionally, its new value.
#[derive(Debug, Clone)]
pub(crate) struct ExtraKey {
    pub(crate) key: String,
    /// The revision at which it was seen; 0: absent.
    pub(crate) seen: i64,
    /// `None`: it stays as it is.
    pub(crate) value: Option<Bytes>,
}

/// The store, through whichever member answers.
#[derive(Debug)]
pub(crate) struct Etcd {
    members: Members,
}

fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX).max_encoding_message_size(usize::MAX)
}

fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(ATTEMPT_TIMEOUT);
    if let Some(id) = REQUEST_ID.try_with(|id| id.parse().ok()).ok().flatten() {
        request.metadata_mut().insert("x-request-id", id);
    }
    request
}

impl Etcd {
    /// Connects on first use. `endpoints` are URLs.
    pub(crate) fn new(endpoints: &[String]) -> Result<Etcd, tonic::transport::Error> {
        Ok(Etcd { members: Members::new(endpoints)? })
    }

    /// Moves calls and watches away from unresponsive members. Runs until dropped.
    pub(crate) async fn listen(&self) {
        self.members.listen().await;
    }

    /// Whether no member has answered for a while: what is in memory may be far behind.
    pub(crate) fn cut_off(&self) -> tokio::sync::watch::Receiver<bool> {
        self.members.cut_off.subscribe()
    }

    /// Retries until success, a permanent error or the total timeout, on another endpoint each time.
    async fn retry<T, F, R>(&self, mut call: F) -> Result<T, StoreError>
    where
        F: FnMut(Channel) -> R,
        R: Future<Output = Result<T, Status>>,
    {
        let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
        loop {
            let member = self.members.current();
            let status =
                match tokio::time::timeout(ATTEMPT_TIMEOUT, member.unless_unresponsive(call(member.channel.clone())))
                    .await
                {
                    Ok(Ok(reply)) => return Ok(reply),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded("request timed out"),
                };
            if status.code() == Code::OutOfRange {
                let compacted = status.message().contains("compacted");
                return Err(if compacted { StoreError::Compacted } else { StoreError::Future });
            }
            if status.code() == Code::InvalidArgument && status.message().contains("request is too large") {
                return Err(StoreError::TooLarge);
            }
            let transient = matches!(
                status.code(),
                Code::Unavailable
                    | Code::DeadlineExceeded
                    | Code::Unknown
                    | Code::Cancelled
                    | Code::Aborted
                    | Code::Internal
            );
            if !transient || tokio::time::Instant::now() + PAUSE > deadline {
                return Err(StoreError::Unavailable(status.message().to_owned()));
            }
            tracing::debug!(code = ?status.code(), message = status.message(), "store call failed; retrying");
            self.members.leave(member);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The newest value of `key`, and the store's revision.
    pub(crate) async fn get(&self, key: &str) -> Result<(Option<KeyValue>, i64), StoreError> {
        let page =
            self.page(RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }).await?;
        Ok((page.kvs.into_iter().next(), page.revision))
    }

    /// Keys from `start` up to and without `end`; `limit` 0 is none, `revision` 0 the newest.
    pub(crate) async fn range(&self, start: &str, end: &str, limit: i64, revision: i64) -> Result<Page, StoreError> {
        let (key, range_end) = (Bytes::copy_from_slice(start.as_bytes()), Bytes::copy_from_slice(end.as_bytes()));
        self.page(RangeRequest { key, range_end, limit, revision, ..Default::default() }).await
    }

    /// The revision at which the newest of these keys was written; 0 where there is none.
    pub(crate) async fn last_written(&self, start: &str, end: &str) -> Result<i64, StoreError> {
        let (key, range_end) = (Bytes::copy_from_slice(start.as_bytes()), Bytes::copy_from_slice(end.as_bytes()));
        let page = self.page(RangeRequest { key, range_end, keys_only: true, ..Default::default() }).await?;
        Ok(page.kvs.iter().map(|kv| kv.mod_revision).max().unwrap_or(0))
    }

    async fn page(&self, request: RangeRequest) -> Result<Page, StoreError> {
        let reply =
            self.retry(|channel| async { kv(channel).range(traced(request.clone())).await }).await?.into_inner();
        let revision = reply.header.map_or(0, |header| header.revision);
        Ok(Page { kvs: reply.kvs, more: reply.more, count: reply.count, revision })
    }

    /// Writes `value` and the additional keys in one transaction, if `key` is at `expected` (0: absent) and the others are at
    /// their expected revisions. A write can therefore lose although `key` itself is unchanged.
    pub(crate) async fn put_if(
        &self,
        key: &str,
        expected: i64,
        value: Bytes,
        lease: i64,
        along: &[ExtraKey],
    ) -> Result<Written, StoreError> {
        if value.len() > MAX_OBJECT_BYTES {
            return Err(StoreError::TooLarge);
        }
        let put = |key: &str, value: &Bytes, lease: i64| {
            let key = Bytes::copy_from_slice(key.as_bytes());
            Op::RequestPut(PutRequest { key, value: value.clone(), lease, ..Default::default() })
        };
        let others = along.iter().filter_map(|other| Some(put(&other.key, other.value.as_ref()?, 0)));
        let writes = std::iter::once(put(key, &value, lease)).chain(others).collect();
        let seen = along.iter().map(|other| (other.key.as_str(), other.seen));
        let seen: Vec<(&str, i64)> = std::iter::once((key, expected)).chain(seen).collect();
        let (reply, retried) = self.conditional(&seen, writes).await?;
        Ok(resolve(reply, retried, &value))
    }

    /// Deletes `key` if it is at `expected`.
    pub(crate) async fn delete_if(&self, key: &str, expected: i64) -> Result<Written, StoreError> {
        let delete = DeleteRangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        let (reply, retried) = self.conditional(&[(key, expected)], vec![Op::RequestDeleteRange(delete)]).await?;
        let revision = reply.header.as_ref().map_or(0, |header| header.revision);
        match outcome(reply) {
            Written::Lost(None) if retried => Ok(Written::Done(revision)),
            other => Ok(other),
        }
    }

    /// Does all of `ops` if every key is at its revision; otherwise reads the first of the keys.
    async fn conditional(&self, expected: &[(&str, i64)], ops: Vec<Op>) -> Result<(TxnResponse, bool), StoreError> {
        let compare = |(key, revision): &(&str, i64)| Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            target_union: Some(TargetUnion::ModRevision(*revision)),
            ..Default::default()
        };
        let compare: Vec<Compare> = expected.iter().map(compare).collect();
        let key = compare.first().map(|first| first.key.clone()).unwrap_or_default();
        let request = TxnRequest {
            compare,
            success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
            failure: vec![RequestOp { request: Some(Op::RequestRange(RangeRequest { key, ..Default::default() })) }],
        };
        let attempts = AtomicUsize::new(0);
        let reply = self
            .retry(|channel| async {
                attempts.fetch_add(1, Ordering::Relaxed);
                kv(channel).txn(traced(request.clone())).await
            })
            .await?;
        Ok((reply.into_inner(), attempts.into_inner() > 1))
    }

    /// Forgets history before `revision`.
    pub(crate) async fn compact(&self, revision: i64) -> Result<(), StoreError> {
        let request = CompactionRequest { revision, physical: false };
        self.retry(|channel| async { kv(channel).compact(traced(request)).await }).await.map(drop)
    }

    /// A lease of `seconds`, after which the keys put under it are gone.
    pub(crate) async fn grant(&self, seconds: i64) -> Result<i64, StoreError> {
        let request = LeaseGrantRequest { ttl: seconds, id: 0 };
        let reply =
            self.retry(|channel| async { LeaseClient::new(channel).lease_grant(traced(request)).await }).await?;
        Ok(reply.into_inner().id)
    }

    /// Changes of keys from `start` up to and without `end`, from revision `from` on. One attempt: the caller resumes.
    pub(crate) async fn watch(&self, start: &str, end: &str, from: i64) -> Result<Watching<'_>, Status> {
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        let create = WatchCreateRequest {
            key: Bytes::copy_from_slice(start.as_bytes()),
            range_end: Bytes::copy_from_slice(end.as_bytes()),
            start_revision: from,
            progress_notify: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.try_send(request).expect("the channel has room for one and is new");
        let member = self.members.current();
        let mut client = WatchClient::new(member.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut request = Request::new(tokio_stream::wrappers::ReceiverStream::new(receiver));
        // A member that has lost its leader ends the watch instead of letting it go stale.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let reply =
            member.unless_unresponsive(client.watch(request)).await.inspect_err(|_| self.members.leave(member))?;
        Ok(Watching { member, replies: reply.into_inner(), _requests: requests })
    }
}

/// An open watch; dropping it ends it.
pub(crate) struct Watching<'a> {
    member: &'a Member,
    replies: Streaming<WatchResponse>,
    _requests: tokio::sync::mpsc::Sender<WatchRequest>,
}

impl Watching<'_> {
    /// The next batch, or the end.
    pub(crate) async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        self.member.unless_unresponsive(self.replies.message()).await
    }
}

/// What became of a write of `value`: one that was sent again may find its own first attempt.
fn resolve(reply: TxnResponse, retried: bool, value: &Bytes) -> Written {
    match outcome(reply) {
        Written::Lost(Some(kv)) if retried && kv.value == *value => Written::Done(kv.mod_revision),
        other => other,
    }
}

fn outcome(reply: TxnResponse) -> Written {
    let revision = reply.header.map_or(0, |header| header.revision);
    if reply.succeeded {
        return Written::Done(revision);
    }
    let now = reply.responses.into_iter().next().and_then(|op| op.response);
    Written::Lost(match now {
        Some(OpReply::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    })
}
