//! Why a part of the worker's work failed.

use cairn_meta_client::MetaError;

/// Each text has the cause and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The repository, its bucket or its key.
    #[error(transparent)]
    Repository(#[from] cairn_backup_core::Error),
    /// The metadata service.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// Anything else.
    #[error("{0}")]
    Other(String),
}

impl Error {
    /// For `map_err`: what was being done, and why it failed.
    pub(crate) fn while_<E: std::fmt::Display>(what: impl std::fmt::Display) -> impl FnOnce(E) -> Self {
        move |error| Self::Other(format!("{what}: {error}"))
    }
}

/// Turns "not found" into `None`.
pub(crate) fn found<T>(result: Result<T, MetaError>) -> Result<Option<T>, MetaError> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}
