//! The cluster-wide lease that lets one host restart at a time: a key with an etcd lease in the metadata service.
//!
//! The key and the JSON of its value are shared between releases: add fields, and never change these.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use cairn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn_proto::etcdserverpb::kv_client::KvClient;
use cairn_proto::etcdserverpb::lease_client::LeaseClient;
use cairn_proto::etcdserverpb::request_op::Request;
use cairn_proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use cairn_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::transport::Channel;

use super::{UpgradeError, members};
use crate::process::{self, ProcessId};

const KEY: &str = "/cairn/upgrade/host";
/// Seconds after the last renewal at which the lease expires.
pub(super) const TTL_S: i64 = 15;
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// How often the key is requested: once more after a dead holder's lease was revoked, and once for a race.
const ACQUIRE_ATTEMPTS: usize = 3;

#[derive(Serialize, Deserialize)]
struct Holder {
    host: String,
    boot: String,
    process: ProcessId,
}

pub(super) struct Lease {
    endpoints: Vec<String>,
    /// The endpoint that answered last.
    preferred: Cell<usize>,
    id: i64,
    own: Holder,
    /// Whether the members may know the lease.
    requested: Cell<bool>,
}

impl Lease {
    pub(super) fn new(endpoints: Vec<String>, host: String) -> Self {
        let id = (uuid::Uuid::new_v4().as_u64_pair().0 >> 1).max(1).cast_signed();
        let own = Holder { host, boot: process::boot(), process: ProcessId::own() };
        Self { endpoints, preferred: Cell::new(0), id, own, requested: Cell::new(false) }
    }

    /// Takes the lease, or confirms that it is still held. Each call can be repeated after a lost reply.
    pub(super) async fn hold(&self) -> Result<(), UpgradeError> {
        self.requested.set(true);
        for _ in 0..ACQUIRE_ATTEMPTS {
            self.call(async |channel| self.grant_and_put(channel).await).await?;
            match self.read().await? {
                Some(key) if key.lease == self.id => return Ok(()),
                Some(key) => {
                    self.check_abandoned(&key)?;
                    // The next attempt shows whether it worked.
                    let _ = self.revoke(key.lease).await;
                }
                None => {}
            }
        }
        Err(UpgradeError::Lease(format!("the key {KEY} keeps changing")))
    }

    /// Fails as [`Self::hold`] would, and writes nothing.
    pub(super) async fn check_free(&self) -> Result<(), UpgradeError> {
        self.read().await?.map_or(Ok(()), |key| self.check_abandoned(&key))
    }

    /// Renews the lease while it is polled. A failed renewal is noticed by the next [`Self::hold`].
    pub(super) async fn keep_renewing(&self) -> Infallible {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            if self.requested.get() {
                let _ = self.call(async |channel| self.renew(channel).await).await;
            }
        }
    }

    /// If this fails, the lease expires.
    pub(super) async fn release(&self) {
        if self.requested.take() {
            let _ = self.revoke(self.id).await;
        }
    }

    /// A command on this host that was killed does not have to be waited for.
    fn check_abandoned(&self, key: &KeyValue) -> Result<(), UpgradeError> {
        let holder = match serde_json::from_slice::<Holder>(&key.value) {
            Ok(Holder { host, boot, process }) => {
                if host == self.own.host && boot == self.own.boot && !process.is_alive() {
                    return Ok(());
                }
                format!("`cairn upgrade host` on host `{host}` (pid {})", process.pid)
            }
            Err(_) => format!("an unknown client (key {KEY})"),
        };
        Err(UpgradeError::LeaseHeld { holder })
    }

    async fn grant_and_put(&self, channel: Channel) -> Result<(), Status> {
        if !self.renew(channel.clone()).await? {
            LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { ttl: TTL_S, id: self.id }).await?;
        }
        let absent = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: KEY.into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Compare::default()
        };
        let value = serde_json::to_vec(&self.own).expect("the holder is plain data");
        let put = PutRequest { key: KEY.into(), value: value.into(), lease: self.id, ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        KvClient::new(channel).txn(TxnRequest { compare: vec![absent], success, failure: Vec::new() }).await.map(drop)
    }

    /// Whether the lease exists.
    async fn renew(&self, channel: Channel) -> Result<bool, Status> {
        let request = tokio_stream::once(LeaseKeepAliveRequest { id: self.id });
        let mut replies = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
        let reply = replies
            .message()
            .await?
            .ok_or_else(|| Status::unavailable("no reply to the renewal of the upgrade lease"))?;
        Ok(reply.ttl > 0)
    }

    async fn read(&self) -> Result<Option<KeyValue>, UpgradeError> {
        let request = RangeRequest { key: KEY.into(), ..RangeRequest::default() };
        let reply = self.call(async |channel| KvClient::new(channel).range(request.clone()).await).await?;
        Ok(reply.into_inner().kvs.pop())
    }

    async fn revoke(&self, id: i64) -> Result<(), UpgradeError> {
        self.call(async |channel| LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await.map(drop))
            .await
    }

    /// Tries each member once.
    async fn call<T>(&self, call: impl AsyncFn(Channel) -> Result<T, Status>) -> Result<T, UpgradeError> {
        let (first, count) = (self.preferred.get(), self.endpoints.len());
        let mut errors = Vec::new();
        for index in (0..count).map(|offset| (first + offset) % count) {
            match members::call(&self.endpoints[index], &call).await {
                Ok(reply) => {
                    self.preferred.set(index);
                    return Ok(reply);
                }
                Err(error) => errors.push(error),
            }
        }
        Err(UpgradeError::Lease(errors.join(", ")))
    }
}
