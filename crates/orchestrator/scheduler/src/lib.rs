//! Places pods on nodes.
//!
//! The decision is a pure function over a snapshot of the cluster: filter the nodes that cannot run the pod, score the
//! rest, and say in one sentence why when none is left. Where only less important pods stand in the way, it names those that
//! must go. The driver watches, decides and carries out; it decides nothing by itself. Pods that name another scheduler are
//! left to it.

#![forbid(unsafe_code)]

mod affinity;
mod decide;
mod driver;
mod filter;
#[cfg(test)]
mod given;
mod matching;
mod neighbours;
#[cfg(test)]
mod placement_tests;
mod preempt;
mod quantity;
mod reason;
mod selector;
mod snapshot;
mod spread;
mod storage;
mod volumes;

pub use driver::{Config, Error, run};
