//! Restores the volumes that no node has. A node that needs one takes it over at once, and continues the copy itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_client::{Backing, Claim, Holding, Keys, Options};
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{ReportRestore, Volume};
use cairn_types::VolumeId;
use cairn_types::volume::AttachMode;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use crate::readers::Direct;
use crate::session::Session;
use crate::worker::Worker;
use crate::{Bucket, Error};

/// The node name of attachments that give way to any other use of the volume.
const BACKGROUND_NODE: &str = "admin:csi-driver";
const MAX_RUNNING: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(10);

fn is_unused(volume: &Volume) -> bool {
    volume.trashed.is_none()
        && volume.published_nodes.is_empty()
        && volume.attachments.iter().all(|held| held.node == BACKGROUND_NODE)
}

pub(crate) async fn run_all(session: &Session) {
    let (mut changes, permits) = (session.worker.state.subscribe(), Arc::new(Semaphore::new(MAX_RUNNING)));
    let mut running: BTreeMap<u64, AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let state = Arc::clone(&changes.borrow_and_update());
        running.retain(|_, task| !task.is_finished());
        let is_ours =
            |volume: &&Volume| volume.backup_source.as_ref().is_some_and(|source| source.target == session.target());
        for volume in state.restores.iter().filter(is_ours).filter(|volume| is_unused(volume)) {
            let (worker, id, permits) = (Arc::clone(&session.worker), VolumeId(volume.id), Arc::clone(&permits));
            running.entry(id.0).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(attempt(worker, id, permits))));
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn attempt(worker: Arc<Worker>, id: VolumeId, permits: Arc<Semaphore>) {
    let permit = permits.acquire().await;
    let Err(error) = restore(&worker, id).await else { return };
    drop(permit);
    if worker.meta.volume(id).await.is_ok_and(|volume| is_unused(&volume)) {
        tracing::warn!(volume = id.0, %error, "restore from backup stopped; will retry");
        let report = ReportRestore { volume: id.0, error: error.to_string(), ..ReportRestore::default() };
        drop(worker.meta.change_backups(Change::ReportRestore(report)).await);
    }
    tokio::time::sleep(RETRY_DELAY).await;
}

async fn restore(worker: &Arc<Worker>, id: VolumeId) -> Result<(), Error> {
    let (meta, volume) = (&worker.meta, worker.meta.volume(id).await?);
    let Some(source) = volume.backup_source.clone().filter(|_| is_unused(&volume)) else { return Ok(()) };
    let bucket = worker.bucket(&worker.target(&source.target)?, Bucket::FEW_RETRIES)?;
    let keyring = worker.keyring(&bucket, volume.data_id(), volume.key_id).await?;
    let keys = Keys::of_volume(&volume, &keyring).map_err(Error::while_("cannot write the volume"))?;
    let node = BACKGROUND_NODE.to_owned();
    let claim = Claim { volume: id, node, mode: AttachMode::Exclusive, steal: false, replaces: None, restores: None };
    let (holding, _) =
        Holding::attach_restoring(meta, &claim).await.map_err(Error::while_("cannot attach the volume"))?;
    let backing: Arc<dyn Backing> = Arc::new(Direct { worker: Arc::clone(worker), source });
    let (opened, _) = cairn_client::Volume::open_with_backing(
        &holding,
        &keys,
        Some(Arc::clone(&backing)),
        worker.maps.clone(),
        meta.clone(),
        Options::default(),
    );
    let copied = cairn_transfer::hydrate(meta, (id, holding.generation), &opened, &*backing).await;
    drop(opened);
    let ended = meta.end_session(id, holding.generation).await;
    copied.map_err(|error| Error::Other(error.to_string()))?;
    tracing::info!(volume = id.0, "volume restored; it no longer reads from its backup");
    Ok(ended?)
}
