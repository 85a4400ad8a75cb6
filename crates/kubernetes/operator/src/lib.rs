//! `cairn operator`: the controllers that keep Cairn and its users' pods running on Kubernetes.
//!
//! One replica leads and runs every controller; the others keep their caches warm. The operator starts and becomes ready
//! without the metadata service. Its durable state is in Kubernetes objects, so it can be stopped at any step.

#![forbid(unsafe_code)]

mod cache;
mod context;
mod dead_volumes;
mod error;
mod health;
mod maintenance;
mod members;
mod notices;
mod osds;
mod recovery;
mod run;
mod volumes;

pub use error::Error;
pub use members::MemberDirectory;
pub use osds::run_guard;
pub use run::{Config, run};
