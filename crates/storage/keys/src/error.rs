//! Errors of the key providers. No message contains a key or a token.

use std::io;
use std::path::PathBuf;

use cairn_cipher::KeyId;
use cairn_meta_client::MetaError;

/// Why a key could not be loaded, wrapped or unwrapped. `origin` names the key file or the Secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum KeyError {
    /// The key file cannot be read or written.
    #[error("cannot {action} the key file {}: {error}", path.display())]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    /// An entry is unknown, has a bad value, or is missing. `problem` includes the remedy.
    #[error("{origin}: {problem}")]
    Invalid { origin: String, problem: String },
    /// A name that is not a [`crate::Provider`].
    #[error("`{0}` is not a key provider; write `secret` or `vault`")]
    UnknownProvider(String),
    /// The wrapping key that an envelope names is not among the entries.
    #[error(
        "{origin} has no `key-{version}`, which wraps data key {id}; add that entry again, or use the keys that the volume \
         was created with"
    )]
    MissingVersion { origin: String, version: u32, id: KeyId },
    /// The wrapping key has the right name and another value.
    #[error("wrong key: {wrapping_key} does not unwrap data key {id}; use the keys that the volume was created with")]
    WrongKey { wrapping_key: String, id: KeyId },
    /// An envelope is damaged, or a newer release wrote it.
    #[error("the envelope of data key {id} {problem}")]
    BadEnvelope { id: KeyId, problem: String },
    /// Vault cannot be reached, is sealed, or is overloaded.
    #[error("Vault at {address} is unavailable: {cause}; check that it runs, is unsealed and can be reached from here")]
    VaultUnavailable { address: String, cause: String },
    /// Vault does not accept the token or the login.
    #[error("Vault at {address} denied {what}: {cause}; {remedy}")]
    VaultDenied { address: String, what: String, cause: String, remedy: &'static str },
    /// Any other failure of a request to Vault that a retry does not fix.
    #[error("a request to Vault at {address} failed: {cause}; {remedy}")]
    Vault { address: String, cause: String, remedy: &'static str },
    /// The volume has no keys to rotate.
    #[error("volume `{0}` is not encrypted")]
    NotEncrypted(String),
    /// The kernel gave no random bytes.
    #[error("the system's random number generator failed")]
    Random,
    /// A call to the metadata service failed.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl KeyError {
    /// Whether a retry may succeed without a change to the keys or the configuration.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::VaultUnavailable { .. } | Self::Meta(MetaError::Unreachable { .. }))
    }

    pub(crate) fn invalid(origin: &str, problem: impl Into<String>) -> Self {
        Self::Invalid { origin: origin.to_owned(), problem: problem.into() }
    }
}
