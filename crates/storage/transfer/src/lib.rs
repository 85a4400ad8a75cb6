//! Operations on whole volumes: listing extents, import, export, rollback to a snapshot, flattening and space reclaim.
//!
//! Each works through the volume in pieces, with a few in flight, and reports its progress. All changes are ordinary writes
//! through the client, and attaching is the caller's job. An interrupted operation can be started again.

#![forbid(unsafe_code)]

mod blocks;
mod container;
mod diff;
mod export;
mod extents;
mod fields;
mod hydrate;
mod image;
mod import;
mod probe;
mod reclaim;
mod rewrite;
mod start;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;

use cairn_client::VolumeError;

pub use blocks::Blocks;
pub use container::{Container, TRAILER_LEN, Trailer, Unpack};
pub use diff::{DiffReader, Header, MAGIC, Rest};
pub use export::{Sink, export_diff, export_raw};
pub use extents::{Extent, Since, extents, extents_from};
pub use hydrate::{HydrateError, hydrate};
pub use image::ImageReader;
pub use import::{Copied, apply_diff, clear_beyond, import_disk, import_raw};
pub use probe::{Layout, probe};
pub use reclaim::{reclaim, usage};
pub use rewrite::{flatten, matches_snapshot, restore};
pub use start::{Content, Start, start};

/// Maximum pieces in flight.
const WINDOW: usize = 8;
/// Bytes of one piece.
const PIECE: u64 = 1 << 20;

/// Called with the number of bytes that are done.
pub type Progress<'a> = &'a mut (dyn FnMut(u64) + Send);

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// I/O on the volume failed.
    #[error("volume I/O failed at byte {at}: {error}")]
    Volume {
        /// Byte offset in the volume.
        at: u64,
        /// The volume's error.
        error: VolumeError,
    },
    /// Reading the input file or pipe failed.
    #[error("cannot read the input: {0}")]
    Input(std::io::Error),
    /// Writing the output file or pipe failed.
    #[error("cannot write the export: {0}")]
    Output(std::io::Error),
    /// The input stream is malformed or truncated.
    #[error("invalid rbd export at byte {at} of the stream: {what}")]
    Stream {
        /// Byte offset in the stream.
        at: u64,
        /// What is wrong.
        what: String,
    },
    /// What is read is a diff or an image in a format version that this build does not read. Nothing was written.
    #[error(
        "the stream has the format `{found}`, and this build reads `rbd diff v1`, `rbd diff v2`, `rbd image v2` and raw \
         bytes; export it again as one of these, or import it with the release of Cairn that wrote it"
    )]
    Format {
        /// Its first line.
        found: String,
    },
    /// The input wraps a disk's bytes in a format that is not read.
    #[error("the input is {}, not a raw disk image", .0.name)]
    Container(Container),
    /// The input is larger than the volume.
    #[error("the input extends to byte {end}, beyond the volume's end at {size}; make the volume larger first")]
    TooLarge {
        /// The byte offset that the input reaches.
        end: u64,
        /// The volume's size in bytes.
        size: u64,
    },
}

impl TransferError {
    fn volume(at: u64) -> impl FnOnce(VolumeError) -> Self {
        move |error| Self::Volume { at, error }
    }
}
