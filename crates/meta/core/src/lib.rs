//! The replicated state machine of the metadata service: the cluster map, PG configurations, pools, volumes, attachments,
//! nodes, and a key-value space with etcd's semantics.
//!
//! A driver feeds it the committed commands of the Raft log in order, and writes the results: [`Machine::apply`] turns a
//! command into a batch, a reply and events. The same code runs in the daemon (over RocksDB) and in the simulation (over
//! [`MemoryState`]).
//!
//! It is deterministic: no I/O, no clock, no randomness, and no iteration order that could differ between members. Times and
//! random ids come in the command.
//!
//! Queries ([`query`], [`health`], [`kv`]) are plain functions of the machine and the state.

#![forbid(unsafe_code)]

pub mod access;
mod attach;
pub mod audit;
mod backfills;
pub mod backups;
mod capacity;
mod change;
mod clock;
pub mod conditions;
mod copies;
pub mod encryption;
pub mod health;
mod health_placement;
mod history;
mod index;
mod keys;
pub mod kv;
mod lost;
mod machine;
pub mod members;
pub mod moves;
mod mutes;
mod network;
mod network_fence;
mod osd;
mod page;
mod pg;
mod placing;
mod plan;
pub mod planted;
mod pool;
pub mod query;
mod record;
mod refusal;
mod relocation;
pub mod restore;
pub mod retention;
mod rules;
pub mod scrub;
mod sectors;
pub mod security;
mod session;
mod settings;
mod snapshot;
mod split;
mod state;
pub mod summary;
mod trash;
pub mod upgrade;
pub mod version;
mod volume;
mod volume_group;
mod writes;

pub use machine::{Applied, Event, Machine};
pub use query::{FencePending, fence_pending};
pub use refusal::{Corrupt, Failure, Refusal};
pub use session::{REPLIES, SESSIONS};
pub use state::{Batch, Change, MemoryState, StateRead};
