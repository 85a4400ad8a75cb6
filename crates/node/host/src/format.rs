//! Reads the JSON files and messages of this crate, checking their `format` field before anything else.

use std::ops::RangeInclusive;

use cairn_types::UnsupportedFormat;
use serde::Deserialize;
use serde::de::DeserializeOwned;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error(transparent)]
    Unsupported(#[from] UnsupportedFormat),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

#[derive(Deserialize)]
struct Header {
    format: Option<u32>,
}

/// Whether an absent `format` is allowed is up to `T`. `what` names the file or message in the error.
pub(crate) fn parse<T: DeserializeOwned>(
    json: &[u8],
    supported: RangeInclusive<u32>,
    what: impl std::fmt::Display,
) -> Result<T, ParseError> {
    if let Header { format: Some(found) } = serde_json::from_slice(json)? {
        UnsupportedFormat::check(found, supported, || what.to_string())?;
    }
    Ok(serde_json::from_slice(json)?)
}

/// Asserts that `error` names the version found (99), the supported one and the remedy.
#[cfg(test)]
pub(crate) fn assert_names_versions(error: impl std::fmt::Display, supported: u32) {
    let error = error.to_string();
    assert!(error.contains(&format!("format version 99, and this build supports version {supported}")), "{error}");
    assert!(error.contains("run the newer release") && !error.contains("moved away"), "{error}");
}
