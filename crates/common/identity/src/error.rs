//! Errors of certificates and credential directories.

use std::path::PathBuf;

/// Why a certificate, a key or a directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// A file cannot be read or written.
    #[error("cannot use the credential file {path}: {cause}; check that it exists and that this user may access it")]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        cause: std::io::Error,
    },
    /// A file has the wrong contents.
    #[error(
        "the credential file {path} is unusable: {cause}; copy the whole directory again, or issue a new credential"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// A certificate or a key that was received is invalid.
    #[error("{0}")]
    Invalid(String),
    /// This host does not have the key of a root.
    #[error("the key of the storage CA {0} is not on this host; check that another metadata member runs that has it")]
    NoRootKey(String),
    /// Generating a key or signing failed.
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}
