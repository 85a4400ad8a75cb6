//! The OSDs' disks: identifies their contents, finds their current paths, and names their processes and files.

mod identify;
pub mod numbering;
mod search;
pub mod slots;

#[cfg(test)]
pub(crate) use identify::format_for_test;
pub use identify::{Contents, identify};
pub use search::Search;
