//! The diagnosis behind `cairn explain`. From each layer's state it builds the dependency chain of a claim, pod, volume or
//! node, with the first broken link and the command that fixes it.
//!
//! It does no I/O. A layer that did not answer becomes a link that says so, and the other links are evaluated without it. API
//! objects are read as untyped JSON, so that any Kubernetes version works.

#![forbid(unsafe_code)]

mod chain;
mod claim;
mod container;
#[cfg(test)]
mod fixture;
mod input;
mod node;
mod object;
mod pod;
mod provision;
mod start;
mod storage;
mod terminating;
mod unmount;
mod volume;

pub use chain::{Chain, Link, State, explain};
pub use input::{Fetched, Input, Kind, LocalExports, Objects, Storage, Subject};
pub use object::{claims_of, class_name, text};
