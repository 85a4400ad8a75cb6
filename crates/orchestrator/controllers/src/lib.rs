//! The controllers: they watch what users ask for and bring it about.
//!
//! - `base`: what all controllers share. It imports none of them.
//! - `storage`, `workloads`, `network`, `cluster`: the controllers, by subject.
//! - `watch`, `route`, `dispatch`, `run`: watch the API server, map each change to queue keys, and call the controller
//!   for each key. No controller imports these.
//!
//! Each has a pure half that decides from a picture of the world what the next step is, and a half that takes it. All of
//! it is level-triggered: a step is decided from what is, not from what happened, so that a restart, a lost event or a
//! repeated one changes nothing. Storage is known only as a CSI driver behind a socket.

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
