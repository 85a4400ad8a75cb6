//! `cairn key generate|ls|rotate`, `cairn volume rotate-key`, and the key file that commands on encrypted volumes read.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cairn_keys::{KeyError, KeyId, KeyStore, Keyring, Provider};
use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_types::{Feature, VolumeId};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::Target;
use super::volume::find;
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;

/// Where wrapping keys come from. The file is read only when an encrypted volume needs it.
#[derive(Args, Clone, Default)]
pub(crate) struct KeyFile {
    /// For encrypted volumes: the file or mounted Secret with the wrapping keys, or with the address of Vault.
    #[arg(long, env = "CAIRN_KEY_FILE", value_name = "PATH", global = true)]
    key_file: Option<PathBuf>,
}

/// Subcommands of `cairn key`.
#[derive(Subcommand)]
pub(crate) enum KeyVerb {
    /// Create a key file with a new wrapping key, or add the next key version to an existing file.
    Generate {
        /// The key file. Keep a copy outside the cluster: without it, encrypted volumes cannot be read.
        file: PathBuf,
    },
    /// List encrypted volumes, including deleted ones, with the wrapping key versions that they need.
    Ls,
    /// Wrap the data keys of all encrypted volumes with the current wrapping key. No data is rewritten.
    Rotate {
        #[command(flatten)]
        keys: KeyFile,
    },
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Meta(error) => error.into(),
            other => Self::new(Code::Failed, other.to_string()),
        }
    }
}

impl KeyFile {
    /// `need` says why keys are needed, for the error when there is no file.
    pub(super) fn load(&self, need: &str) -> Result<KeyStore, Failure> {
        let missing = || Failure::new(Code::Failed, format!("{need}; pass --key-file, or set CAIRN_KEY_FILE"));
        Ok(KeyStore::load(self.key_file.as_deref().ok_or_else(missing)?)?)
    }

    pub(super) fn load_for_new_key(&self) -> Result<KeyStore, Failure> {
        self.load("encryption needs a key file, which `cairn key generate FILE` creates")
    }

    /// The data keys of a volume and its snapshots; none if it is not encrypted.
    pub(super) async fn of_volume(&self, client: &MetaClient, volume: &meta::Volume) -> Result<Keyring, Failure> {
        self.keyring(client, volume.data_id(), volume.key_id, &format!("volume {}", volume.name)).await
    }

    pub(super) async fn of_snapshot(&self, client: &MetaClient, snapshot: &meta::Snapshot) -> Result<Keyring, Failure> {
        self.keyring(client, snapshot.data_id(), snapshot.key_id, &format!("snapshot {}", snapshot.name)).await
    }

    async fn keyring(&self, client: &MetaClient, data: VolumeId, key_id: u64, what: &str) -> Result<Keyring, Failure> {
        if key_id == 0 {
            return Ok(Keyring::default());
        }
        let keyring = self.load(&format!("{what} is encrypted"))?.keyring(client, data).await;
        keyring.map_err(|error| in_context(error, &format!("cannot unlock {what}")))
    }

    /// The request for a new volume. Without a provider, a clone is encrypted like its source.
    pub(super) async fn create_request(
        &self,
        client: &MetaClient,
        volume: meta::CreateVolumeRequest,
        provider: Option<Provider>,
    ) -> Result<meta::CreateVolumeV2Request, Failure> {
        let mut request = meta::CreateVolumeV2Request::default();
        if let Some(provider) = provider {
            let store = self.load_for_new_key()?;
            client.require_feature(Feature::Encryption).await?;
            let source = match volume.source.clone() {
                Some(source) => Some(client.get_snapshot(meta::GetSnapshotRequest { snapshot: Some(source) }).await?),
                None => None,
            };
            (request.key_id, request.envelopes) = store.for_new_volume(client, provider, source.as_ref()).await?;
        }
        Ok(meta::CreateVolumeV2Request { volume: Some(volume), ..request })
    }
}

fn in_context(error: KeyError, context: &str) -> Failure {
    let failure = Failure::from(error);
    Failure::new(failure.code, format!("{context}: {failure}"))
}

/// A `key_id` field in JSON output: null if there is no key.
pub(super) fn id_to_json(key_id: u64) -> Value {
    (key_id != 0).then(|| KeyId(key_id).to_string()).into()
}

pub(crate) async fn run(verb: KeyVerb, target: &Target) -> Outcome {
    match verb {
        KeyVerb::Generate { file } => {
            let version = cairn_keys::add_key(&file)?;
            match target.output {
                Format::Json | Format::Yaml => {
                    target.output.print(&json!({"file": file.to_string_lossy(), "version": version}))
                }
                Format::Table | Format::Wide => {
                    println!("key-{version} added to {}; keep a copy outside the cluster", file.display())
                }
            }
            Ok(())
        }
        KeyVerb::Ls => {
            print(&all(&target.connect()?.0).await?, target.output);
            Ok(())
        }
        KeyVerb::Rotate { keys } => rotate_all(&target.connect()?.0, &keys, target.output).await,
    }
}

/// `cairn volume rotate-key`.
pub(super) async fn rotate_volume(
    client: &MetaClient,
    name: &str,
    to: Option<Provider>,
    keys: &KeyFile,
    format: Format,
) -> Outcome {
    let volume = find(client, name).await?;
    let name = &volume.name;
    if volume.key_id == 0 {
        let message =
            format!("volume {name} is not encrypted; to encrypt it: cairn volume rekey {name} --encryption secret");
        return Err(Failure::new(Code::Failed, message));
    }
    let rotated = keys.load(&format!("volume {name} is encrypted"))?.rotate(client, volume.data_id(), to).await?;
    match format {
        Format::Json | Format::Yaml => format.print(&to_json(&rotated)),
        Format::Table | Format::Wide => println!("volume {name} now needs {}", wrapping_keys(&rotated)),
    }
    Ok(())
}

/// A volume whose keys this file cannot unwrap does not stop the others: a cluster may use several key files.
async fn rotate_all(client: &MetaClient, keys: &KeyFile, format: Format) -> Outcome {
    let store = keys.load("rotation needs the wrapping keys")?;
    let (volumes, mut rotated) = (all(client).await?, Vec::new());
    for volume in &volumes {
        match store.rotate(client, VolumeId(volume.data), None).await {
            Ok(keys) => rotated.push(keys),
            Err(error) if error.is_transient() => return Err(in_context(error, "rotation stopped; run it again")),
            Err(error) => eprintln!("volume {} (id:{}): {error}", volume.name, volume.volume),
        }
    }
    print(&rotated, format);
    if rotated.len() == volumes.len() {
        return Ok(());
    }
    let (failed, total) = (volumes.len() - rotated.len(), volumes.len());
    let message =
        format!("{failed} of {total} volumes were not rotated, and still need the keys that `cairn key ls` shows");
    Err(Failure::new(Code::Failed, message))
}

async fn all(client: &MetaClient) -> Result<Vec<meta::VolumeKeys>, Failure> {
    let (mut volumes, mut page_token) = (Vec::new(), String::new());
    loop {
        let page = client.list_volume_keys(meta::ListVolumeKeysRequest { page_size: 500, page_token }).await?;
        volumes.extend(page.volumes);
        if page.next_page_token.is_empty() {
            return Ok(volumes);
        }
        page_token = page.next_page_token;
    }
}

fn wrapping_keys(keys: &meta::VolumeKeys) -> String {
    let describe = |envelope: &meta::KeyEnvelope| match envelope.provider.parse() {
        Ok(Provider::Secret) => format!("secret key-{}", envelope.version),
        _ => format!("{} {} v{}", envelope.provider, envelope.wrapping_key, envelope.version),
    };
    Vec::from_iter(keys.envelopes.iter().map(describe).collect::<BTreeSet<_>>()).join(", ")
}

fn to_json(keys: &meta::VolumeKeys) -> Value {
    let envelope = |envelope: &meta::KeyEnvelope| {
        json!({
            "key_id": id_to_json(envelope.key_id), "provider": envelope.provider,
            "wrapping_key": envelope.wrapping_key, "version": envelope.version,
        })
    };
    let envelopes: Vec<Value> = keys.envelopes.iter().map(envelope).collect();
    json!({"id": keys.volume, "name": keys.name, "deleted": keys.deleted, "keys": envelopes})
}

fn print(volumes: &[meta::VolumeKeys], format: Format) {
    let row = |keys: &meta::VolumeKeys| {
        let state = if keys.deleted { "deleted" } else { "live" };
        let data_keys: Vec<String> = keys.envelopes.iter().map(|one| KeyId(one.key_id).to_string()).collect();
        vec![keys.name.clone(), keys.volume.to_string(), state.to_owned(), wrapping_keys(keys), data_keys.join(" ")]
    };
    match format {
        Format::Json | Format::Yaml => format.print(&volumes.iter().map(to_json).collect::<Vec<_>>()),
        Format::Table | Format::Wide => {
            format.table(&["VOLUME", "ID", "STATE", "WRAPPING KEYS"], &["DATA KEYS"], volumes.iter().map(row))
        }
    }
}
