//! A daemon's metrics registry and its Prometheus endpoint: the text format over HTTP, on a TCP port or a Unix socket.
//! The endpoint is off unless it is configured. On TCP it uses the daemon's TLS credentials.
//!
//! There is no background work. A metric is either updated by its owner or computed when the endpoint is scraped, so metrics
//! cost an idle daemon nothing.

#![forbid(unsafe_code)]

mod access;
mod daemon;
mod label;
mod merge;
mod outcomes;
mod page;
mod process;
mod text;

pub use access::{Access, RevocationCheck};
pub use label::escape_label;
pub use merge::merge_daemons;
pub use outcomes::Outcomes;
pub use page::{Error, Listen, Metrics, install, installed};
pub use text::Gauges;
