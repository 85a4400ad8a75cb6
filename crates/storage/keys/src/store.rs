//! The providers that one key file or Secret configures, and wrapping and unwrapping with them.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use cairn_cipher::{DataKey, KeyId};
use cairn_proto::meta::KeyEnvelope;

use crate::entries::Entries;
use crate::secret::{self, WrappingKeys};
use crate::vault::{self, Author, Vault};
use crate::{KeyError, file};

/// Where the wrapping key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Provider {
    /// In the key file or the Kubernetes Secret itself.
    Secret,
    /// In Vault's transit engine, which it never leaves.
    Vault,
}

impl fmt::Display for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Secret => secret::NAME,
            Self::Vault => vault::NAME,
        })
    }
}

impl FromStr for Provider {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        match text {
            secret::NAME => Ok(Self::Secret),
            vault::NAME => Ok(Self::Vault),
            _ => Err(KeyError::UnknownProvider(text.chars().take(24).flat_map(char::escape_debug).collect())),
        }
    }
}

impl Provider {
    /// The provider that made an envelope.
    pub(crate) fn of(envelope: &KeyEnvelope) -> Result<Self, KeyError> {
        envelope.provider.parse().map_err(|_| KeyError::BadEnvelope {
            id: KeyId(envelope.key_id),
            problem: format!(
                "is from provider `{}`, which this release does not have; upgrade Cairn here",
                envelope.provider
            ),
        })
    }
}

/// The wrapping keys and the Vault settings of one key file or Secret, as they were when it was read. Clones are cheap.
#[derive(Clone)]
pub struct KeyStore(Arc<Inner>);

struct Inner {
    origin: String,
    keys: WrappingKeys,
    vault: Option<Vault>,
}

impl fmt::Debug for KeyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyStore")
            .field("origin", &self.0.origin)
            .field("current", &self.0.keys.current())
            .field("vault", &self.0.vault.as_ref().map(Vault::address))
            .finish()
    }
}

impl KeyStore {
    /// Reads a key file with `name=value` lines, or a directory with one file per entry, such as a mounted Secret.
    /// The limit is 4096 entries and 1 MiB.
    ///
    /// # Errors
    /// [`KeyError`] if it cannot be read, or an entry is unknown or invalid.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        Self::new(&file::read(path)?, file::origin(path), Author::Administrator)
    }

    /// From the secrets of a CSI call. `origin` names them in errors, as a noun phrase. A tenant may have written them, so they
    /// cannot ask for a login with this process's service account.
    ///
    /// # Errors
    /// [`KeyError`] if an entry is unknown or invalid.
    pub fn from_entries<N: AsRef<str>, V: AsRef<str>>(
        entries: impl IntoIterator<Item = (N, V)>,
        origin: &str,
    ) -> Result<Self, KeyError> {
        let mut all = Entries::default();
        for (name, value) in entries {
            all.insert(name.as_ref(), value.as_ref()).map_err(|problem| KeyError::invalid(origin, problem))?;
        }
        Self::new(&all, origin.to_owned(), Author::Tenant)
    }

    fn new(entries: &Entries, origin: String, author: Author) -> Result<Self, KeyError> {
        let invalid = |problem: String| KeyError::invalid(&origin, problem);
        let keys = WrappingKeys::parse(entries).map_err(invalid)?;
        let vault = entries.mentions_vault().then(|| Vault::parse(entries, author)).transpose().map_err(invalid)?;
        if keys.current().is_none() && vault.is_none() {
            return Err(invalid(
                "it has no keys; add `key-1`, or `vault-address`, `vault-key` and `vault-token`".to_owned(),
            ));
        }
        Ok(Self(Arc::new(Inner { origin, keys, vault })))
    }

    /// Whether the entries configure this provider. They configure at least one.
    #[must_use]
    pub fn has(&self, provider: Provider) -> bool {
        match provider {
            Provider::Secret => self.0.keys.current().is_some(),
            Provider::Vault => self.0.vault.is_some(),
        }
    }

    /// The N of the `key-N` that wraps new envelopes, if there are such entries.
    #[must_use]
    pub fn current_version(&self) -> Option<u32> {
        self.0.keys.current()
    }

    fn vault(&self) -> Result<&Vault, KeyError> {
        let missing = "provider `vault` is not configured; add `vault-address`, `vault-key` and `vault-token`";
        self.0.vault.as_ref().ok_or_else(|| KeyError::invalid(&self.0.origin, missing))
    }

    /// A new random data key and its envelope.
    ///
    /// # Errors
    /// As for [`Self::wrap`].
    pub async fn generate(&self, provider: Provider) -> Result<(DataKey, KeyEnvelope), KeyError> {
        let key = DataKey::from_bytes(secret::random::<{ DataKey::LEN }>()?.as_slice()).expect("the length is right");
        let envelope = self.wrap(provider, &key).await?;
        Ok((key, envelope))
    }

    /// Wraps a data key with the current version of the provider's key, and checks that the result can be unwrapped.
    ///
    /// # Errors
    /// [`KeyError`] if the provider is not configured, cannot be reached, or refuses.
    pub async fn wrap(&self, provider: Provider, key: &DataKey) -> Result<KeyEnvelope, KeyError> {
        let envelope = match provider {
            Provider::Secret => self.0.keys.wrap(key, &self.0.origin)?,
            Provider::Vault => self.vault()?.wrap(key).await?,
        };
        self.unwrap(&envelope).await?;
        Ok(envelope)
    }

    /// The data key in an envelope, checked against the envelope's key id.
    ///
    /// # Errors
    /// [`KeyError`] if the wrapping key is missing or wrong, or Vault cannot be reached or refuses.
    pub async fn unwrap(&self, envelope: &KeyEnvelope) -> Result<DataKey, KeyError> {
        let key = match Provider::of(envelope)? {
            Provider::Secret => self.0.keys.unwrap(envelope, &self.0.origin)?,
            Provider::Vault => self.vault()?.unwrap(envelope).await?,
        };
        let id = KeyId(envelope.key_id);
        if key.id() != id {
            return Err(KeyError::BadEnvelope { id, problem: format!("contains another key, {}", key.id()) });
        }
        Ok(key)
    }
}
