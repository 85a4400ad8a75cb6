//! The format of `rbd export --export-format 2`: an image with its snapshots, as a chain of version 2 diffs.
//!
//! | part | bytes |
//! |---|---|
//! | banner | `rbd image v2\n` |
//! | settings: object size, features, striping, `M` for each `image-meta` key | tag, length u64, value; any number |
//! | end of the settings | `E` |
//! | banner of the diffs | `rbd image diffs v2\n`, number of diffs u64 |
//! | one diff for each snapshot, oldest first, then one up to the image's present state | see [`crate::diff`] |
//!
//! The settings describe how Ceph stores the image. They do not affect its content, so they are skipped.

use tokio::io::AsyncRead;

use crate::TransferError;
use crate::diff::{DiffReader, Header, MAGIC_V2, wrong};

/// The banner.
pub(crate) const IMAGE_MAGIC: &[u8] = b"rbd image v2\n";
const DIFFS_MAGIC: &[u8] = b"rbd image diffs v2\n";

/// The most diffs in one image.
const MAX_DIFFS: u64 = 10_000;

/// Reads an image from a stream.
#[derive(Debug)]
pub struct ImageReader<R> {
    diff: DiffReader<R>,
    /// Diffs whose header was not read yet.
    left: u64,
    /// The end snapshot of the previous diff.
    previous: Option<String>,
    meta_keys: u32,
}

impl<R: AsyncRead + Unpin> ImageReader<R> {
    /// Reads up to the first diff. The banner was consumed already.
    ///
    /// # Errors
    /// When the stream cannot be read, or is damaged.
    pub async fn open(input: R) -> Result<Self, TransferError> {
        let mut diff = DiffReader::v2_at(input, IMAGE_MAGIC.len() as u64);
        let mut meta_keys = 0;
        loop {
            let (at, kind) = (diff.position(), diff.u8().await?);
            if kind == b'E' {
                break;
            }
            let len = diff.u64().await?;
            diff.skip(at, kind, len).await?;
            meta_keys += u32::from(kind == b'M');
        }
        expect_banner(&mut diff, DIFFS_MAGIC).await?;
        let (at, left) = (diff.position(), diff.u64().await?);
        if !(1..=MAX_DIFFS).contains(&left) {
            return Err(wrong(
                at,
                format!("an image of {left} diffs, and 1 to {MAX_DIFFS} are allowed: it is damaged"),
            ));
        }
        Ok(Self { diff, left, previous: None, meta_keys })
    }

    /// The number of `rbd image-meta` keys that were skipped.
    pub fn meta_keys(&self) -> u32 {
        self.meta_keys
    }

    /// The header of the next diff, or `None` after the last. Read the content from [`Self::diff`] before the next call.
    ///
    /// # Errors
    /// When the stream cannot be read, is damaged, or its diffs do not form a chain.
    pub async fn next_header(&mut self) -> Result<Option<Header>, TransferError> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        let at = self.diff.position();
        expect_banner(&mut self.diff, MAGIC_V2).await?;
        let header = self.diff.header().await?;
        if header.from != self.previous {
            return Err(wrong(at, "a diff does not start where the previous one ends: it is damaged"));
        }
        if header.to.is_none() && left > 0 {
            return Err(wrong(at, "a diff other than the last ends at no snapshot: it is damaged"));
        }
        self.previous.clone_from(&header.to);
        Ok(Some(header))
    }

    /// The current diff.
    pub fn diff(&mut self) -> &mut DiffReader<R> {
        &mut self.diff
    }
}

async fn expect_banner<R: AsyncRead + Unpin>(diff: &mut DiffReader<R>, banner: &[u8]) -> Result<(), TransferError> {
    let at = diff.position();
    if diff.data(banner.len() as u64).await? == banner {
        return Ok(());
    }
    Err(wrong(at, format!("expected `{}`: it is damaged", banner.trim_ascii_end().escape_ascii())))
}
