//! Backs up volumes: takes their snapshots, finds each one's family and base, and reads it through the client.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use cairn_backup_core::{Family, Geometry, Source};
use cairn_client::{ABSENT, DATA, Holding, Keys, Options};
use cairn_keys::{KeyStore, Keyring};
use cairn_proto::backups::{BASE_LABEL, MAX_INFO_BYTES, backup_id, snapshot_name, subject};
use cairn_proto::meta::{self, BackupGroup, BackupInfo, GetSnapshotReply, Snapshot, Volume};
use cairn_types::{BLOCK_SIZE, SnapId, VolumeId};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};
use prost::Message as _;

use crate::claims::Claims;
use crate::error::found;
use crate::jobs::Run;
use crate::session::Session;
use crate::snapshots::{Unit, snapshot_ref};
use crate::worker::Worker;
use crate::{Bucket, Error};

/// How long the OSDs may take for one answer.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The most volumes of one family. Its backups are made one at a time, and its state lists them all.
const MAX_FAMILY_VOLUMES: usize = 16;
/// Left free in a backup's record for its counters and a description of damage.
const INFO_MARGIN: usize = 1024;

impl Worker {
    /// The data keys of a volume or snapshot; none if it is not encrypted.
    pub(crate) async fn keyring(&self, bucket: &Bucket, data: VolumeId, key_id: u64) -> Result<Keyring, Error> {
        if key_id == 0 {
            return Ok(Keyring::default());
        }
        let own = self.config.key_file.as_deref().filter(|file| file.exists()).map(KeyStore::load);
        let unlocked = async { own.unwrap_or_else(|| Ok(bucket.keys().clone()))?.keyring(&self.meta, data).await };
        unlocked.await.map_err(|error| {
            Error::Other(format!(
                "the volume is encrypted, and the backup worker cannot unlock it ({error}); give it the volume's key file with \
                 `cairn backup target set --volume-key-file`, or with the chart's encryption.secretName"
            ))
        })
    }
}

struct SnapshotSource<'a> {
    session: &'a Session,
    volume: cairn_client::Volume,
    /// The base's snapshot.
    since: SnapId,
}

fn unreadable(error: cairn_client::VolumeError) -> cairn_backup_core::Error {
    cairn_backup_core::Error::Source(format!("cannot read the snapshot: {error}; see `cairn health`"))
}

impl Source for SnapshotSource<'_> {
    fn size(&self) -> u64 {
        self.volume.size()
    }

    fn extents(
        &self,
        range: Range<u64>,
        since_base: bool,
    ) -> BoxFuture<'_, Result<Vec<Range<u64>>, cairn_backup_core::Error>> {
        async move {
            let since = if since_base { self.since } else { SnapId(0) };
            let states = self
                .volume
                .status_at(range.start, range.end - range.start, since, !since_base)
                .await
                .map_err(unreadable)?;
            let (mut extents, mut start) = (Vec::new(), range.start);
            for run in states.chunk_by(|one, next| one == next) {
                let end = start + run.len() as u64 * u64::from(BLOCK_SIZE);
                extents.extend((run[0] == DATA || (since_base && run[0] != ABSENT)).then_some(start..end));
                start = end;
            }
            Ok(extents)
        }
        .boxed()
    }

    fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, cairn_backup_core::Error>> {
        async move {
            self.session.pace(range.end - range.start).await;
            self.volume.read_at(range.start, range.end - range.start).await.map_err(unreadable)
        }
        .boxed()
    }
}

/// The backups of one job.
pub(crate) struct Batch<'a> {
    pub(crate) run: &'a Run,
    pub(crate) bucket: Result<Bucket, Error>,
    claims: &'a Claims,
    skip_freeze: bool,
    /// Once the bucket has failed, the other volumes fail at once, and get no snapshot.
    outage: OnceLock<Error>,
}

impl Run {
    pub(crate) async fn back_up_named(&self) -> Result<(), Error> {
        let (session, mut units) = (&self.session, Vec::new());
        for id in &self.job.volumes {
            units.push(Unit::single(session.meta().volume(VolumeId(*id)).await?));
        }
        if self.job.volume_group != 0 {
            units.push(Unit::of_group(session.meta(), self.job.volume_group).await?);
        }
        let claims = Claims::read(session.worker.config.kubernetes.as_ref(), &session.cluster()).await;
        let batch = Batch::open(self, &claims, self.job.skip_freeze).await;
        batch.back_up_all(&units).await;
        if self.job.metadata {
            self.note(0, "the metadata".to_owned(), batch.back_up_metadata().await);
        }
        Ok(())
    }
}

impl<'a> Batch<'a> {
    pub(crate) async fn open(run: &'a Run, claims: &'a Claims, skip_freeze: bool) -> Self {
        let open = async {
            // Otherwise a wrong key would go unnoticed, and new families would get it.
            if run.session.worker.target(&run.job.target)?.status.is_none_or(|status| status.synced_at_s == 0) {
                run.session.sync_target().await?;
            }
            run.session.open(Bucket::MANY_RETRIES).await
        };
        Self { run, bucket: open.await, claims, skip_freeze, outage: OnceLock::new() }
    }

    pub(crate) async fn back_up_all(&self, units: &[Unit]) {
        let sizes = units.iter().flat_map(|unit| &unit.volumes).map(|volume| volume.size);
        self.run.total_bytes.fetch_add(sizes.sum(), Ordering::Relaxed);
        let all: Vec<_> = units.iter().map(|unit| self.back_up(unit)).collect();
        stream::iter(all).buffer_unordered(self.run.session.worker.config.parallel.max(1)).collect::<()>().await;
    }

    async fn back_up(&self, unit: &Unit) {
        let (run, session) = (self.run, &self.run.session);
        let taken = self.take_snapshots(unit).await;
        for volume in &unit.volumes {
            let id = backup_id(run.job.id, volume.id);
            let result = match &taken {
                Ok(None) => Ok(()),
                Ok(Some((bucket, snapshots))) => self.back_up_volume(bucket, unit, volume, snapshots).await,
                // A policy does not fail for a volume that has been deleted since it was selected.
                Err(Error::Meta(error)) if error.is_not_found() && !run.job.policy.is_empty() => continue,
                Err(error) => Err(error.clone()),
            };
            match &result {
                Ok(()) => run.note_backup(id),
                Err(error @ Error::Repository(cairn_backup_core::Error::Unavailable(_))) => {
                    drop(self.outage.set(error.clone()))
                }
                Err(_) => {}
            }
            run.note(volume.id, subject(volume), result);
        }
        if let Err(error) = session.sweep_snapshots(Some(unit)).await {
            tracing::warn!(%error, "cannot delete the snapshot of the previous backup; will retry");
        }
    }

    /// `None` if an earlier attempt of the job has made these backups.
    async fn take_snapshots(&self, unit: &Unit) -> Result<Option<(&Bucket, Vec<Snapshot>)>, Error> {
        let (job, meta) = (&self.run.job, self.run.session.meta());
        let mut is_done = true;
        for volume in &unit.volumes {
            is_done &= found(meta.get_backup(&backup_id(job.id, volume.id)).await)?.is_some();
        }
        if is_done {
            self.run.progress.done.fetch_add(unit.volumes.iter().map(|volume| volume.size).sum(), Ordering::Relaxed);
            return Ok(None);
        }
        let bucket = self.outage.get().map_or(self.bucket.as_ref(), Err).map_err(Error::clone)?;
        Ok(Some((
            bucket,
            unit.snapshot(meta, &snapshot_name(job.id), (BASE_LABEL, &job.target), self.skip_freeze).await?,
        )))
    }

    /// A volume stays in its family. A clone joins that of its oldest ancestor, with which it shares data.
    async fn family_of(&self, volume: &Volume) -> Result<String, Error> {
        let session = &self.run.session;
        let request =
            meta::ListBackupsRequest { target: session.target().to_owned(), volume: volume.id, ..Default::default() };
        if let Some(newest) = session.meta().all_backups(request).await?.into_iter().next() {
            return Ok(newest.family);
        }
        if let Some(ancestor) = volume.parents.last() {
            let name = format!("{}/{}", session.cluster(), ancestor.volume);
            let members: BTreeSet<u64> = session.catalog(&name).await?.values().map(|backup| backup.volume).collect();
            if members.len() < MAX_FAMILY_VOLUMES {
                return Ok(name);
            }
        }
        Ok(format!("{}/{}", session.cluster(), volume.id))
    }

    async fn snapshot(&self, id: u64) -> Result<Option<GetSnapshotReply>, Error> {
        Ok(found(self.run.session.meta().get_snapshot(meta::GetSnapshotRequest { snapshot: snapshot_ref(id) }).await)?)
    }

    /// Changed blocks are known only between snapshots of one location with the same parents. After a restore of the metadata,
    /// the OSDs may have merged a snapshot that the metadata still lists.
    fn origin(&self, snapshot: &Snapshot, reply: &GetSnapshotReply) -> Bytes {
        let ids = [snapshot.data_id().0, reply.parents.first().map_or(0, |parent| parent.snapshot)];
        self.run.session.lease.lineage.iter().copied().chain(ids.into_iter().flat_map(u64::to_le_bytes)).collect()
    }

    async fn back_up_volume(
        &self,
        bucket: &Bucket,
        unit: &Unit,
        volume: &Volume,
        snapshots: &[Snapshot],
    ) -> Result<(), Error> {
        let (run, session) = (self.run, &*self.run.session);
        let gone = || Error::Other("its snapshot was deleted, or its group has changed; back it up again".to_owned());
        let snapshot = snapshots.iter().find(|snapshot| snapshot.volume == volume.id).ok_or_else(gone)?;
        let (id, name) = (backup_id(run.job.id, volume.id), self.family_of(volume).await?);
        let (_locked, _permit) = (session.lock_family(&name).await, session.worker.permits.acquire().await);
        let mut family = Family::open_or_create(Arc::new(bucket.clone()), &name, Geometry::default(), session).await?;
        if family.backup(&id).is_some() {
            family.publish(session).await?;
            return session.record(&family).await;
        }
        let reply = self.snapshot(snapshot.id).await?.ok_or_else(gone)?;
        let keyring = session.worker.keyring(bucket, snapshot.data_id(), snapshot.key_id).await?;
        let keys = Keys::of_snapshot(&reply, &keyring).map_err(Error::while_("cannot read the snapshot"))?;
        let holding = Holding::of_snapshot(&reply).map_err(Error::while_("cannot read the snapshot"))?;
        let view = cairn_client::Volume::open_with_keys(
            &holding,
            &keys,
            session.worker.maps.clone(),
            None,
            Options::default(),
        );
        let origin = self.origin(snapshot, &reply);
        let comparable =
            family.backups().filter(|base| base.snapshot < snapshot.id && family.origin(&base.id) == Some(&origin));
        let mut base = comparable.max_by_key(|base| base.snapshot).map(|base| (base.id.clone(), base.snapshot));
        // Deleting a snapshot merges the changes since into it. So the base must exist until they have all been listed.
        let mut draft = None;
        let draft = loop {
            if let Some((_, since)) = &base
                && self.snapshot(*since).await?.is_none()
            {
                (base, draft) = (None, None);
            }
            if let Some(draft) = draft {
                break draft;
            }
            let since = SnapId(base.as_ref().map_or(0, |(_, since)| *since));
            let source = SnapshotSource { session, volume: view.with_deadline(READ_TIMEOUT), since };
            draft = Some(family.upload(&source, base.as_ref().map(|(id, _)| id.as_str()), &run.progress).await?);
        };
        let group = unit.group.as_ref().map(|(_, name)| BackupGroup {
            name: name.clone(),
            snapshot_group: snapshot.group,
            members: snapshots.len() as u32,
        });
        let info = fitted(BackupInfo { id, group, ..self.describe(&family, volume, snapshot) });
        family.commit(draft, info, origin, session).await?;
        session.record(&family).await
    }

    fn describe(&self, family: &Family, volume: &Volume, snapshot: &Snapshot) -> BackupInfo {
        let previous =
            family.backups().filter(|backup| backup.volume == volume.id).last().and_then(|backup| backup.claim.clone());
        let claim = self.claims.of(volume);
        let is_bound = claim.as_ref().is_some_and(|claim| !claim.access_modes.is_empty());
        BackupInfo {
            cluster: self.run.session.cluster(),
            volume: volume.id,
            volume_name: volume.name.clone(),
            sector_size: snapshot.sector_bytes(),
            encrypted: snapshot.key_id != 0,
            pool: snapshot.pool_name.clone(),
            labels: volume.labels.clone(),
            claim: if is_bound { claim } else { previous.or(claim) },
            snapshot: snapshot.id,
            created_at_s: snapshot.created_at_s,
            crash_consistent: snapshot
                .freeze
                .as_ref()
                .is_some_and(|freeze| freeze.outcome() == meta::FreezeOutcome::Failed),
            policy: self.run.job.policy.clone(),
            limits: volume.limits,
            ..BackupInfo::default()
        }
    }
}

/// Leaves out what a restore can do without, until the record fits the catalog.
fn fitted(mut info: BackupInfo) -> BackupInfo {
    let cuts: [fn(&mut BackupInfo); 4] = [
        |info| info.claim.iter_mut().for_each(|claim| claim.annotations.clear()),
        |info| info.labels.clear(),
        |info| info.claim.iter_mut().for_each(|claim| claim.labels.clear()),
        |info| info.claim.iter_mut().for_each(|claim| claim.mount_options.clear()),
    ];
    for cut in cuts {
        if info.encoded_len() > MAX_INFO_BYTES - INFO_MARGIN {
            tracing::warn!(volume = info.volume_name, "a backup leaves out annotations or labels, which are too large");
            cut(&mut info);
        }
    }
    info
}
