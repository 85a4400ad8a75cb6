//! Places pods on nodes.
//!
//! The decision is a pure function of a cluster snapshot: filter out nodes that cannot run the pod, score the rest, and give
//! a reason if none is left. If only lower-priority pods are in the way, it names those to preempt. The driver watches the
//! cluster and executes decisions. Pods that name another scheduler are ignored.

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
