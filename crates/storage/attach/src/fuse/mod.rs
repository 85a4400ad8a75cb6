//! A FUSE filesystem with one file, served over a `/dev/fuse` descriptor that other processes can hold and take over.
//!
//! The mount is detached, and exists as long as the file is open. So it can never be left behind in a mount table. Each
//! volume has its own connection, so that a handover, failure or abort affects no other volume.

mod abi;
mod buffer;
mod connection;
mod session;

pub use connection::{Connection, can_resend};
pub use session::Session;

/// The error message for a kernel that cannot resend.
pub(crate) const TOO_OLD: &str = "the kernel cannot resend FUSE requests; Linux 6.9 or later is needed";

#[cfg(test)]
mod fuzz;
