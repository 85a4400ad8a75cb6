//! The metadata daemon: one member of the Raft-replicated service that holds the cluster map, volumes, attachments and
//! the key-value space of API objects.
//!
//! One thread (`driver`) runs the sans-io Raft node of `meta-raft`, which stores its data in RocksDB (`disk`). One TCP
//! listener serves Cairn's own API, the etcd v3 API and the other members (`services`).
//!
//! Decisions belong in the state machine (`meta-core`). A gRPC service only validates, proposes, reads and responds.

#![forbid(unsafe_code)]

mod access;
mod activity;
mod announcements;
pub mod backup;
mod clock;
mod config;
mod discovery;
pub mod disk;
mod driver;
mod error;
mod gateway;
mod identity;
mod join;
mod kv_hub;
mod leader;
mod leases;
mod liveness;
mod maintenance;
mod membership;
mod metrics;
mod own_credentials;
mod own_session;
mod park;
mod peers;
mod raft_log;
pub mod restore;
mod server;
mod services;
mod ticker;
mod upgrade;

pub use config::{Config, ConfigError};
pub use error::Error;
pub use identity::PEER_FORMAT;
pub use join::JoinError;
pub use server::{run, serve};
pub use services::security::TokenReviewer;
