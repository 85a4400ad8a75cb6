//! Where a call gets the wrapping keys of encrypted volumes: its own `secrets`, or else the driver's key file.

use std::collections::HashMap;
use std::path::PathBuf;

use cairn_keys::{KeyError, KeyStore, Keyring};
use cairn_meta_client::MetaClient;
use cairn_types::VolumeId;
use tonic::Code;

/// Why the keys of a volume are not available.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error(
        "an encrypted volume needs keys, but the call has no secrets and the driver has no key file; set the chart's \
         `encryption.secretName` (`--key-file` of the driver), or name a Secret in the StorageClass"
    )]
    NoKeys,
    #[error("the source is encrypted, so its copy is too; use a StorageClass with the parameter `encryption`")]
    PlainCopy,
    #[error("`encryption_key` must be empty; add the new key to the Secret or rotate it in Vault, and call again")]
    KeyInRequest,
    #[error("key rotation needs the metadata service; start the node plugin with --meta")]
    NoMeta,
    #[error(transparent)]
    Key(#[from] KeyError),
}

impl EncryptionError {
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::PlainCopy | Self::KeyInRequest => Code::InvalidArgument,
            Self::Key(error) if error.is_transient() => Code::Unavailable,
            Self::Key(KeyError::Meta(error)) if error.is_decided() => error.code(),
            Self::Key(KeyError::Meta(_)) => Code::Unavailable,
            // The same request succeeds once the keys are corrected.
            Self::NoKeys | Self::NoMeta | Self::Key(_) => Code::FailedPrecondition,
        }
    }
}

/// Nothing is read or parsed until a volume turns out to be encrypted.
#[derive(Clone, Default)]
pub(crate) struct KeySource {
    file: Option<PathBuf>,
    secrets: HashMap<String, String>,
}

impl KeySource {
    pub(crate) fn new(file: Option<PathBuf>) -> Self {
        Self { file, secrets: HashMap::new() }
    }

    /// For one call. If it has secrets, the key file is not used.
    pub(crate) fn with_secrets(&self, secrets: &HashMap<String, String>) -> Self {
        Self { file: self.file.clone(), secrets: secrets.clone() }
    }

    /// The file is read each time, so that an updated Secret applies without a restart.
    pub(crate) async fn store(&self) -> Result<KeyStore, EncryptionError> {
        if !self.secrets.is_empty() {
            return Ok(KeyStore::from_entries(&self.secrets, "the Secret of this call")?);
        }
        let file = self.file.clone().ok_or(EncryptionError::NoKeys)?;
        Ok(tokio::task::spawn_blocking(move || KeyStore::load(&file)).await.expect("reading keys does not panic")?)
    }

    /// The data keys of a volume or snapshot with these ids. Empty if it is not encrypted.
    pub(crate) async fn keyring(
        &self,
        client: &MetaClient,
        data: VolumeId,
        key_id: u64,
    ) -> Result<Keyring, EncryptionError> {
        if key_id == 0 {
            return Ok(Keyring::default());
        }
        Ok(self.store().await?.keyring(client, data).await?)
    }
}
