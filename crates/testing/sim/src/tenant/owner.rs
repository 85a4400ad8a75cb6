//! The tenant's basic steps: commands, sessions, and I/O that is checked against the expected block values.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use cairn_client_core::Op;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AttachMode, AttachReply, AttachRequest, Completed, DetachRequest, ErrorCode, Volume, VolumeRef, volume_ref,
};
use cairn_types::map::ClusterMap;
use cairn_types::{BLOCK_SIZE, SnapId, VolumeId};

use super::{Mailbox, Outcome, PREFIX, TenantRequest, TenantResponse, TenantView};
use crate::history::{block_of, value_of};
use crate::profile::Profile;
use crate::rng::Rng;
use crate::security::Security;

pub(super) const BLOCK: u64 = BLOCK_SIZE as u64;

/// The tenant's volume and its expected content.
pub(super) struct Owner {
    pub(super) mailbox: Rc<RefCell<Mailbox>>,
    pub(super) rng: Rng,
    node: String,
    /// It has the role `tenant`.
    pub(super) has_role: bool,
    /// It sometimes encrypts its volume with a new key.
    pub(super) encrypts: bool,
    /// As the metadata service showed it last.
    pub(super) volume: Volume,
    pub(super) generation: u64,
    /// The expected value of each block.
    pub(super) blocks: Vec<u64>,
    /// Deleted parents, and the sources of pool moves. Each is removed with the last volume that reads from it.
    pub(super) retired: Vec<VolumeId>,
}

impl Owner {
    pub(super) fn new(mailbox: Rc<RefCell<Mailbox>>, rng: Rng, client: usize, profile: &Profile) -> Self {
        let (has_role, encrypts) = (profile.security == Security::Enforced, profile.encrypts);
        // A tenant attaches as a program, and not for a node.
        let node = if has_role { format!("admin:{PREFIX}") } else { format!("node{client}") };
        Self {
            mailbox,
            rng,
            node,
            has_role,
            encrypts,
            volume: Volume::default(),
            generation: 0,
            blocks: Vec::new(),
            retired: Vec::new(),
        }
    }

    pub(super) async fn request(&self, request: TenantRequest) -> TenantResponse {
        self.mailbox.borrow_mut().request = Some(request);
        std::future::poll_fn(|_| self.mailbox.borrow_mut().got.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    pub(super) async fn count(&self, what: &'static str) {
        self.request(TenantRequest::Count(what)).await;
    }

    pub(super) fn sight(&self) -> TenantView {
        self.mailbox.borrow().sight.clone()
    }

    /// Waits for a condition on the map. If it never holds, the run fails its liveness check.
    pub(super) async fn until(&self, holds: impl Fn(&ClusterMap) -> bool) {
        while !holds(&self.sight().map) {
            self.request(TenantRequest::Pulse).await;
        }
    }

    pub(super) fn fresh_name(&mut self) -> String {
        format!("{PREFIX}-{:x}", self.rng.next())
    }

    /// The id of a new data key, or 0.
    pub(super) fn draw_key(&mut self) -> u64 {
        if self.encrypts && self.rng.chance(600) { self.rng.next() | 1 } else { 0 }
    }

    pub(super) fn by_id(&self) -> Option<VolumeRef> {
        Some(VolumeRef { by: Some(volume_ref::By::Id(self.volume.id)) })
    }

    async fn ask(&self, payload: Payload) -> Answer {
        let TenantResponse::Answer(Some(answer)) = self.request(TenantRequest::Call(Box::new(payload))).await else {
            unreachable!("a command has an answer")
        };
        *answer
    }

    /// Sends a command that must succeed.
    pub(super) async fn call(&self, payload: Payload) -> Outcome<Answer> {
        match self.ask(payload).await {
            Answer::Error(error) => Err(format!("refused: {}", error.message)),
            answer => Ok(answer),
        }
    }

    /// Sends a command that must be refused with `code`.
    pub(super) async fn refused(&self, payload: Payload, code: ErrorCode) -> Outcome {
        match self.ask(payload).await {
            Answer::Error(error) if error.code() == code => Ok(()),
            answer => Err(format!("not refused as {code:?}: {answer:?}")),
        }
    }

    /// The command, and the session that it names.
    pub(super) fn attachment(&mut self, mode: AttachMode, restores: u64) -> (Payload, u128) {
        let session = u128::from(self.rng.next());
        let request = AttachRequest {
            volume: self.by_id(),
            node: self.node.clone(),
            mode: mode.into(),
            data_session: session.to_be_bytes().to_vec().into(),
            restores,
            ..Default::default()
        };
        (Payload::Attach(request), session)
    }

    /// Attaches the volume, replacing the previous session if there was one.
    pub(super) async fn attach(&mut self, mode: AttachMode, restores: u64) -> Outcome {
        self.request(TenantRequest::Close).await;
        let (payload, session) = self.attachment(mode, restores);
        let Answer::Attach(reply) = self.call(payload).await? else { unreachable!("a reply matches its command") };
        (self.volume, self.generation) = (reply.volume.clone().unwrap_or_default(), reply.generation);
        self.request(TenantRequest::Open { reply: Box::new(reply), session, view: SnapId::HEAD, fence: true }).await;
        Ok(())
    }

    /// Opens a session that supersedes no other.
    pub(super) async fn open(&mut self, generation: u64, epoch: u64, view: SnapId) {
        let reply = Box::new(AttachReply { volume: Some(self.volume.clone()), generation, epoch });
        let session = u128::from(self.rng.next());
        self.request(TenantRequest::Open { reply, session, view, fence: false }).await;
    }

    pub(super) async fn detach(&self, completed: Completed) -> Outcome {
        self.request(TenantRequest::Close).await;
        let (volume, generation, completed) = (self.by_id(), self.generation, completed.into());
        self.call(Payload::Detach(DetachRequest { volume, generation, completed, ..Default::default() }))
            .await
            .map(drop)
    }

    /// Operations that must succeed. Where they overlap they take effect in this order.
    pub(super) async fn io(&self, ops: Vec<Op>) -> Outcome<Vec<Bytes>> {
        let TenantResponse::Done(results) = self.request(TenantRequest::Io { size: self.volume.size, ops }).await
        else {
            unreachable!("operations have results")
        };
        results.into_iter().map(|result| result.map_err(|error| format!("an operation failed: {error}"))).collect()
    }

    /// Issues some writes and discards, with `amid` in between.
    pub(super) async fn work(&mut self, amid: Option<Op>) -> Outcome {
        let mut ops = Vec::new();
        for _ in 0..4 {
            let block = self.rng.below(self.blocks.len() as u64) as usize;
            self.blocks[block] = if self.rng.chance(250) { 0 } else { self.rng.next() };
            ops.push(put(block, self.blocks[block]));
        }
        if let Some(op) = amid {
            ops.insert(2, op);
        }
        self.io(ops).await.map(drop)
    }

    /// Reads the whole volume and compares it with the expected values.
    pub(super) async fn verify(&self) -> Outcome {
        let data = self.io(vec![Op::Read { offset: 0, len: self.blocks.len() as u64 * BLOCK }]).await?.remove(0);
        for (block, wanted) in self.blocks.iter().enumerate() {
            let found = value_of(&data[block * BLOCK as usize..][..BLOCK as usize]);
            if found != Some(*wanted) {
                return Err(format!("block {block} of {} is {found:?} and not {wanted}", self.volume.data_id()));
            }
        }
        Ok(())
    }
}

/// The operation that sets a block to `value`: a discard for 0, otherwise a write.
pub(super) fn put(block: usize, value: u64) -> Op {
    let offset = block as u64 * BLOCK;
    if value == 0 { Op::Zero { offset, len: BLOCK, unmap: true } } else { Op::Write { offset, data: block_of(value) } }
}
