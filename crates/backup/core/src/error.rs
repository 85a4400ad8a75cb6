//! Why a procedure of the repository failed.

/// Each text has the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The bucket, the key provider or the metadata service failed. Nothing is known to be lost.
    #[error("{0}")]
    Unavailable(String),
    /// The key file does not open the family.
    #[error("{0}")]
    Key(String),
    /// The volume cannot be read.
    #[error("{0}")]
    Source(String),
    /// An object is missing, or is not what was written.
    #[error("the object {path} {problem}")]
    Damaged {
        /// Relative to the target.
        path: String,
        /// A predicate, such as "is missing".
        problem: String,
    },
    /// The backup is no longer in the bucket.
    #[error("backup {0} has been deleted; `cairn backup hold` in the cluster that made it prevents that")]
    Deleted(String),
    /// A later release wrote the object.
    #[error("the object {0} has a format that this release does not read; upgrade Cairn")]
    Format(String),
    /// Another worker has written to the family under a later lease.
    #[error("another worker has changed the backups in {0}; check that no copy of this cluster uses the same target")]
    Superseded(String),
    /// A limit of the format was reached.
    #[error("{0}")]
    Limit(String),
}

impl Error {
    pub(crate) fn damaged(path: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Damaged { path: path.into(), problem: problem.into() }
    }

    /// Whether the data that was asked for can never be read.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Deleted(_))
    }
}

/// Turns damage into `None`, for a caller that can do without the object.
pub(crate) fn unless_damaged<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Damaged { .. }) => Ok(None),
        other => other.map(Some),
    }
}
