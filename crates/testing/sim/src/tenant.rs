//! A tenant, in some runs: it has a volume to itself and does to it, amid the faults, what can be done to a volume. Nobody else
//! writes there, so it knows what every block must be, also across a rollback or a move, of which a history knows nothing.
//!
//! These are long procedures of one step after the other. They are written as such, as a future that its client polls after
//! each event; as a state machine they would be mostly states. There is no runtime, and nothing wakes anything.

mod chapters;
mod owner;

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
use crate::rng::Rng;

/// The names of its volumes and snapshots begin so.
pub(crate) const PREFIX: &str = "tenant";

/// What is wrong, in words.
type Outcome<T = ()> = Result<T, String>;

/// What it asks of its client, one at a time.
#[derive(Debug)]
pub(crate) enum Want {
    /// A command to the metadata service.
    Call(Box<Payload>),
    /// A data session; with `fence`, once that holds.
    Open { reply: Box<AttachReply>, session: u128, view: SnapId, fence: bool },
    /// Its end.
    Close,
    /// Operations, all at once, on a volume that has so many bytes by now.
    Io { size: u64, ops: Vec<Op> },
    /// A little time.
    Pulse,
    /// What should happen sometimes has.
    Count(&'static str),
}

/// What came of it.
#[derive(Debug)]
pub(crate) enum Got {
    Nothing,
    Answer(Option<Box<Answer>>),
    Done(Vec<Result<Bytes, IoError>>),
}

/// What it knows without asking.
#[derive(Clone, Default)]
pub(crate) struct Sight {
    pub(crate) now: Duration,
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) healed: bool,
}

/// Between the procedure and the client.
#[derive(Default)]
struct Desk {
    want: Option<Want>,
    got: Option<Got>,
    sight: Sight,
    /// For a failure's text.
    doing: String,
}

/// See the file's head.
pub(crate) struct Tenant {
    life: Pin<Box<dyn Future<Output = Outcome>>>,
    desk: Rc<RefCell<Desk>>,
    /// It waits for the next pulse.
    pub(crate) sleeps: bool,
    /// It waits for so many operations.
    pub(crate) awaited: usize,
    done: BTreeMap<OpId, Result<Bytes, IoError>>,
}

impl Tenant {
    pub(crate) fn new(rng: Rng, client: usize, options: &Options) -> Self {
        let desk = Rc::default();
        let life = Box::pin(owner::Owner::new(Rc::clone(&desk), rng, client).live(options.size, options.min_size));
        Self { life, desk, sleeps: false, awaited: 0, done: BTreeMap::new() }
    }

    /// Goes on until it wants something, or has ended.
    pub(crate) fn advance(&mut self, sight: Sight) -> Poll<Outcome> {
        self.desk.borrow_mut().sight = sight;
        let polled = self.life.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        polled.map_err(|what| format!("{self:?}: {what}"))
    }

    pub(crate) fn take_want(&self) -> Option<Want> {
        self.desk.borrow_mut().want.take()
    }

    pub(crate) fn give(&self, got: Got) {
        self.desk.borrow_mut().got = Some(got);
    }

    pub(crate) fn handle_pulse(&mut self) {
        if std::mem::take(&mut self.sleeps) {
            self.give(Got::Nothing);
        }
    }

    pub(crate) fn handle_done(&mut self, op: OpId, result: Result<Bytes, IoError>) {
        self.done.insert(op, result);
        if self.done.len() == self.awaited {
            let all = std::mem::take(&mut self.done);
            self.give(Got::Done(all.into_values().collect()));
        }
    }
}

impl std::fmt::Debug for Tenant {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the tenant, at{}", self.desk.borrow().doing)
    }
}
