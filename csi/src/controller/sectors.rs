//! Checks a StorageClass's `sectorSize` against the source of a clone and against the access modes.

use cairn_types::BLOCK_SIZE;
use cairn_types::volume::AttachMode;

use crate::capability::Capability;

/// A sector size that the volume cannot have.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SectorError {
    #[error(
        "the StorageClass has `sectorSize: \"{asked}\"`, but the source has {actual}-byte sectors, and its data depends on \
         them; use a class with `sectorSize: \"{actual}\"` or without the parameter"
    )]
    Conflict { asked: u32, actual: u32 },
    #[error(
        "a volume with {0}-byte sectors cannot be written from several nodes (MULTI_NODE_MULTI_WRITER, ReadWriteMany); use \
         ReadWriteOnce, or a new volume with 4096-byte sectors"
    )]
    SharedWriters(u32),
}

/// The sector size in bytes. `asked` is the class's; `actual` is that of the source, or of the existing volume.
pub(super) fn choose(asked: Option<u32>, actual: Option<u32>, capabilities: &[Capability]) -> Result<u32, SectorError> {
    let size = match (asked, actual) {
        (Some(asked), Some(actual)) if asked != actual => return Err(SectorError::Conflict { asked, actual }),
        _ => asked.or(actual).unwrap_or(BLOCK_SIZE),
    };
    // A write of part of a block is a read-modify-write, which only one node can order.
    let is_shared = capabilities.iter().any(|capability| capability.attach_mode(false) == AttachMode::Shared);
    if size < BLOCK_SIZE && is_shared {
        return Err(SectorError::SharedWriters(size));
    }
    Ok(size)
}
