//! The controllers: they watch API objects and drive the cluster towards the desired state.
//!
//! - `base`: what all controllers share. It imports none of them.
//! - `storage`, `workloads`, `network`, `cluster`: the controllers, by subject.
//! - `watch`, `route`, `dispatch`, `run`: watch the API server, map each change to queue keys, and call the controller
//!   for each key. No controller imports these.
//!
//! Each controller has a pure part that picks the next step from the cached state, and a part that executes it. All are
//! level-triggered: they act on current state, not on events, so restarts and lost or repeated events are harmless. Storage
//! is accessed only through a CSI driver's socket.

#![forbid(unsafe_code)]

mod base;
mod cluster;
mod dispatch;
mod network;
mod route;
mod run;
mod storage;
mod watch;
mod workloads;

pub use base::address_pool::Pool;
pub use run::{Config, Error, run};
