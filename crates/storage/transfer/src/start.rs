//! Tells from the first bytes of a stream how to import it.

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::TransferError;
use crate::container::{Container, HEAD_LEN};
use crate::diff::{MAGIC, MAGIC_V2, wrong};
use crate::image::IMAGE_MAGIC;

/// How the first line of every stream of `rbd` begins. A version number and a newline follow.
const RBD_BANNERS: [&[u8]; 2] = [b"rbd diff v", b"rbd image v"];
/// The most bytes of such a line.
const MAX_BANNER: usize = 32;

/// The format of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The bytes of a volume.
    Raw,
    /// A diff of version 1, for [`crate::DiffReader::new`].
    Diff,
    /// A diff of version 2, for [`crate::DiffReader::v2`].
    DiffV2,
    /// An image with its snapshots, for [`crate::ImageReader::open`].
    Image,
}

/// The format of a stream, and what was consumed to find it.
#[derive(Clone, Debug)]
pub struct Start {
    /// The format.
    pub content: Content,
    /// The consumed bytes of a raw stream. Of the other formats only the banner is consumed.
    pub bytes: Bytes,
}

/// Reads as far as needed to tell what a stream is.
///
/// # Errors
/// When it cannot be read, or has a known format that cannot be imported.
pub async fn start(input: &mut (dyn AsyncRead + Unpin + Send)) -> Result<Start, TransferError> {
    let mut head = Vec::with_capacity(HEAD_LEN);
    // Shortest first, so that no byte after a banner is consumed.
    for (banner, content) in [(MAGIC, Content::Diff), (MAGIC_V2, Content::DiffV2), (IMAGE_MAGIC, Content::Image)] {
        read_up_to(input, &mut head, banner.len()).await?;
        if head == banner {
            return Ok(Start { content, bytes: Bytes::new() });
        }
    }
    read_up_to(input, &mut head, HEAD_LEN).await?;
    let number = RBD_BANNERS.iter().find_map(|banner| head.strip_prefix(*banner));
    if number.and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit) {
        return Err(unsupported(&head[..head.len().min(MAX_BANNER)]));
    }
    match Container::of_head(&head) {
        Some(container) => Err(TransferError::Container(container)),
        None => Ok(Start { content: Content::Raw, bytes: head.into() }),
    }
}

async fn read_up_to(
    input: &mut (dyn AsyncRead + Unpin + Send),
    head: &mut Vec<u8>,
    len: usize,
) -> Result<(), TransferError> {
    input.take((len - head.len()) as u64).read_to_end(head).await.map(drop).map_err(TransferError::Input)
}

/// The error for a stream of `rbd` with an unknown banner.
fn unsupported(first: &[u8]) -> TransferError {
    let line = first.iter().position(|byte| *byte == b'\n').map(|end| &first[..end]);
    let is_banner = |line: &&[u8]| {
        RBD_BANNERS
            .iter()
            .filter_map(|banner| line.strip_prefix(*banner))
            .any(|rest| rest.iter().all(u8::is_ascii_digit))
    };
    match line.filter(is_banner) {
        Some(line) => TransferError::Format { found: String::from_utf8_lossy(line).into_owned() },
        None => {
            wrong(0, "it begins like an rbd export, but its first line is damaged or cut off; copy it in binary mode")
        }
    }
}
