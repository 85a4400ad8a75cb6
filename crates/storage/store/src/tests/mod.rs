//! Tests of the engine against a minimal model, on a disk that loses everything its contract allows.

mod basic;
mod costs;
mod crash;
mod format;
mod fuzz;
mod grow;
mod harness;
mod inspect;
mod lookalike;
mod lost;
mod masked;
mod model;
#[cfg(feature = "planted")]
mod planted;
mod random;
mod rot;
mod space;
mod trim;
mod versions;
mod words;
mod world;
