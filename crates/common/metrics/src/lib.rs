//! A daemon's metrics registry and its Prometheus endpoint: the text format over HTTP, on a loopback port or a Unix socket.
//! The endpoint is off unless it is configured.
//!
//! There is no background work. A metric is either updated by its owner or computed when the endpoint is scraped, so metrics
//! cost an idle daemon nothing.

#![forbid(unsafe_code)]

mod outcomes;
mod page;
mod process;

pub use outcomes::Outcomes;
pub use page::{Error, Listen, Metrics, install, installed};
