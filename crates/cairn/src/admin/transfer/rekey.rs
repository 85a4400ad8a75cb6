//! `cairn volume rekey`: re-encrypts a volume with a new data key, or encrypts one that has none. This host's attach daemon
//! does it for a volume that is in use. Otherwise this command attaches the volume and copies it.

use std::time::Duration;

use bytes::Bytes;
use cairn_keys::{DataKey, Provider};
use cairn_proto::attach::RekeyRequest;
use cairn_proto::meta;
use cairn_types::Feature;
use clap::Args;

use super::attachment::{self, Cluster, unless_interrupted};
use super::{copy_up, in_use};
use crate::admin::volume::{find, refused, request_id};
use crate::admin::{KeyFile, Target};
use crate::failure::{Code, Failure, Outcome};

/// Poll interval with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `cairn volume rekey`.
#[derive(Args)]
pub(crate) struct Rekey {
    /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volume: String,
    /// What wraps the new data key. Required for a volume that is not encrypted; otherwise by default what wraps its key now.
    #[arg(long, value_name = "secret|vault")]
    encryption: Option<Provider>,
    /// For a volume that is in use: wait until all data is re-encrypted.
    #[arg(long)]
    wait: bool,
}

pub(crate) async fn rekey(options: &Rekey, target: &Target, keys: &KeyFile) -> Outcome {
    let cluster = Cluster::with_keys(target.connect()?.0, keys);
    let client = &cluster.client;
    client.require_feature(Feature::Encryption).await?;
    let volume = find(client, &options.volume).await?;
    let provider = match options.encryption {
        Some(provider) => provider,
        None => present_provider(&cluster, &volume).await?,
    };
    // The next attachment may need the old key beside the new one, so one file has to give both.
    keys.of_volume(client, &volume).await?;
    let (key, envelope) = keys.load_for_new_key()?.generate(provider).await?;
    let node = in_use::attached_node(&volume, "rekey")?;
    match node {
        Some(node) => {
            let mut daemon = in_use::daemon_of(&volume, node, target, "rekey").await?;
            let (data_key, envelope) = (Bytes::copy_from_slice(key.expose()), Some(envelope));
            let request = RekeyRequest { volume: volume.id, request_id: request_id(), data_key, envelope };
            daemon.rekey(request).await.map_err(refused)?;
        }
        None => rekey_detached(&cluster, &volume, key, envelope).await?,
    }
    eprintln!("the disks keep the previous form of the data until the freed space is overwritten");
    loop {
        let volume = find(client, &format!("id:{}", volume.id)).await?;
        let words = match node.filter(|_| !volume.moves_to.is_empty()) {
            None => "is encrypted with a new data key".to_owned(),
            Some(node) if !options.wait => {
                format!("has a new data key: node {node} re-encrypts its data while it is in use")
            }
            Some(_) if volume.attachments.is_empty() => return Err(unfinished(&volume, "it was detached")),
            Some(_) => {
                unless_interrupted(tokio::time::sleep(POLL_INTERVAL)).await?;
                continue;
            }
        };
        attachment::done(&volume, &words, target.output);
        return Ok(());
    }
}

async fn present_provider(cluster: &Cluster, volume: &meta::Volume) -> Result<Provider, Failure> {
    let envelopes = match volume.key_id {
        0 => Vec::new(),
        _ => cluster.client.volume_keys(volume.data_id()).await?.envelopes,
    };
    let own = envelopes.iter().find(|envelope| envelope.key_id == volume.key_id);
    own.and_then(|envelope| envelope.provider.parse().ok()).ok_or_else(|| {
        let message =
            format!("volume {} is not encrypted; pass --encryption secret or --encryption vault", volume.name);
        Failure::new(Code::Failed, message)
    })
}

async fn rekey_detached(
    cluster: &Cluster,
    volume: &meta::Volume,
    key: DataKey,
    envelope: meta::KeyEnvelope,
) -> Outcome {
    let held = cluster.attach_exclusive(volume, None).await?.rekey(cluster, key, envelope).await?;
    let copied = copy_up(held, volume, "re-encrypted").await;
    copied.map_err(|failure| Failure { code: failure.code, ..unfinished(volume, &failure.message) })
}

fn unfinished(volume: &meta::Volume, cause: &str) -> Failure {
    let (name, pool) = (&volume.name, &volume.pool_name);
    let message = format!(
        "volume {name} has its new key and is usable, but is not completely re-encrypted: {cause}; the node that attaches it \
         copies the rest, or while it is detached run: cairn volume move {name} --pool {pool}"
    );
    Failure::new(Code::Failed, message)
}
