//! The OSDs' disks: what is on one, where one is today, and the number that names its process and files.

mod identify;
pub mod numbering;
mod search;
pub mod slots;

#[cfg(test)]
pub(crate) use identify::format_for_test;
pub use identify::{Contents, identify};
pub use search::Search;
