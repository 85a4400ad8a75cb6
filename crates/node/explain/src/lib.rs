//! Why something does not work: from what each layer says to the chain of what a claim, a pod, a volume or a node depends
//! on, its first broken link, and the command that mends it.
//!
//! It asks nobody: facts are arguments. A layer that could not be asked is a link that says so, and the others are judged
//! without it. API objects are read as they come, so that those of any Kubernetes will do.

#![forbid(unsafe_code)]

mod chain;
mod claim;
mod container;
mod facts;
mod leaving;
mod node;
mod object;
mod pod;
mod provision;
#[cfg(test)]
mod scene;
mod start;
mod storage;
mod volume;

pub use chain::{Chain, Link, State, explain};
pub use facts::{Facts, Here, Kind, Objects, Said, Storage, Subject};
pub use object::{claims_of, class_name, text};
