//! Cairn's shared types: identifiers, epochs, sizes, the cluster map, volumes and data-path requests.
//!
//! Any crate may depend on this one, and it depends on no other Cairn crate. It has no I/O, clock or wire format: `wire` and
//! `proto` encode these types. Values are validated when they are constructed, so code that receives one need not check it
//! again.

#![forbid(unsafe_code)]

mod checksum;
pub mod handle;
pub mod id;
pub mod io;
pub mod map;
pub mod peer;
mod planted;
pub mod scrub;
pub mod security;
pub mod size;
pub mod version;
pub mod volume;

pub use checksum::{Checksums, block_checksum};
pub use id::{
    ConfVersion, Epoch, Generation, Incarnation, NodeName, ObjectId, OsdId, PgId, PoolId, RequestId, SessionId, SnapId,
    TraceId, Version, VolumeId,
};
pub use size::{BLOCK_SIZE, BLOCKS_PER_OBJECT, Bytes4k, MAX_PAYLOAD, OBJECT_SIZE};
pub use version::{ClusterVersion, Feature, NotFinalized, UnsupportedFormat};

#[cfg(test)]
mod fuzz;
