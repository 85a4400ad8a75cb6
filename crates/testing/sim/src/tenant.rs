//! A tenant, in some runs: a client that applies every volume operation to its own volume during the faults. As the only
//! writer it knows what each block must contain, also across a rollback or a move, which the history cannot model.
//!
//! These procedures are long and sequential, so they are written as a future that the client polls after each event. There is
//! no async runtime and no waker.

mod owner;
mod procedures;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use cairn_client_core::{IoError, Op, OpId};
use cairn_proto::meta::AttachReply;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_types::SnapId;
use cairn_types::map::ClusterMap;

use crate::Options;
use crate::profile::Profile;
use crate::rng::Rng;

/// Name prefix of the tenant's volumes and snapshots.
pub(crate) const PREFIX: &str = "tenant";

/// The tenant's principal, in runs that enforce TLS from the start.
pub(crate) const PRINCIPAL: &str = "tenant:tenant";

/// A result whose error is a message.
type Outcome<T = ()> = Result<T, String>;

/// A request from the tenant to its client. One is outstanding at a time.
#[derive(Debug)]
pub(crate) enum TenantRequest {
    /// A command to the metadata service.
    Call(Box<Payload>),
    /// Opens a data session. With `fence`, waits until the fence is in effect.
    Open { reply: Box<AttachReply>, session: u128, view: SnapId, fence: bool },
    /// Closes the session.
    Close,
    /// Runs operations concurrently, on a volume whose current size is `size` bytes.
    Io { size: u64, ops: Vec<Op> },
    /// Waits for the next pulse.
    Pulse,
    /// Counts an expected event.
    Count(&'static str),
}

/// The client's response to a request.
#[derive(Debug)]
pub(crate) enum TenantResponse {
    Nothing,
    Answer(Option<Box<Answer>>),
    Done(Vec<Result<Bytes, IoError>>),
}

/// The state that the tenant can read without a request.
#[derive(Clone, Default)]
pub(crate) struct TenantView {
    pub(crate) now: Duration,
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) healed: bool,
}

/// State shared between the tenant's future and its client.
#[derive(Default)]
struct Mailbox {
    request: Option<TenantRequest>,
    got: Option<TenantResponse>,
    sight: TenantView,
    /// The steps so far, for failure messages.
    doing: String,
}

/// A running tenant.
pub(crate) struct Tenant {
    boot: Pin<Box<dyn Future<Output = Outcome>>>,
    mailbox: Rc<RefCell<Mailbox>>,
    /// It waits for the next pulse.
    pub(crate) sleeps: bool,
    /// Number of operations that it is waiting for.
    pub(crate) awaited: usize,
    done: BTreeMap<OpId, Result<Bytes, IoError>>,
}

impl Tenant {
    pub(crate) fn new(rng: Rng, client: usize, options: &Options, profile: &Profile) -> Self {
        let mailbox = Rc::default();
        let boot =
            Box::pin(owner::Owner::new(Rc::clone(&mailbox), rng, client, profile).live(options.size, options.min_size));
        Self { boot, mailbox, sleeps: false, awaited: 0, done: BTreeMap::new() }
    }

    /// Polls the tenant until it makes a request or finishes.
    pub(crate) fn advance(&mut self, sight: TenantView) -> Poll<Outcome> {
        self.mailbox.borrow_mut().sight = sight;
        let polled = self.boot.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        polled.map_err(|what| format!("{self:?}: {what}"))
    }

    pub(crate) fn take_request(&self) -> Option<TenantRequest> {
        self.mailbox.borrow_mut().request.take()
    }

    pub(crate) fn give(&self, got: TenantResponse) {
        self.mailbox.borrow_mut().got = Some(got);
    }

    pub(crate) fn handle_pulse(&mut self) {
        if std::mem::take(&mut self.sleeps) {
            self.give(TenantResponse::Nothing);
        }
    }

    pub(crate) fn handle_done(&mut self, op: OpId, result: Result<Bytes, IoError>) {
        self.done.insert(op, result);
        if self.done.len() == self.awaited {
            let all = std::mem::take(&mut self.done);
            self.give(TenantResponse::Done(all.into_values().collect()));
        }
    }
}

impl std::fmt::Debug for Tenant {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the tenant, at{}", self.mailbox.borrow().doing)
    }
}
