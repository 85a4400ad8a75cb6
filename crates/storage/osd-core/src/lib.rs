//! The replication protocol of one OSD, as a sans-io state machine. Events come in through `handle_*`, outputs leave through
//! `poll_output`, and `poll_timeout` gives the next deadline. `docs/design/replication.md` describes the protocol and the
//! invariants I1 to I16.
//!
//! This crate has no clocks, sockets or threads, takes randomness only from its seed, and leaves no decision to the driver.
//! The metadata service decides membership and the store makes data durable. This crate decides when a write is committed,
//! when a read may be answered, and what a returning member is missing.
//!
//! The driver must guarantee:
//! - Outputs are executed in the order in which they are polled.
//! - The transactions of one PG become durable in that order: never a later one without an earlier one.
//! - The messages of one connection arrive in order, and whole or not at all.
//! - Messages from or to an ended OSD incarnation are dropped.

#![forbid(unsafe_code)]

mod access;
mod backfills;
mod cleanup;
mod core;
mod outbox;
pub mod output;
mod peers;
mod pg;
pub mod planted;
mod throttle;
pub mod time;

pub use access::{Client, Origin};
pub use core::OsdCore;
pub use output::{
    CasOutcome, CasToken, Config, ConnId, DownEvidence, InspectToken, ListToken, LoadedPg, Output, PersistToken,
    PgChange, PgDecision, ReadFailure, ReadToken, StopReason, Transaction,
};
pub use pg::{BadRecord, BrokenLog, LoadError, Remembered, check_record_versions, remembered};
pub use time::Time;
