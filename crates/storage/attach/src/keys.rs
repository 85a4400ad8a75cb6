//! The data keys of this node's encrypted exports. A restarted daemon gets no export request, so it has to find them again.
//!
//! They are never written to a filesystem. The keeper holds them in one anonymous memory file, which lasts exactly as long as
//! the descriptors of the devices do. The file has one entry per key: the volume's id (8 bytes, little-endian) and the key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use cairn_client::{DataKey, Keyring};
use cairn_types::{UnsupportedFormat, VolumeId};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use crate::daemon::MAX_EXPORTS;
use crate::exporter::{ExportError, blocking};
use crate::keeper::{KeeperClient, KeeperError, Kept};

/// The name of the keeper's entry.
pub(crate) const ENTRY: &str = "data-keys";
/// The first byte of the entry's metadata. The rest tells one content from another.
const VERSION: u8 = 1;
const ENTRY_LEN: usize = 8 + DataKey::LEN;
const MAX_LEN: usize = MAX_EXPORTS * Keyring::MAX_KEYS * ENTRY_LEN;

type Table = BTreeMap<VolumeId, Keyring>;

/// The keys in this process, and their copy in the keeper.
pub(crate) struct KeptKeys {
    keeper: KeeperClient,
    /// `None` until a predecessor's keys have been fetched.
    table: Mutex<Option<Table>>,
}

impl KeptKeys {
    pub(crate) fn new(keeper: KeeperClient) -> Self {
        Self { keeper, table: Mutex::default() }
    }

    /// The keys of an export. Empty if it is not encrypted, or the keeper has lost them.
    pub(crate) async fn of(&self, volume: VolumeId) -> Result<Keyring, ExportError> {
        let mut table = self.table.lock().await;
        Ok(self.loaded(&mut table).await?.get(&volume).cloned().unwrap_or_default())
    }

    /// Replaces the keys of an export. Without a running keeper they stay in this process only.
    pub(crate) async fn set(&self, volume: VolumeId, keyring: Keyring) -> Result<(), ExportError> {
        if keyring.is_empty() {
            return Ok(());
        }
        let mut table = self.table.lock().await;
        let table = self.loaded(&mut table).await?;
        table.insert(volume, keyring);
        match self.store(table).await {
            Err(ExportError::Keeper(error)) if error.is_not_running() => Ok(()),
            stored => stored,
        }
    }

    /// Erases the keys of an export that has ended.
    pub(crate) async fn remove(&self, volume: VolumeId) {
        let mut table = self.table.lock().await;
        let removed = async {
            let table = self.loaded(&mut table).await?;
            if table.remove(&volume).is_some() { self.store(table).await } else { Ok(()) }
        };
        match removed.await {
            Err(ExportError::Keeper(error)) if error.is_not_running() => {}
            Err(error) => {
                tracing::warn!(
                    %volume, %error,
                    "cannot erase a detached volume's keys from the keeper daemon (holds devices open)"
                )
            }
            Ok(()) => {}
        }
    }

    /// Gives the keys to a keeper that lacks them, because it has restarted.
    pub(crate) async fn keep(&self) -> Result<(), ExportError> {
        match self.table.lock().await.as_ref().filter(|table| !table.is_empty()) {
            Some(table) => self.store(table).await,
            None => Ok(()),
        }
    }

    async fn loaded<'a>(&self, table: &'a mut Option<Table>) -> Result<&'a mut Table, ExportError> {
        if table.is_none() {
            let keeper = self.keeper.clone();
            *table = Some(blocking(move || fetch(&keeper)).await?);
        }
        Ok(table.get_or_insert_default())
    }

    async fn store(&self, table: &Table) -> Result<(), ExportError> {
        let (keeper, kept, content) = (self.keeper.clone(), entry_of(table), encode(table));
        blocking(move || {
            if content.is_empty() {
                return Ok(keeper.release(ENTRY)?);
            }
            if keeper.fetch(ENTRY)?.is_some_and(|(held, _)| held == kept) {
                return Ok(());
            }
            let file = memory_file(&content).map_err(ExportError::system("storing data keys in memory"))?;
            Ok(keeper.put(kept, &file)?)
        })
        .await
    }
}

fn memory_file(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("cairn-data-keys", MemfdFlags::CLOEXEC)?);
    file.write_all(content)?;
    Ok(file)
}

/// The metadata is a checksum over the public ids, and says nothing about the keys.
fn entry_of(table: &Table) -> Kept {
    let ids = table.iter().flat_map(|(volume, keyring)| keyring.keys().flat_map(|key| [volume.0, key.id().0]));
    let checksum = ids.fold(0, |sum, id| cairn_types::id::mix(sum ^ id));
    Kept { name: ENTRY.to_owned(), metadata: [&[VERSION][..], &checksum.to_le_bytes()].concat() }
}

fn encode(table: &Table) -> Zeroizing<Vec<u8>> {
    // With its final capacity, so that no copy is left in freed memory.
    let keys: usize = table.values().map(|keyring| keyring.keys().len()).sum();
    let mut content = Zeroizing::new(Vec::with_capacity(keys * ENTRY_LEN));
    for (volume, keyring) in table {
        for key in keyring.keys() {
            content.extend(volume.0.to_le_bytes());
            content.extend(key.expose());
        }
    }
    content
}

fn fetch(keeper: &KeeperClient) -> Result<Table, ExportError> {
    let fetched = match keeper.fetch(ENTRY) {
        Err(error) if error.is_not_running() => None,
        fetched => fetched?,
    };
    let Some((kept, descriptor)) = fetched else { return Ok(Table::new()) };
    let version = kept.metadata.first().copied().unwrap_or_default();
    UnsupportedFormat::check(version.into(), 1..=VERSION.into(), || "the keeper's copy of the data keys".to_owned())?;
    let (file, failed) = (File::from(descriptor), || ExportError::system("reading data keys from the keeper"));
    let len = usize::try_from(file.metadata().map_err(failed())?.len()).unwrap_or(usize::MAX);
    if len > MAX_LEN || !len.is_multiple_of(ENTRY_LEN) {
        return Err(KeeperError::Corrupt("its copy of the data keys has an invalid length").into());
    }
    let mut content = Zeroizing::new(vec![0; len]);
    file.read_exact_at(&mut content, 0).map_err(failed())?;
    let mut table = Table::new();
    for entry in content.chunks(ENTRY_LEN) {
        let (volume, key) = entry.split_first_chunk().expect("an entry begins with an id");
        let key = DataKey::from_bytes(key).expect("an entry ends with a key");
        table.entry(VolumeId(u64::from_le_bytes(*volume))).or_default().insert(key);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::keeper::{KeeperConfig, run_keeper};

    #[tokio::test]
    async fn keys_reach_a_successor_through_a_keeper_that_starts_later_and_end_with_their_export() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("keeper.sock");
        let client = KeeperClient::new(&socket);
        let keyring =
            |bytes: &[u8]| -> Keyring { bytes.iter().filter_map(|byte| DataKey::from_bytes(&[*byte; 64])).collect() };
        let ids = |keyring: Keyring| keyring.keys().map(DataKey::id).collect::<Vec<_>>();
        let first = KeptKeys::new(client.clone());
        first.set(VolumeId(1), keyring(&[1, 2])).await.unwrap();
        first.set(VolumeId(2), keyring(&[3])).await.unwrap();
        assert!(first.keep().await.is_err());

        let (stop, stopped) = io::pipe().unwrap();
        let config = KeeperConfig { socket, stop: Some(stop.into()), handover_timeout: Duration::ZERO };
        let keeper = std::thread::spawn(move || run_keeper(config));
        while first.keep().await.is_err() {
            tokio::task::yield_now().await;
        }
        let second = KeptKeys::new(client.clone());
        second.remove(VolumeId(2)).await;
        let third = KeptKeys::new(client.clone());
        assert_eq!(ids(third.of(VolumeId(1)).await.unwrap()), ids(keyring(&[1, 2])));
        assert!(third.of(VolumeId(2)).await.unwrap().is_empty());
        third.remove(VolumeId(1)).await;
        assert_eq!(client.list().unwrap(), []);
        drop(stopped);
        keeper.join().unwrap().unwrap();
    }
}
