//! Keeps the metadata service's catalog equal to the bucket, and carries removals and holds the other way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_backup_core::{Family, list_families};
use cairn_proto::backups::MAX_BATCH;
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{BackupInfo, ListBackupsRequest, RecordBackups, ReportBackupTarget};
use futures::stream::{self, StreamExt as _};

use crate::session::{Session, lock};
use crate::{Bucket, Error};

const FAMILY_WINDOW: usize = 8;
const NO_STATE: &str = "the bucket no longer lists it";

type Catalog = BTreeMap<String, BackupInfo>;

/// The records to write and the ids to remove, so that the catalog has these backups.
fn differences(target: &str, family: &Family, catalog: &Catalog) -> (Vec<BackupInfo>, Vec<String>) {
    let cluster = family.name().split('/').next().unwrap_or_default();
    let changed = |stored: &BackupInfo| {
        let (target, family, cluster) = (target.to_owned(), family.name().to_owned(), cluster.to_owned());
        let mut new = BackupInfo { target, family, cluster, ..stored.clone() };
        let Some(old) = catalog.get(&new.id) else { return Some(new) };
        if old.hold_changed_at_s > new.hold_changed_at_s {
            (new.held, new.hold_changed_at_s) = (old.held, old.hold_changed_at_s);
        }
        new.deleting = old.deleting && !new.held;
        (new != *old).then_some(new)
    };
    let listed: BTreeSet<&String> = family.backups().map(|backup| &backup.id).collect();
    (
        family.backups().filter_map(changed).collect(),
        catalog.keys().filter(|id| !listed.contains(id)).cloned().collect(),
    )
}

impl Session {
    pub(crate) async fn catalog(&self, family: &str) -> Result<Catalog, Error> {
        let request =
            ListBackupsRequest { target: self.target().to_owned(), family: family.to_owned(), ..Default::default() };
        Ok(self.meta().all_backups(request).await?.into_iter().map(|backup| (backup.id.clone(), backup)).collect())
    }

    async fn write_catalog(&self, put: &[BackupInfo], remove: &[String]) -> Result<(), Error> {
        let removals = remove.chunks(MAX_BATCH).map(|ids| (Vec::new(), ids.to_vec()));
        let batches: Vec<_> =
            removals.chain(put.chunks(MAX_BATCH).map(|backups| (backups.to_vec(), Vec::new()))).collect();
        for (put, remove) in batches {
            let request = RecordBackups { target: self.target().to_owned(), term: self.lease.term, put, remove };
            self.meta().change_backups(Change::RecordBackups(request)).await?;
        }
        Ok(())
    }

    /// For a family that has just been published, or that this cluster only reads.
    pub(crate) async fn record(&self, family: &Family) -> Result<(), Error> {
        let (put, remove) = differences(self.target(), family, &self.catalog(family.name()).await?);
        self.write_catalog(&put, &remove).await?;
        lock(&self.recorded).extend(family.generation().map(|generation| (family.name().to_owned(), generation)));
        Ok(())
    }

    /// The caller has locked the family.
    pub(crate) async fn sync_family(&self, bucket: &Bucket, name: &str) -> Result<(), Error> {
        let catalog = self.catalog(name).await?;
        let Some(mut family) = Family::open(Arc::new(bucket.clone()), name).await? else {
            lock(&self.recorded).remove(name);
            let (deleting, others): (Vec<_>, Vec<_>) = catalog.into_values().partition(|backup| backup.deleting);
            let lost = others.into_iter().filter(|backup| backup.damage != NO_STATE);
            let lost: Vec<_> = lost.map(|backup| BackupInfo { damage: NO_STATE.to_owned(), ..backup }).collect();
            return self.write_catalog(&lost, &Vec::from_iter(deleting.into_iter().map(|backup| backup.id))).await;
        };
        if self.may_write(name) {
            let mut has_changed = false;
            family.retain(|stored| {
                let Some(wanted) = catalog.get(&stored.id) else { return true };
                if wanted.hold_changed_at_s > stored.hold_changed_at_s {
                    (stored.held, stored.hold_changed_at_s, has_changed) =
                        (wanted.held, wanted.hold_changed_at_s, true);
                }
                stored.held || !wanted.deleting
            });
            if has_changed || differences(self.target(), &family, &catalog) != (Vec::new(), Vec::new()) {
                family.publish(self).await?;
            }
        }
        self.record(&family).await
    }

    /// Reads every family that has changed, and reports the target's state.
    pub(crate) async fn sync_target(&self) -> Result<(), Error> {
        let synced = self.sync_families().await;
        let opened = synced.as_ref().is_ok_and(|failures| !failures.iter().any(|(_, error)| is_key_error(error)));
        let result = synced.and_then(|failures| match failures.first() {
            None => Ok(()),
            Some((name, error)) => Err(Error::Other(format!(
                "{error} (in {name}; {} of the backup families cannot be read)",
                failures.len()
            ))),
        });
        let error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let report = ReportBackupTarget { target: self.target().to_owned(), term: self.lease.term, error, opened };
        self.meta().change_backups(Change::ReportTarget(report)).await?;
        result
    }

    /// Returns the families that failed. One that is locked is left to the job that has it.
    async fn sync_families(&self) -> Result<Vec<(String, Error)>, Error> {
        let bucket = self.open(Bucket::FEW_RETRIES).await?;
        let listed = list_families(&bucket).await?;
        let mut names: BTreeSet<String> = listed
            .iter()
            .filter(|(name, generation)| lock(&self.recorded).get(*name) != Some(generation))
            .map(|(name, _)| name.clone())
            .collect();
        let may_differ = |backup: &BackupInfo| {
            backup.deleting || backup.hold_changed_at_s != 0 || !listed.contains_key(&backup.family)
        };
        names.extend(self.catalog("").await?.into_values().filter(may_differ).map(|backup| backup.family));
        let bucket = &bucket;
        let sync = |name: String| async move {
            let _locked = self.try_lock_family(&name)?;
            self.sync_family(bucket, &name).await.err().map(|error| (name, error))
        };
        Ok(stream::iter(names).map(sync).buffered(FAMILY_WINDOW).filter_map(std::future::ready).collect().await)
    }
}

fn is_key_error(error: &Error) -> bool {
    matches!(error, Error::Repository(cairn_backup_core::Error::Key(_)))
}
