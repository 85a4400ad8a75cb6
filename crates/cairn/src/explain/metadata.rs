//! Fetches the subject's volumes from the metadata service, and the exports of this host's attach daemon.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_csi::DRIVER;
use cairn_explain::{Fetched, Kind, LocalExports, Objects, Storage, Subject, class_name, text};
use cairn_meta_client::MetaClient;
use cairn_proto::attach::{InfoRequest, ListRequest};
use cairn_proto::meta;
use cairn_types::VolumeId;
use cairn_types::handle::Handle;
use cairn_types::map::ClusterMap;
use serde_json::Value;

use crate::admin::{Target, all_volumes, attach_daemon, find_volume};
use crate::failure::{Code, Failure};

/// Short, because the attach daemon is local.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// `None` if the subject does not depend on Cairn's storage.
pub(super) async fn storage(target: &Target, subject: &Subject, objects: &Objects) -> Option<Fetched<Storage>> {
    if !uses_cairn(subject, objects) {
        return None;
    }
    Some(ask(target, subject, objects).await.map_err(|failure| failure.message))
}

/// Whether one of the subject's volumes is or will be a Cairn volume. True if that is unknown.
fn uses_cairn(subject: &Subject, objects: &Objects) -> bool {
    let is_ours = |volume: &Value| text(volume, "/spec/csi/driver") == DRIVER;
    let will_be = |claim: &Value| {
        let class = class_name(claim).and_then(|name| objects.named(Kind::Class, name));
        text(claim, "/spec/volumeName").is_empty() && class.is_some_and(|class| text(class, "/provisioner") == DRIVER)
    };
    let is_silent = [Kind::Pod, Kind::Claim, Kind::Volume].into_iter().any(|kind| objects.is_silent(kind));
    matches!(subject, Subject::Volume { .. } | Subject::Node { .. })
        || is_silent
        || objects.of(Kind::Volume).iter().any(is_ours)
        || objects.of(Kind::Claim).iter().any(will_be)
}

async fn ask(target: &Target, subject: &Subject, objects: &Objects) -> Result<Storage, Failure> {
    let client = target.connect()?.0;
    let map = client.map_once().await?;
    let volumes = volumes(&client, &map, subject, objects).await?;
    let mut snapshots = Vec::new();
    for volume in volumes.iter().filter(|volume| volume.snapshots > 0) {
        let by = Some(meta::volume_ref::By::Id(volume.id));
        let request =
            meta::ListSnapshotsRequest { page_size: 500, volume: Some(meta::VolumeRef { by }), ..Default::default() };
        snapshots.extend(client.list_snapshots(request).await?.snapshots);
    }
    Ok(Storage {
        map,
        health: client.health(meta::HealthRequest {}).await?,
        pools: client.list_pools(meta::ListPoolsRequest {}).await?.pools,
        nodes: client.list_nodes(meta::ListNodesRequest {}).await?.nodes,
        scrubs: client.list_pgs(meta::ListPgsRequest {}).await?.scrubs,
        volumes,
        snapshots,
    })
}

async fn volumes(
    client: &MetaClient,
    map: &ClusterMap,
    subject: &Subject,
    objects: &Objects,
) -> Result<Vec<meta::Volume>, Failure> {
    let ours = objects.of(Kind::Volume).iter().filter(|volume| text(volume, "/spec/csi/driver") == DRIVER);
    let handles: Vec<Handle> =
        ours.filter_map(|volume| Handle::parse(text(volume, "/spec/csi/volumeHandle"))).collect();
    if handles.is_empty() {
        return without_persistent_volume(client, subject, objects).await;
    }
    let ids: Vec<u64> = handles.iter().filter_map(|handle| handle.number_in(map.cluster).ok()).collect();
    let mut volumes = Vec::new();
    for id in &ids {
        match client.volume(VolumeId(*id)).await {
            Ok(volume) => volumes.push(volume),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
    }
    if volumes.len() < ids.len() {
        let trash = all_volumes(client, meta::ListVolumesRequest { trash: true, ..Default::default() }).await?;
        volumes.extend(trash.into_iter().filter(|volume| ids.contains(&volume.id)));
    }
    Ok(volumes)
}

/// Volumes without a PersistentVolume. They are found by name, or by their claim if the provisioner passed it to the driver.
async fn without_persistent_volume(
    client: &MetaClient,
    subject: &Subject,
    objects: &Objects,
) -> Result<Vec<meta::Volume>, Failure> {
    match subject {
        Subject::Volume { name } => match find_volume(client, name).await {
            Ok(volume) => Ok(vec![volume]),
            Err(failure) if failure.code == Code::NotFound => Ok(Vec::new()),
            Err(failure) => Err(failure),
        },
        Subject::Claim { namespace, name } if objects.is_silent(Kind::Claim) => {
            let label = |key: &str, value: &String| (format!("csi.storage.k8s.io/pvc/{key}"), value.clone());
            let labels = BTreeMap::from([label("namespace", namespace), label("name", name)]);
            all_volumes(client, meta::ListVolumesRequest { labels, ..Default::default() }).await
        }
        _ => Ok(Vec::new()),
    }
}

/// `None`: no volume is attached by this host.
pub(super) async fn here(target: &Target) -> Option<LocalExports> {
    let ask = async {
        let mut daemon = attach_daemon(target).await.ok()?;
        let node = daemon.info(InfoRequest {}).await.ok()?.into_inner().node;
        let exports = daemon.list(ListRequest {}).await.ok()?.into_inner().exports;
        Some(LocalExports { node, exports })
    };
    tokio::time::timeout(REQUEST_TIMEOUT, ask).await.ok().flatten()
}
