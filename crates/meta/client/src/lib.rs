//! The client of the metadata service. It finds a member that answers, retries mutations under the same session and sequence
//! number so that they are applied once, and follows the cluster map.
//!
//! Any member answers any call, so the client stays with one until it fails and then tries the next. An OSD's client goes to
//! the leader. Every call has a deadline. The caller decides how to handle a refusal.

#![forbid(unsafe_code)]

mod activity;
mod backups;
mod calls;
pub mod conditions;
mod endpoints;
mod error;
mod extensions;
mod map_watch;
mod mutations;
pub mod renewal;
mod security;
mod upgrade;

pub use activity::offer_activity;
pub use cairn_identity::Credentials;
pub use calls::MetaClient;
pub use error::MetaError;
pub use map_watch::MapWatch;
pub use security::policy_from;
pub use upgrade::announce;
