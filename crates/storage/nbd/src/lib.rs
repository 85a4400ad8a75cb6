//! The NBD protocol, server side, without I/O: fixed newstyle negotiation and transmission with simple and
//! structured replies and block status, as the protocol's document describes them
//! (<https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>).
//!
//! A [`Session`] is one connection. It parses received bytes into events: something to send, a [`Request`] to execute, or the
//! end. Requests are answered in any order.
//!
//! It never executes anything, and keeps only the state of an incomplete message. Every length that a client declares is
//! checked before its data is awaited.

#![forbid(unsafe_code)]

mod errno;
mod number;
mod option;
mod session;
mod transmission;

pub use errno::Errno;
pub use session::{Event, Export, Session, Violation};
pub use transmission::{Command, MAX_DATA, Reply, Request, Ticket, descriptors};

/// The preferred alignment for clients, in bytes: the block size of the underlying storage.
pub const PREFERRED_BLOCK: u32 = 4096;

#[cfg(test)]
mod fuzz;
