//! One run of a policy: selects volumes, takes local snapshots, makes backups, and removes what has expired.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_backup_core::retention::{Entry, expired};
use cairn_proto::backups::{POLICY_LABEL, subject};
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{self, BackupInfo, BackupPolicy, BackupRetention, RemoveBackups, Volume};
use jiff::tz::TimeZone;

use crate::Error;
use crate::claims::Claims;
use crate::jobs::Run;
use crate::selector::Selector;
use crate::settings::Timing;
use crate::snapshots::{self, Unit};
use crate::volumes::Batch;

/// The label of a volume whose import is not complete.
const TEMPORARY_LABEL: &str = "cairn.io/temporary";

impl Run {
    pub(crate) async fn run_policy(&self) -> Result<(), Error> {
        let (session, state) = (&self.session, self.session.worker.state());
        let policy =
            state.policies.iter().find(|policy| policy.name == self.job.policy && policy.target == self.job.target);
        let policy = policy.ok_or_else(|| Error::Other("the policy has been changed or removed".to_owned()))?;
        let zone = Timing::of(policy).map_err(Error::Other)?.zone;
        let claims = Claims::read(session.worker.config.kubernetes.as_ref(), &state.cluster).await;
        let units = self.select(policy, &claims).await?;
        if let Some(keep) = policy.snapshots {
            for unit in units.iter().filter(|unit| !unit.volumes.is_empty()) {
                let result = self.snapshot_locally(policy, unit, keep, &zone).await;
                self.note(unit.volumes[0].id, format!("the snapshot of {}", subject(&unit.volumes[0])), result);
            }
        }
        let Some(keep) = policy.backups.filter(|_| !policy.target.is_empty()) else { return Ok(()) };
        let batch = Batch::open(self, &claims, policy.skip_freeze).await;
        batch.back_up_all(&units).await;
        if policy.metadata {
            self.note(0, "the metadata".to_owned(), batch.back_up_metadata().await);
            let all = session.catalog(&batch.metadata_family()).await?;
            self.expire(&batch, all.into_values().collect(), keep, &zone).await?;
        }
        for volume in units.iter().flat_map(|unit| &unit.volumes) {
            let request =
                meta::ListBackupsRequest { target: policy.target.clone(), volume: volume.id, ..Default::default() };
            self.expire(&batch, session.meta().all_backups(request).await?, keep, &zone).await?;
        }
        Ok(())
    }

    /// A selected volume brings the rest of its group. One that is being restored has its backup already.
    async fn select(&self, policy: &BackupPolicy, claims: &Claims) -> Result<Vec<Unit>, Error> {
        let (meta, selector) = (self.session.meta(), Selector::parse(&policy.selector).map_err(Error::Other)?);
        if let Some(error) = claims.error.clone().filter(|_| !selector.is_empty()) {
            return Err(error);
        }
        let is_selected = |volume: &Volume| {
            let claim = claims.of(volume).unwrap_or_default();
            let labels = volume.labels.clone().into_iter().chain(claim.labels).collect();
            (policy.all_volumes || !policy.namespaces.is_empty() || !selector.is_empty())
                && (policy.namespaces.is_empty() || policy.namespaces.contains(&claim.namespace))
                && selector.matches(&labels)
                && volume.backup_source.is_none()
                && !volume.labels.contains_key(TEMPORARY_LABEL)
        };
        let (mut units, mut groups, mut page_token) = (Vec::new(), BTreeSet::new(), String::new());
        loop {
            let page = meta.list_volumes(meta::ListVolumesRequest { page_token, ..Default::default() }).await?;
            for volume in page.volumes.into_iter().filter(is_selected) {
                match volume.volume_group {
                    0 => units.push(Unit::single(volume)),
                    group if groups.insert(group) => units.push(Unit::of_group(meta, group).await?),
                    _ => {}
                }
            }
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(units);
            }
        }
    }

    async fn snapshot_locally(
        &self,
        policy: &BackupPolicy,
        unit: &Unit,
        keep: BackupRetention,
        zone: &TimeZone,
    ) -> Result<(), Error> {
        let (meta, label) = (self.session.meta(), (POLICY_LABEL, policy.name.as_str()));
        let at_s = if self.job.scheduled_s == 0 { self.job.created_at_s } else { self.job.scheduled_s };
        let at = jiff::Timestamp::from_second(at_s as i64).unwrap_or_default();
        unit.snapshot(meta, &format!("{}-{}", policy.name, at.strftime("%Y%m%d-%H%M%S")), label, policy.skip_freeze)
            .await?;
        for volume in &unit.volumes {
            let mut all = snapshots::labelled(meta, Some(volume.id), label).await?;
            all.sort_by_key(|snapshot| Reverse(snapshot.id));
            let entries: Vec<Entry> =
                all.iter().map(|snapshot| Entry { at_s: snapshot.created_at_s, good: true }).collect();
            for at in expired(keep, zone, &entries) {
                snapshots::delete(meta, &all[at]).await?;
            }
        }
        Ok(())
    }

    /// `backups` are those of one volume. Held ones stay, and are not counted.
    async fn expire(
        &self,
        batch: &Batch<'_>,
        mut backups: Vec<BackupInfo>,
        keep: BackupRetention,
        zone: &TimeZone,
    ) -> Result<(), Error> {
        let (session, Ok(bucket)) = (&self.session, &batch.bucket) else { return Ok(()) };
        backups.retain(|backup| backup.policy == self.job.policy && !backup.held && !backup.deleting);
        backups.sort_by_key(|backup| Reverse((backup.created_at_s, backup.snapshot)));
        let entries: Vec<Entry> =
            backups.iter().map(|backup| Entry { at_s: backup.created_at_s, good: backup.damage.is_empty() }).collect();
        let mut families = BTreeSet::new();
        for backup in expired(keep, zone, &entries).into_iter().map(|at| &backups[at]) {
            match session
                .meta()
                .change_backups(Change::RemoveBackups(RemoveBackups { ids: vec![backup.id.clone()], dry_run: false }))
                .await
            {
                Ok(_) => drop(families.insert(&backup.family)),
                // It is being restored, or was held just now.
                Err(error) if error.is_decided() => {
                    tracing::info!(backup = backup.id, %error, "an expired backup stays for now")
                }
                Err(error) => return Err(error.into()),
            }
        }
        for family in families {
            let _locked = session.lock_family(family).await;
            session.sync_family(bucket, family).await?;
        }
        Ok(())
    }
}
