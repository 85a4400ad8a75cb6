//! The backup repository. `docs/design/backup.md` has the protocol, and `docs/design/backup-format.md` the format.
//!
//! The procedures are `async` functions over the traits of [`environment`]. They use no runtime, socket, file, clock or
//! randomness of their own, so the simulation in this crate polls the same code as the worker, in an order that it chooses.

#![forbid(unsafe_code)]

mod backup;
mod blob;
mod collect;
pub mod environment;
mod error;
mod family;
mod index;
mod injected;
mod pack;
mod reader;
mod repack;
pub mod retention;
mod state;
mod tree;
mod verify;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod sim;

pub use backup::{Draft, Progress, Source};
pub use collect::{CollectOptions, Collected};
pub use error::Error;
pub use family::{Family, Geometry, list_families};
pub use reader::Reader;
pub use state::Generation;
pub use verify::Verdict;
