//! The harness for tests with real processes, shared by the end-to-end tests and `cargo xtask`.
//!
//! It drives a cluster from outside as a user would, and links none of the product's crates. It removes whatever it starts,
//! also after a failure.

#![forbid(unsafe_code)]

mod binary;
mod client;
mod cluster;
mod dashboard;
mod fio;
mod fsx;
pub mod golden;
pub mod history;
mod hosts;
pub mod image;
pub mod interrupt;
mod leftovers;
mod nbd;
mod netns;
mod rng;
mod runs;
mod s3;
mod s3_proxy;
mod shell;
mod tap;
mod target;

pub use binary::{binary, choose_binary, chosen_binary};
pub use client::beside_a_client;
pub use cluster::{Cluster, UpOptions};
pub use dashboard::{Dashboard, Response};
pub use fio::Verifier;
pub use fsx::Fsx;
pub use hosts::{Hosts, SMALL_DISK, Signal};
pub use nbd::{Copying, nbd, nbdcopy, noise, tool};
pub use netns::{Cut, Network, address};
pub use rng::Rng;
pub use runs::{quantile, write_runs};
pub use s3::S3Server;
pub use s3_proxy::{S3Counts, S3Fault, S3Proxy};
pub use shell::{capture, cargo, device_len, find_program, in_checkout, output, root, run, sha256, until, wait_for};
pub use tap::Tap;
pub use target::{Verdict, against_target};
