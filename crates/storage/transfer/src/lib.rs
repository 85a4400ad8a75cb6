//! Whole volumes: what of them has content, in and out of files and pipes, back to a snapshot, free of their parents.
//!
//! Everything here goes through a volume piece by piece, with a few pieces under way at once, and says how far it is. It
//! decides nothing about who may hold a volume, and nothing is done behind the volume's back: what it writes are
//! ordinary writes. What is interrupted can be begun again.

#![forbid(unsafe_code)]

mod blocks;
mod container;
mod diff;
mod export;
mod extents;
mod fields;
mod image;
mod import;
mod probe;
mod reclaim;
mod renew;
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
pub use image::ImageReader;
pub use import::{Copied, apply_diff, clear_beyond, import_disk, import_raw};
pub use probe::{Layout, probe};
pub use reclaim::{reclaim, usage};
pub use renew::{flatten, is_as, restore};
pub use start::{Content, Start, start};

/// Pieces under way at once.
const WINDOW: usize = 8;
/// Bytes of one piece.
const PIECE: u64 = 1 << 20;

/// Told how many bytes are done.
pub type Progress<'a> = &'a mut (dyn FnMut(u64) + Send);

/// Why a transfer ended before its end.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The volume.
    #[error("the volume, at byte {at}: {error}")]
    Volume {
        /// Where.
        at: u64,
        /// How.
        error: VolumeError,
    },
    /// The file or pipe that is read.
    #[error("cannot read what is to be imported: {0}")]
    Input(std::io::Error),
    /// The file or pipe that is written.
    #[error("cannot write what is exported: {0}")]
    Output(std::io::Error),
    /// What is read is no such stream, or not all of one.
    #[error("at byte {at} of the stream: {what}")]
    Stream {
        /// Where.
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
    /// It holds more than the volume can.
    #[error("it reaches to byte {end}, beyond the volume's end at {size}; make the volume larger first")]
    TooLarge {
        /// Where it ends.
        end: u64,
        /// Of the volume.
        size: u64,
    },
}

impl TransferError {
    fn volume(at: u64) -> impl FnOnce(VolumeError) -> Self {
        move |error| Self::Volume { at, error }
    }
}
