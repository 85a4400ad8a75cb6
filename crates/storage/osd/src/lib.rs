//! The object storage daemon: connects the replication core, the store and the network.
//!
//! One thread, the shard's event loop, owns the core, the store and all connections. Each iteration handles everything that
//! has arrived, then submits and sends the results in one batch. Helper threads perform disk I/O, and a tokio task talks to
//! the metadata service; both return results through queues and the loop's waker. The loop makes no protocol decisions: it
//! passes the core's outputs to the store and the network, and their results back.

#![forbid(unsafe_code)]

mod activity;
mod control;
mod convert;
mod disk_io;
mod faults;
mod metrics;
mod monitor;
mod net;
mod requests;
mod shard;
mod socket;
mod spin;
mod start;

pub use start::{Config, Error, run, run_with_credentials};
