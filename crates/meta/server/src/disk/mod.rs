//! The member's data directory: RocksDB as the [`Store`](cairn_meta_raft::Store) of `meta-raft`, the witness file that
//! detects a lost end of the log, and the MEMBER file that identifies the directory.
//!
//! ```text
//! MEMBER                 this member's identity, its known peers, and the current state-N
//! JOINING                the directory id used in a join request; only while joining
//! WITNESS                the number of the last synced log batch
//! state-N/               RocksDB: log and hard state in one column family each, the applied state in another
//! checkpoint-INDEX-TERM/ a copy (hard links) of the state, verified in full before use
//! ```

mod bulk_load;
mod checkpoints;
mod database;
mod member;
mod opening;
mod space;
mod store;
mod unwritten;
mod witness;

pub(crate) use bulk_load::BulkLoader;
pub use database::StateView;
pub use member::MemberFile;
pub(crate) use member::{announced, move_aside};
pub use opening::{Beginning, OpenError};
pub(crate) use space::DiskSpace;
pub use store::RocksStore;

use std::fs::File;
use std::path::Path;

use cairn_meta_raft::StoreError;

fn io(what: &'static str) -> impl Fn(std::io::Error) -> StoreError {
    move |error| StoreError::Io { what, cause: error.to_string() }
}

/// Makes created, renamed and removed names in a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    File::open(dir).and_then(|d| d.sync_all()).map_err(io("cannot sync a directory"))
}

/// Replaces a file as a whole: readers see the old or the new contents, after a power failure too.
fn replace_file(dir: &Path, name: &str, contents: &[u8]) -> Result<(), StoreError> {
    use std::io::Write;
    let temporary = dir.join(format!("{name}.new"));
    let mut file = File::create(&temporary).map_err(io("cannot create a file"))?;
    file.write_all(contents).map_err(io("cannot write a file"))?;
    file.sync_all().map_err(io("cannot sync a file"))?;
    std::fs::rename(&temporary, dir.join(name)).map_err(io("cannot rename a file"))?;
    sync_dir(dir)
}
