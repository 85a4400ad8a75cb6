//! What the CLI and the dashboard both derive from the cluster's state, and how both write it. It does no I/O.

#![forbid(unsafe_code)]

pub mod osd;
pub mod pg;
pub mod progress;
pub mod text;
pub mod volume;
