//! The client side of one volume as a sans-io state machine. It turns reads, writes, zeroes and flushes of any alignment into
//! requests to PG primaries, and completes each operation once, with a definite result.
//!
//! It decides how an operation is split (by object, into whole blocks, with read-modify-write of partial blocks at the
//! edges), how operations are ordered, which OSD gets a request, and when it is resent. A request never changes its id, so it
//! is executed once however often it is sent (I6).
//!
//! It does no I/O, reads no clock (`now` is an argument: the time since any fixed moment), and has no randomness except the
//! seed. An operation waits through failover for as long as it takes; only fencing or an incompatible OSD ends the session,
//! permanently.
//!
//! Asserted invariants: overlapping writes are never in flight together, and run in order of arrival; a read follows every
//! earlier write to its range; a flush completes after every earlier write; in-flight requests and buffered bytes are
//! bounded.

#![forbid(unsafe_code)]

mod barrier;
mod ciphers;
mod core;
mod gate;
mod op;
mod order;
pub mod planted;
mod request;
mod running;
mod stripe;
mod throttle;

#[cfg(test)]
mod model;
#[cfg(test)]
mod stories;

pub use crate::ciphers::Ciphers;
pub use crate::core::{Core, Output, StallCause};
pub use crate::op::{
    ABSENT, BadAnswer, Config, DATA, IoError, MAX_DATA, MAX_ZERO, Op, OpId, Parent, Timing, TlsFailure, ZERO,
};
pub use crate::throttle::Throttle;
