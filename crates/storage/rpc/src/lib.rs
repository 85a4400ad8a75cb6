//! Framed data-path connections: TLS, handshake, batching, bounded queues and, for clients, timeouts and reconnection.
//!
//! Two layers. [`Connection`] is a state machine over anything that reads and writes without blocking: an OSD's
//! loop drives it from readiness events. [`Link`] drives one from a tokio task and keeps dialling; it is polled by
//! its owner and spawns nothing, so that no operation passes from task to task.
//!
//! This crate handles frames, not their meaning: it never retries an operation and never follows the cluster map.

#![forbid(unsafe_code)]

mod address;
mod connection;
mod link;
mod mismatch;
mod outbox;
mod stream;
mod tls;
mod trust;

pub use address::{Address, AddressError};
pub use connection::{Connection, ConnectionError, Event, Limits, Local, Reading};
pub use link::{Backoff, Dialled, Link, LinkConfig, LinkError, LinkEvent, dial};
pub use mismatch::Mismatch;
pub use outbox::QueueError;
pub use stream::{Stream, is_out_of_files, tune, tune_unix};
pub use tls::TlsError;
pub use trust::Trust;
