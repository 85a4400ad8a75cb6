//! Maintenance of a target: periodic syncs, verification, and garbage collection.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_backup_core::{CollectOptions, Family, list_families};

use crate::jobs::Run;
use crate::session::{Session, lock};
use crate::settings::Location;
use crate::{Bucket, Error};

const SYNC_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const STALE_UPLOAD: Duration = Duration::from_secs(24 * 3600);

/// Finds the backups of other clusters, finishes removals, and deletes the snapshots that no backup needs.
pub(crate) async fn run(session: &Session) {
    while !session.target().is_empty() {
        let result = session.sync_target().await.and(session.sweep_snapshots(None).await);
        if let Err(error) = &result {
            tracing::warn!(target = session.target(), %error, "cannot read a backup target; will retry");
        }
        tokio::time::sleep(if result.is_ok() { SYNC_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

/// A worker that is killed during an upload to a directory leaves a file `NAME#1`, which listings do not show.
fn remove_stale_uploads(directory: &Path) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let is_partial = entry
            .file_name()
            .to_string_lossy()
            .rsplit_once('#')
            .is_some_and(|(_, number)| number.parse::<u32>().is_ok());
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if is_partial && age().is_some_and(|age| age > STALE_UPLOAD) {
            drop(std::fs::remove_file(entry.path()));
        }
    }
}

async fn open(bucket: &Bucket, name: &str) -> Result<Family, Error> {
    let family = Family::open(Arc::new(bucket.clone()), name).await?;
    family.ok_or_else(|| Error::Other("the bucket no longer lists these backups".to_owned()))
}

impl Run {
    pub(crate) async fn collect(&self) -> Result<(), Error> {
        let (session, target) = (&self.session, self.session.worker.target(&self.job.target)?);
        let bucket = session.open(Bucket::MANY_RETRIES).await?;
        let options = CollectOptions { delay_s: target.delete_delay_s, dry_run: self.job.dry_run };
        for name in list_families(&bucket).await?.into_keys().filter(|name| session.may_write(name)) {
            let collected = async {
                let (_locked, _permit) = (session.lock_family(&name).await, session.worker.permits.acquire().await);
                let result = open(&bucket, &name).await?.collect(&**session, options).await;
                // Also after an error, which may have marked a backup as damaged.
                let synced = if options.dry_run { Ok(()) } else { session.sync_family(&bucket, &name).await };
                let (collected, mut outcome) = (result?, lock(&self.outcome));
                outcome.stored_bytes += collected.stored;
                outcome.condemned_bytes += collected.condemned;
                outcome.deleted_bytes += collected.deleted;
                synced
            };
            self.note(0, name.clone(), collected.await);
            if let (Ok(Location::Directory(root)), false) = (Location::parse(&target.url), options.dry_run) {
                drop(tokio::task::spawn_blocking(move || remove_stale_uploads(&root.join("packs").join(name))).await);
            }
        }
        Ok(())
    }

    /// Reads without the family's lock, so that backups go on meanwhile.
    pub(crate) async fn verify(&self) -> Result<(), Error> {
        let session = &self.session;
        let bucket = session.open(Bucket::MANY_RETRIES).await?;
        let mut families: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut chosen = Vec::new();
        for id in &self.job.backups {
            chosen.push(session.meta().get_backup(id).await?);
        }
        if chosen.is_empty() {
            chosen.extend(session.catalog("").await?.into_values().filter(|backup| !backup.deleting));
        }
        for backup in chosen {
            self.total_bytes.fetch_add(backup.size, Ordering::Relaxed);
            families.entry(backup.family).or_default().push(backup.id);
        }
        for (name, ids) in families {
            if let Err(error) = self.verify_family(&bucket, &name, ids).await {
                self.note(0, name, Err(error));
            }
        }
        Ok(())
    }

    async fn verify_family(&self, bucket: &Bucket, name: &str, mut ids: Vec<String>) -> Result<(), Error> {
        let session = &self.session;
        let verdicts = {
            let _permit = session.worker.permits.acquire().await;
            let family = open(bucket, name).await?;
            // Retention may have removed some while this job waited.
            ids.retain(|id| family.backup(id).is_some() || !self.job.backups.is_empty());
            family.verify(&ids, &self.progress).await?
        };
        for verdict in &verdicts {
            self.note(
                0,
                format!("backup {}", verdict.id),
                verdict.damage().map_or(Ok(()), |damage| Err(Error::Other(damage))),
            );
        }
        if session.may_write(name) {
            let _locked = session.lock_family(name).await;
            let mut family = open(bucket, name).await?;
            family.record(&verdicts).await?;
            family.publish(&**session).await?;
            session.record(&family).await?;
        }
        Ok(())
    }
}
