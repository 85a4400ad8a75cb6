//! Opens volumes for a command: attached while the command runs, or inspected without an attachment.

use std::io::IsTerminal;

use cairn_client::{AttachError, Claim, DataKey, Holding, Keyring, Keys, Options, Volume};
use cairn_meta_client::{MapWatch, MetaClient};
use cairn_proto::meta;
use cairn_types::volume::AttachMode;
use cairn_types::{Generation, SnapId, VolumeId};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::signal::unix::{SignalKind, signal};

use super::snapshot_of;
use crate::admin::volume::{by_id, to_json};
use crate::admin::{KeyFile, snapshot};
use crate::failure::{Code, Failure};
use crate::output::Format;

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
    pub(super) keys: KeyFile,
    maps: MapWatch,
}

/// A volume that this command has attached exclusively.
pub(super) struct Attached {
    id: VolumeId,
    pub(super) volume: Volume,
    holding: Holding,
    /// `None`: the volume is open only for copy-up, which copies ciphertext.
    keyring: Option<Keyring>,
    client: MetaClient,
}

impl Cluster {
    /// For a command that reads no data.
    pub(super) fn new(client: MetaClient) -> Self {
        Self::with_keys(client, &KeyFile::default())
    }

    pub(super) fn with_keys(client: MetaClient, keys: &KeyFile) -> Self {
        let maps = client.watch_map();
        Self { client, keys: keys.clone(), maps }
    }

    /// Opens a volume or snapshot for its block status.
    pub(super) fn open(&self, holding: &Holding) -> Volume {
        self.open_with_keys(holding, &Keys::default())
    }

    /// Opens a snapshot for its data.
    pub(super) async fn read_snapshot(&self, reply: &meta::GetSnapshotReply) -> Result<Volume, Failure> {
        let keyring = self.keys.of_snapshot(&self.client, &reply.snapshot.clone().unwrap_or_default()).await?;
        let keys = Keys::of_snapshot(reply, &keyring).map_err(Failure::while_("cannot read the snapshot"))?;
        Ok(self.open_with_keys(&Holding::of_snapshot(reply)?, &keys))
    }

    fn open_with_keys(&self, holding: &Holding, keys: &Keys) -> Volume {
        // An attached client takes part in the volume's snapshots.
        let meta = (holding.generation != Generation(0)).then(|| self.client.clone());
        Volume::open_with_keys(holding, keys, self.maps.clone(), meta, Options::default())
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
        self.attach(volume, restores, Some(self.keys.of_volume(&self.client, volume).await?)).await
    }

    /// The same for a flatten or a move, which needs keys only if the volume's layers have different ones.
    pub(super) async fn attach_for_copy_up(&self, volume: &meta::Volume) -> Result<Attached, Failure> {
        match Keys::for_copy_up(volume) {
            Some(_) => self.attach(volume, None, None).await,
            None => self.attach_exclusive(volume, None).await,
        }
    }

    async fn attach(
        &self,
        volume: &meta::Volume,
        restores: Option<SnapId>,
        keyring: Option<Keyring>,
    ) -> Result<Attached, Failure> {
        let node = format!("{COMMAND_NODE}{}", rustix::system::uname().nodename().to_string_lossy());
        let (id, mode) = (VolumeId(volume.id), AttachMode::Exclusive);
        let claim = Claim { volume: id, node, mode, steal: false, replaces: None, restores };
        self.open_attached(Holding::attach_volume(&self.client, &claim).await?, keyring).await
    }

    async fn open_attached(
        &self,
        (holding, volume): (Holding, meta::Volume),
        keyring: Option<Keyring>,
    ) -> Result<Attached, Failure> {
        let keys = match &keyring {
            Some(keyring) => Keys::of_volume(&volume, keyring).ok(),
            None => Keys::for_copy_up(&volume),
        };
        let id = VolumeId(volume.id);
        let Some(keys) = keys else {
            self.client.end_session(id, holding.generation).await?;
            let message = format!("the key of volume {} changed meanwhile; run this command again", volume.name);
            return Err(Failure::new(Code::Failed, message));
        };
        Ok(Attached { id, volume: self.open_with_keys(&holding, &keys), holding, keyring, client: self.client.clone() })
    }
}

impl Attached {
    /// Continues in the pool that the volume is moving to.
    pub(super) async fn enter_pool(self, cluster: &Cluster) -> Result<Self, Failure> {
        self.volume.close().await;
        let entered = self.holding.enter_pool_volume(&self.client, self.id).await;
        self.reopen(cluster, entered).await
    }

    /// Continues with a new data key, whose envelope this is.
    pub(super) async fn rekey(
        mut self,
        cluster: &Cluster,
        key: DataKey,
        envelope: meta::KeyEnvelope,
    ) -> Result<Self, Failure> {
        self.volume.close().await;
        self.keyring.get_or_insert_default().insert(key);
        let entered = self.holding.rekey(&self.client, self.id, envelope).await;
        self.reopen(cluster, entered).await
    }

    async fn reopen(
        self,
        cluster: &Cluster,
        entered: Result<(Holding, meta::Volume), AttachError>,
    ) -> Result<Self, Failure> {
        match entered {
            Ok(entered) => cluster.open_attached(entered, self.keyring).await,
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
pub(in crate::admin) async fn unless_interrupted<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::while_("cannot handle signals"))?;
    tokio::select! {
        done = work => Ok(done),
        _ = tokio::signal::ctrl_c() => Err(Failure::new(Code::Failed, "interrupted")),
        _ = terminate.recv() => Err(Failure::new(Code::Failed, "interrupted")),
    }
}

/// A progress bar on standard error, hidden if that is not a terminal.
pub(in crate::admin) fn bar(bytes: u64, word: &'static str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::hidden());
    }
    let style = ProgressStyle::with_template("{bar:40} {percent}% {msg}, {binary_bytes_per_sec}, {eta} left");
    ProgressBar::new(bytes).with_style(style.expect("the template is right")).with_message(word)
}

/// Prints the result of a command on one volume.
pub(super) fn done(volume: &meta::Volume, words: &str, format: Format) {
    match format {
        Format::Json | Format::Yaml => format.print(&to_json(volume)),
        Format::Table | Format::Wide => println!("volume {} {words}", volume.name),
    }
}
