//! Measures the space that a volume uses in the cluster, without attaching it.

use std::time::Duration;

use cairn_client::{Holding, Options, Volume};
use cairn_meta_client::MetaClient;
use cairn_proto::csi_addons::reclaimspace::StorageConsumption;
use cairn_proto::meta;

use crate::controller::signed;

/// Measuring a large volume is slow, and the result is optional for callers.
const USAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The size of the volume's own data, before replication. `None` if it cannot be measured in time.
pub(crate) async fn usage(client: &MetaClient, volume: &meta::Volume) -> Option<StorageConsumption> {
    let why = match tokio::time::timeout(USAGE_TIMEOUT, measured(client, volume)).await {
        Ok(Ok(bytes)) => return Some(StorageConsumption { usage_bytes: signed(bytes) }),
        Ok(Err(why)) => why,
        Err(_) => format!("the OSDs did not answer in full within {} s", USAGE_TIMEOUT.as_secs()),
    };
    tracing::warn!(reason = why, "cannot measure the volume's space usage");
    None
}

async fn measured(client: &MetaClient, volume: &meta::Volume) -> Result<u64, String> {
    let map = client.map_once().await.map_err(|error| error.to_string())?;
    if !map.volumes.contains_key(&volume.data_id()) {
        // The volume has never been attached.
        return Ok(0);
    }
    let onlooker = Holding::of_onlooker(volume).map_err(|error| error.to_string())?;
    let holding = Holding { epoch: map.epoch, ..onlooker };
    let view = Volume::open(&holding, client.watch_map(), None, Options::default());
    cairn_transfer::usage(&view).await.map_err(|error| error.to_string())
}
