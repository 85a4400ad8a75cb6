//! etcd's KV service. Ranges are linearizable reads, or local reads if the client allows that. Every other call is a command
//! in the Raft log. It carries this member's session id and a sequence number, so that a retry is applied only once.

use cairn_meta_core::kv;
use cairn_proto::etcdserverpb::kv_server::Kv;
use cairn_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use tonic::{Request, Response, Status};

use super::errors::etcd_status;
use super::{Headers, request_id};
use crate::access::etcd_keys::{self, is_inside};
use crate::gateway::{CallError, Gateway};
use crate::leader::command;

pub(crate) struct KvService {
    pub(crate) gateway: Gateway,
    pub(crate) headers: Headers,
}

impl KvService {
    async fn propose(&self, payload: Payload, request_id: String) -> Result<Answer, Status> {
        self.gateway.propose_once(command(payload, request_id)).await.map_err(etcd_status)
    }

    fn header(&self, from: Option<ResponseHeader>) -> Option<ResponseHeader> {
        self.headers.at(from.map_or(0, |header| header.revision))
    }
}

/// The error for a reply of the wrong type, which is a bug.
pub(super) fn unexpected_reply() -> Status {
    Status::internal("the state machine returned a reply of the wrong type; this is a bug")
}

fn checked(check: Result<(), cairn_meta_core::Refusal>) -> Result<(), Status> {
    check.map_err(|refusal| etcd_status(CallError::from(refusal)))
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        etcd_keys::check(&request, |range| is_inside(&range.key, &range.range_end))?;
        let request = request.into_inner();
        checked(kv::check_range(&request))?;
        let linearizable = !request.serializable;
        let answer = match (request.range_end.is_empty(), linearizable) {
            (true, true) => self.gateway.query(move |machine, state| kv::range(machine, state, &request)).await,
            (true, false) => self.gateway.query_here(move |machine, state| kv::range(machine, state, &request)).await,
            // Read many keys on another thread, so that the Raft loop is not blocked.
            (false, _) => self.gateway.query_on_thread(linearizable, move |state| kv::range_of(state, &request)).await,
        };
        let mut response = answer.map_err(etcd_status)?;
        response.header = self.header(response.header);
        Ok(Response::new(response))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let id = request_id(&request);
        etcd_keys::check(&request, |put| is_inside(&put.key, &[]))?;
        let request = request.into_inner();
        checked(kv::check_put(&request))?;
        let Answer::KvPut(mut response) = self.propose(Payload::KvPut(request), id).await? else {
            return Err(unexpected_reply());
        };
        response.header = self.header(response.header);
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let id = request_id(&request);
        etcd_keys::check(&request, |delete| is_inside(&delete.key, &delete.range_end))?;
        let request = request.into_inner();
        checked(kv::check_delete_range(&request))?;
        let Answer::KvDeleteRange(mut response) = self.propose(Payload::KvDeleteRange(request), id).await? else {
            return Err(unexpected_reply());
        };
        response.header = self.header(response.header);
        Ok(Response::new(response))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let id = request_id(&request);
        etcd_keys::check(&request, etcd_keys::is_txn_inside)?;
        let request = request.into_inner();
        checked(kv::check_txn(&request))?;
        let Answer::KvTxn(mut response) = self.propose(Payload::KvTxn(request), id).await? else {
            return Err(unexpected_reply());
        };
        response.header = self.header(response.header);
        Ok(Response::new(response))
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let id = request_id(&request);
        let payload = Payload::KvCompact(request.into_inner());
        let Answer::KvCompact(mut response) = self.propose(payload, id).await? else { return Err(unexpected_reply()) };
        response.header = self.header(response.header);
        Ok(Response::new(response))
    }
}
