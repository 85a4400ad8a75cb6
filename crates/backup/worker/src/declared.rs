//! The targets and policies of a worker's configuration file, which the Helm chart writes from its values.

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::change_backups_request::Change;
use cairn_proto::meta::{BackupPolicy, BackupRetention, BackupTarget};
use serde::Deserialize;

use crate::settings::{DELETE_DELAY_S, check_policy, check_target};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    targets: Vec<Target>,
    policies: Vec<Policy>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Target {
    name: String,
    url: String,
    endpoint: String,
    region: String,
    virtual_hosted: bool,
    ambient_credentials: bool,
    read_only: bool,
    delete_delay: Option<String>,
    bandwidth: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Policy {
    name: String,
    schedule: String,
    time_zone: String,
    all_volumes: bool,
    namespaces: Vec<String>,
    selector: String,
    metadata: bool,
    target: String,
    keep: Option<Keep>,
    keep_snapshots: Option<Keep>,
    freeze_filesystem: Option<bool>,
    paused: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Keep {
    last: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
}

impl From<Keep> for BackupRetention {
    fn from(Keep { last, hourly, daily, weekly, monthly }: Keep) -> Self {
        Self { last, hourly, daily, weekly, monthly }
    }
}

impl Target {
    fn checked(self) -> Result<BackupTarget, String> {
        let Self {
            name,
            url,
            endpoint,
            region,
            virtual_hosted,
            ambient_credentials,
            read_only,
            delete_delay,
            bandwidth,
        } = self;
        let mut target = BackupTarget {
            name,
            url,
            endpoint,
            region,
            virtual_hosted,
            ambient_credentials,
            read_only,
            managed: true,
            ..Default::default()
        };
        let delay = delete_delay
            .map_or(Ok(DELETE_DELAY_S), |text| cairn_units::parse_period(&text).map_err(|error| error.to_string()));
        let rate = bandwidth.map_or(Ok(0), |text| cairn_units::parse_rate(&text).map_err(|error| error.to_string()));
        let checked = delay.and_then(|delay| {
            (target.delete_delay_s, target.bandwidth) = (delay, rate?);
            check_target(&mut target)
        });
        checked.map_err(|problem| format!("target `{}`: {problem}", target.name)).map(|()| target)
    }
}

impl Policy {
    fn checked(self) -> Result<BackupPolicy, String> {
        let mut policy = BackupPolicy {
            name: self.name,
            schedule: self.schedule,
            time_zone: self.time_zone,
            all_volumes: self.all_volumes,
            namespaces: self.namespaces,
            selector: self.selector,
            metadata: self.metadata,
            target: self.target,
            backups: self.keep.map(Into::into),
            snapshots: self.keep_snapshots.map(Into::into),
            skip_freeze: self.freeze_filesystem == Some(false),
            paused: self.paused,
            managed: true,
            status: None,
        };
        check_policy(&mut policy, cairn_identity::now_s())
            .map_err(|problem| format!("policy `{}`: {problem}", policy.name))?;
        Ok(policy)
    }
}

/// A checked configuration file.
#[derive(Clone, Debug)]
pub struct Declared {
    targets: Vec<BackupTarget>,
    policies: Vec<BackupPolicy>,
}

impl Declared {
    /// Reads YAML with the lists `targets` and `policies`.
    ///
    /// # Errors
    /// The first entry that is invalid, and why.
    pub fn parse(text: &str) -> Result<Self, String> {
        let file: File =
            serde_yaml_ng::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())?;
        let targets = file.targets.into_iter().map(Target::checked).collect::<Result<_, _>>()?;
        Ok(Self { targets, policies: file.policies.into_iter().map(Policy::checked).collect::<Result<_, _>>()? })
    }

    /// Sets these, and removes the managed ones that are no longer listed. Those from the CLI stay.
    pub(crate) async fn apply(&self, meta: &MetaClient) -> Result<(), MetaError> {
        let state = meta.backup_state().await?;
        for old in
            state.policies.iter().filter(|old| old.managed && self.policies.iter().all(|new| new.name != old.name))
        {
            meta.change_backups(Change::RemovePolicy(old.name.clone())).await?;
        }
        let unlisted =
            || state.targets.iter().filter(|old| old.managed && self.targets.iter().all(|new| new.name != old.name));
        // First, because a renamed target has the location of its old name. Again at the end, once no policy uses it.
        for old in unlisted() {
            drop(remove_target(meta, &old.name).await);
        }
        for target in &self.targets {
            let adopted_clusters =
                state.target(&target.name).map(|old| old.adopted_clusters.clone()).unwrap_or_default();
            meta.change_backups(Change::SetTarget(BackupTarget { adopted_clusters, ..target.clone() })).await?;
        }
        for policy in &self.policies {
            meta.change_backups(Change::SetPolicy(policy.clone())).await?;
        }
        for old in unlisted() {
            if let Err(error) = remove_target(meta, &old.name).await {
                tracing::warn!(target = old.name, %error, "cannot remove a backup target that is no longer configured");
            }
        }
        Ok(())
    }
}

async fn remove_target(meta: &MetaClient, name: &str) -> Result<(), MetaError> {
    while meta.change_backups(Change::RemoveTarget(name.to_owned())).await?.more {}
    crate::delete_base_snapshots(meta, name).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_names_its_entry() {
        let valid = "targets: [{name: t, url: 's3://b', deleteDelay: 2d}]\n\
                     policies: [{name: p, schedule: '@daily', allVolumes: true, target: t, keep: {daily: 7}}]";
        let declared = Declared::parse(valid).unwrap();
        assert_eq!((declared.targets[0].delete_delay_s, declared.policies[0].backups.unwrap().daily), (172_800, 7));
        for (old, new, named) in
            [("2d", "soon", "target `t`"), ("@daily", "often", "policy `p`"), ("daily:", "dayly:", "dayly")]
        {
            assert!(Declared::parse(&valid.replace(old, new)).unwrap_err().contains(named), "{new}");
        }
    }
}
