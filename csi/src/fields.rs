//! Validation of request fields that several calls share.

use crate::error::CsiError;

/// The publish context's key under which the node learns how the volume was published.
pub(crate) const ATTACH_MODE: &str = "attachMode";
/// The publish context's key for the cluster that accepted a scoped handle.
pub(crate) const CLUSTER_ID: &str = "clusterId";

/// Validates the name of a new volume.
pub(crate) fn checked_name(name: &str) -> Result<&str, CsiError> {
    if name.len() > 128 {
        return Err(CsiError::LongName { start: name.chars().take(32).collect(), len: name.len() });
    }
    present("name", name)
}

/// Validates that a required field is not empty.
pub(crate) fn present<'a>(field: &'static str, text: &'a str) -> Result<&'a str, CsiError> {
    if text.is_empty() { Err(CsiError::Missing(field)) } else { Ok(text) }
}
