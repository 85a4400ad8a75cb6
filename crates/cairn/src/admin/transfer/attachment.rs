//! Opens volumes for a command: attached while the command runs, or inspected without an attachment.

use std::io::IsTerminal;

use cairn_client::{AttachError, Claim, Holding, Options, Volume};
use cairn_meta_client::{MapWatch, MetaClient};
use cairn_proto::meta;
use cairn_types::volume::AttachMode;
use cairn_types::{Generation, SnapId, VolumeId};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::signal::unix::{SignalKind, signal};

use super::snapshot_of;
use crate::admin::snapshot;
use crate::admin::volume::{by_id, to_json};
use crate::failure::{Code, Failure};
use crate::output::{self, Format};

/// Label of a snapshot that exists only for an export, and of a volume whose import is not complete.
pub(super) const TEMPORARY: &str = "cairn.io/temporary";
/// Prefix of the node name under which a command attaches a volume.
const COMMAND_NODE: &str = "admin:";

impl From<AttachError> for Failure {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::Meta(error) => error.into(),
            unusable @ AttachError::Unusable(_) => Self::new(Code::Failed, unusable.to_string()),
        }
    }
}

/// Clients for the metadata service and the data path.
pub(super) struct Cluster {
    pub(super) client: MetaClient,
    maps: MapWatch,
}

/// A volume that this command has attached exclusively.
pub(super) struct Attached {
    id: VolumeId,
    pub(super) volume: Volume,
    holding: Holding,
    client: MetaClient,
}

impl Cluster {
    pub(super) fn new(client: MetaClient) -> Self {
        let maps = client.watch_map();
        Self { client, maps }
    }

    pub(super) fn open(&self, holding: &Holding) -> Volume {
        // An attached client takes part in the volume's snapshots.
        let meta = (holding.generation != Generation(0)).then(|| self.client.clone());
        Volume::open(holding, self.maps.clone(), meta, Options::default())
    }

    /// Opens a volume only to list its allocated ranges. `None` if no OSD knows it yet.
    pub(super) async fn look_at(&self, volume: &meta::Volume) -> Result<Option<Volume>, Failure> {
        let map = self.client.map_once().await?;
        if !map.volumes.contains_key(&volume.data_id()) {
            return Ok(None);
        }
        let holding = Holding { epoch: map.epoch, ..Holding::of_onlooker(volume)? };
        Ok(Some(self.open(&holding)))
    }

    /// Opens a clone's parent snapshot, which may have been deleted.
    pub(super) async fn parent_of(&self, volume: &meta::Volume) -> Result<Option<Volume>, Failure> {
        let Some((parent, further)) = volume.parents.split_first() else { return Ok(None) };
        let epoch = self.client.map_once().await?.epoch;
        let source = meta::Volume {
            id: parent.volume,
            pool: parent.pool,
            size: parent.size,
            object_size: volume.object_size,
            parents: further.to_vec(),
            ..meta::Volume::default()
        };
        let view = SnapId(parent.snapshot);
        Ok(Some(self.open(&Holding { view, epoch, ..Holding::of_onlooker(&source)? })))
    }

    /// Opens the named snapshot of this volume, if a name is given.
    pub(super) async fn snapshot(
        &self,
        volume: &meta::Volume,
        name: Option<&str>,
    ) -> Result<Option<meta::GetSnapshotReply>, Failure> {
        match name {
            Some(name) => Ok(Some(snapshot_of(&self.client, volume, name).await?)),
            None => Ok(None),
        }
    }

    /// Takes a snapshot for the duration of an export.
    pub(super) async fn take_temporary(&self, volume: &meta::Volume, skip_freeze: bool) -> Result<u64, Failure> {
        let name = format!("export-{}-{}", volume.id, uuid::Uuid::new_v4().simple());
        let labels = [(TEMPORARY.to_owned(), "export".to_owned())].into();
        let snapshot =
            Some(meta::CreateSnapshotRequest { mutation: None, name, volume: Some(by_id(volume.id)), labels });
        let request = meta::CreateSnapshotV2Request { snapshot, skip_freeze, ..Default::default() };
        Ok(snapshot::create(&self.client, request).await?.snapshot.unwrap_or_default().id)
    }

    /// Attaches the volume exclusively. Takes over an attachment left by an earlier command on this host.
    pub(super) async fn attach_exclusive(
        &self,
        volume: &meta::Volume,
        restores: Option<SnapId>,
    ) -> Result<Attached, Failure> {
        let node = format!("{COMMAND_NODE}{}", rustix::system::uname().nodename().to_string_lossy());
        let (id, mode) = (VolumeId(volume.id), AttachMode::Exclusive);
        let claim = Claim { volume: id, node, mode, steal: false, replaces: None, restores };
        let holding = Holding::attach(&self.client, &claim).await?;
        Ok(Attached { id, volume: self.open(&holding), holding, client: self.client.clone() })
    }
}

impl Attached {
    /// Continues in the pool that the volume is moving to.
    pub(super) async fn enter_pool(self, cluster: &Cluster) -> Result<Self, Failure> {
        self.volume.close().await;
        match self.holding.enter_pool(&self.client, self.id).await {
            Ok(holding) => Ok(Self { volume: cluster.open(&holding), holding, ..self }),
            Err(error) => {
                self.end(meta::Completed::Nothing).await?;
                Err(error.into())
            }
        }
    }

    /// Detaches the volume and records what was completed.
    pub(super) async fn end(self, completed: meta::Completed) -> Result<(), Failure> {
        self.volume.close().await;
        self.release(completed).await
    }

    /// Like `end`, but fences requests in flight instead of waiting for them.
    pub(super) async fn release(self, completed: meta::Completed) -> Result<(), Failure> {
        drop(self.volume);
        let by = Some(meta::volume_ref::By::Id(self.id.0));
        let request = meta::DetachRequest {
            mutation: None,
            volume: Some(meta::VolumeRef { by }),
            generation: self.holding.generation.0,
            completed: completed.into(),
        };
        self.client.detach(request).await?;
        Ok(())
    }
}

/// Ends the attachments of commands such as `import`, which stay when a command is killed. A command that still runs is
/// fenced. Returns how many there were.
pub(crate) async fn release_commands(client: &MetaClient, volume: &meta::Volume) -> Result<usize, Failure> {
    let mut released = 0;
    for attachment in volume.attachments.iter().filter(|attachment| attachment.node.starts_with(COMMAND_NODE)) {
        let (volume, generation) = (Some(by_id(volume.id)), attachment.generation);
        let completed = meta::Completed::Nothing.into();
        client.detach(meta::DetachRequest { mutation: None, volume, generation, completed }).await?;
        released += 1;
    }
    Ok(released)
}

/// Runs `work` until it ends, or until SIGINT or SIGTERM arrives.
pub(super) async fn unless_interrupted<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::while_("cannot handle signals"))?;
    tokio::select! {
        done = work => Ok(done),
        _ = tokio::signal::ctrl_c() => Err(Failure::new(Code::Failed, "interrupted")),
        _ = terminate.recv() => Err(Failure::new(Code::Failed, "interrupted")),
    }
}

/// A progress bar on standard error, hidden if that is not a terminal.
pub(super) fn bar(bytes: u64, word: &'static str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::hidden());
    }
    let style = ProgressStyle::with_template("{bar:40} {percent}% {msg}, {binary_bytes_per_sec}, {eta} left");
    ProgressBar::new(bytes).with_style(style.expect("the template is right")).with_message(word)
}

/// Prints the result of a command on one volume.
pub(super) fn done(volume: &meta::Volume, words: &str, format: Format) {
    match format {
        Format::Json => output::json(&to_json(volume)),
        Format::Table => println!("volume {} {words}", volume.name),
    }
}
