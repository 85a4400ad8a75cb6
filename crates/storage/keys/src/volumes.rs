//! Operations on all envelopes of a volume, which the metadata service stores.

use std::collections::BTreeSet;

use cairn_cipher::{KeyId, Keyring};
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::{self, KeyEnvelope};
use cairn_types::VolumeId;

use crate::{KeyError, KeyStore, Provider};

/// How often a rotation starts when the envelopes keep changing under it.
const ROTATION_ATTEMPTS: usize = 4;

impl KeyStore {
    /// The data keys of a volume and its snapshots. `data` is the `data_id()` of either. Empty if they are not encrypted.
    ///
    /// # Errors
    /// [`KeyError`] if the envelopes cannot be fetched or unwrapped.
    pub async fn keyring(&self, client: &MetaClient, data: VolumeId) -> Result<Keyring, KeyError> {
        let mut keyring = Keyring::default();
        for envelope in &client.volume_keys(data).await?.envelopes {
            keyring.insert(self.unwrap(envelope).await?);
        }
        Ok(keyring)
    }

    /// Wraps the data keys of a volume and its snapshots with the current version of the wrapping key, and replaces all their
    /// envelopes at once. Without `to`, each envelope keeps its provider. No data is read or written.
    ///
    /// # Errors
    /// [`KeyError`]. The volume has either all old or all new envelopes.
    pub async fn rotate(
        &self,
        client: &MetaClient,
        data: VolumeId,
        to: Option<Provider>,
    ) -> Result<meta::VolumeKeys, KeyError> {
        let mut attempt = 1;
        loop {
            let meta::VolumeKeys { name, envelopes: previous, .. } = client.volume_keys(data).await?;
            if previous.is_empty() {
                return Err(KeyError::NotEncrypted(name));
            }
            let mut envelopes = Vec::new();
            for envelope in &previous {
                let key = self.unwrap(envelope).await?;
                envelopes.push(self.wrap(to.map_or_else(|| Provider::of(envelope), Ok)?, &key).await?);
            }
            let request = meta::RewrapVolumeKeysRequest { data: data.0, previous, envelopes, ..Default::default() };
            match client.rewrap_volume_keys(request).await {
                Err(MetaError::Refused { reason, .. }) if reason == "CONFLICT" && attempt < ROTATION_ATTEMPTS => {
                    attempt += 1
                }
                reply => return Ok(reply?.keys.unwrap_or_default()),
            }
        }
    }

    /// `key_id` and `envelopes` for `CreateVolumeV2`. A clone of an encrypted snapshot keeps the snapshot's data keys, in
    /// envelopes of its own. Any other volume gets a new key.
    ///
    /// # Errors
    /// [`KeyError`], also if this store cannot unwrap the keys of the source.
    pub async fn for_new_volume(
        &self,
        client: &MetaClient,
        provider: Provider,
        source: Option<&meta::GetSnapshotReply>,
    ) -> Result<(u64, Vec<KeyEnvelope>), KeyError> {
        let source = source.and_then(|reply| Some((reply.snapshot.as_ref()?, &reply.parents)));
        let Some((snapshot, parents)) = source.filter(|(snapshot, _)| snapshot.key_id != 0) else {
            let (_, envelope) = self.generate(provider).await?;
            return Ok((envelope.key_id, vec![envelope]));
        };
        let ids = parents.iter().map(|parent| parent.key_id).chain([snapshot.key_id]);
        let needed: BTreeSet<u64> = ids.filter(|id| *id != 0).collect();
        let theirs = client.volume_keys(snapshot.data_id()).await?.envelopes;
        let mut envelopes = Vec::new();
        for id in needed {
            let problem = format!("is gone; check that snapshot `{}` still exists", snapshot.name);
            let found = theirs.iter().find(|envelope| envelope.key_id == id);
            let key = self.unwrap(found.ok_or(KeyError::BadEnvelope { id: KeyId(id), problem })?).await?;
            envelopes.push(self.wrap(provider, &key).await?);
        }
        Ok((snapshot.key_id, envelopes))
    }
}
