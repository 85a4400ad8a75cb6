//! `cairn backup restore|wait`: chooses backups, creates volumes that read from them, and recreates their claims.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cairn_keys::Provider;
use cairn_meta_client::MetaClient;
use cairn_proto::backups::{HANDLE_PREFIX, is_id};
use cairn_proto::claim::{Claim, NAME_LABEL, NAMESPACE_LABEL};
use cairn_proto::meta::{self, BackupClaim, BackupInfo, Volume};
use cairn_types::VolumeId;
use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use super::{catalog, claims, failed};
use crate::admin::{KeyFile, Target, manifest, report, transfer, volume};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format, printable};
use crate::{duration, size};

const POLL: Duration = Duration::from_millis(500);

#[derive(Args)]
#[command(group = ArgGroup::new("what").required(true).args(["backups", "namespace", "all"]))]
pub(crate) struct Restore {
    /// Each a backup's id, or a volume's name or `pvc/NAMESPACE/NAME` for its newest good backup.
    backups: Vec<String>,
    /// The newest good backup of every claim in this namespace.
    #[arg(short, long)]
    namespace: Option<String>,
    /// The newest good backup of every claim and every other volume.
    #[arg(long)]
    all: bool,
    /// Choose among the backups up to this time, such as 2026-05-01T12:00:00Z.
    #[arg(long, value_name = "TIME")]
    before: Option<jiff::Timestamp>,
    /// Choose among the backups of this cluster; needed if several clusters have them.
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Choose among the backups in this target.
    #[arg(long)]
    target: Option<String>,
    /// For one backup: the new volume's name. Its claim is then restored only with --pvc.
    #[arg(long)]
    name: Option<String>,
    /// For one backup: the claim to create.
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = manifest::claim, conflicts_with = "to_namespace")]
    pvc: Option<manifest::Claim>,
    /// Create the claims in this namespace.
    #[arg(long, value_name = "NAMESPACE", value_parser = namespace)]
    to_namespace: Option<String>,
    /// Give the claims this StorageClass, and not the one that they had.
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<String>,
    /// The pool. By default the one with the original's name, or else the default pool.
    #[arg(long)]
    pool: Option<String>,
    /// Encrypt the volumes. Those that were encrypted are by default, with the key file's key.
    #[arg(long, value_name = "secret|vault")]
    encryption: Option<Provider>,
    #[command(flatten)]
    keys: KeyFile,
    /// Restore encrypted volumes without encryption.
    #[arg(long, conflicts_with = "encryption")]
    allow_unencrypted: bool,
    /// Restore a backup by its id although it is damaged. Reads of the damaged ranges fail.
    #[arg(long)]
    allow_damaged: bool,
    /// Print the PersistentVolumes and claims, and do not create them. That is the default without a kubeconfig.
    #[arg(long)]
    print: bool,
    /// Kubeconfig file; by default the one in --dir.
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// Wait until all data has been copied.
    #[arg(long)]
    wait: bool,
    /// Show what would be restored.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Wait {
    /// Each by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`. Without any, all that are being restored.
    volumes: Vec<String>,
    /// Give up after this long, with exit code 6.
    #[arg(long, value_name = "DURATION", value_parser = duration::timeout)]
    timeout: Option<u64>,
}

fn namespace(text: &str) -> Result<String, String> {
    manifest::claim(&format!("{text}/x"))
        .map(|claim| claim.namespace)
        .map_err(|_| "write lower-case letters, digits and `-`".to_owned())
}

/// What a series of backups is of. A claim stays the same when it gets another volume.
fn identity(backup: &BackupInfo) -> String {
    backup
        .claim
        .as_ref()
        .map_or_else(|| backup.volume_name.clone(), |claim| format!("pvc/{}/{}", claim.namespace, claim.name))
}

/// The newest good backup of each identity in `wanted`. Members of a volume group must fit together, so a group snapshot counts
/// only if `all` has a good backup of each member. Both lists have the oldest first.
fn newest<'a>(wanted: &[&'a BackupInfo], all: &[BackupInfo]) -> Result<Vec<&'a BackupInfo>, Failure> {
    let set_of =
        |backup: &BackupInfo| backup.group.as_ref().map(|group| (backup.cluster.clone(), group.snapshot_group));
    let mut good: BTreeMap<_, u32> = BTreeMap::new();
    all.iter()
        .filter(|backup| catalog::is_good(backup))
        .for_each(|backup| *good.entry(set_of(backup)).or_default() += 1);
    let mut chosen: BTreeMap<String, Option<&BackupInfo>> = BTreeMap::new();
    for backup in wanted {
        let is_usable = catalog::is_good(backup)
            && backup.group.as_ref().is_none_or(|group| good[&set_of(backup)] >= group.members);
        let entry = chosen.entry(identity(backup)).or_default();
        *entry = is_usable.then_some(*backup).or(*entry);
    }
    let unusable = |name: String| {
        failed(format!(
            "{} has only damaged backups, or those of an incomplete group; name one by its id",
            printable(&name)
        ))
    };
    chosen.into_iter().map(|(name, backup)| backup.ok_or_else(|| unusable(name))).collect()
}

async fn choose(client: &MetaClient, options: &Restore) -> Result<Vec<BackupInfo>, Failure> {
    let (ids, names): (Vec<&String>, Vec<&String>) =
        options.backups.iter().partition(|text| is_id(text.trim_start_matches(HANDLE_PREFIX)));
    let mut chosen = Vec::new();
    for id in ids {
        chosen.push(catalog::find(client, id).await?);
    }
    if chosen.iter().any(|backup| backup.volume == 0) {
        return Err(failed(
            "that is a backup of the metadata; write it to a file with `cairn backup bucket export`, for `cairn meta restore`",
        ));
    }
    if names.is_empty() && !chosen.is_empty() {
        return Ok(chosen);
    }
    let mut all = catalog::all(client, options.target.as_deref()).await?;
    all.retain(|backup| {
        backup.volume != 0
            && !backup.deleting
            && options.cluster.as_ref().is_none_or(|cluster| *cluster == backup.cluster)
            && options.before.is_none_or(|before| backup.created_at_s as i64 <= before.as_second())
    });
    let is_wanted = |backup: &&BackupInfo| {
        options.all
            || options.namespace.as_ref().is_some_and(|of| catalog::is_in(backup, of))
            || names.iter().any(|name| catalog::is_of(backup, name))
    };
    let wanted: Vec<&BackupInfo> = all.iter().filter(is_wanted).collect();
    let missing = names.iter().find(|name| !wanted.iter().any(|backup| catalog::is_of(backup, name)));
    if wanted.is_empty() || missing.is_some() {
        let of = missing
            .map(|name| format!(" of {name}"))
            .or(options.namespace.as_ref().map(|name| format!(" in the namespace {name}")));
        let message =
            format!("there is no backup{}; see `cairn backup ls` and `cairn backup target ls`", of.unwrap_or_default());
        return Err(Failure::new(Code::NotFound, message));
    }
    let clusters: BTreeSet<&str> = wanted.iter().map(|backup| backup.cluster.as_str()).collect();
    if clusters.len() > 1 {
        let clusters = printable(&Vec::from_iter(clusters).join(", "));
        return Err(failed(format!("several clusters have such backups; choose one with --cluster: {clusters}")));
    }
    chosen.extend(newest(&wanted, &all)?.into_iter().cloned());
    Ok(chosen)
}

/// One volume to create.
struct Plan {
    backup: BackupInfo,
    name: String,
    claim: Option<BackupClaim>,
    /// What an earlier run of the same command has created.
    existing: Option<Volume>,
}

impl Restore {
    fn claim_for(&self, backup: &BackupInfo) -> Option<BackupClaim> {
        let mut claim = match &self.pvc {
            Some(pvc) => BackupClaim {
                namespace: pvc.namespace.clone(),
                name: pvc.name.clone(),
                ..backup.claim.clone().unwrap_or_default()
            },
            None => backup.claim.clone().filter(|_| self.name.is_none())?,
        };
        claim.namespace = self.to_namespace.clone().unwrap_or(claim.namespace);
        claim.storage_class = self.storage_class.clone().unwrap_or(claim.storage_class);
        Some(claim)
    }

    /// The original's name if it is free, and otherwise one with a number.
    fn plan(&self, backup: BackupInfo, volumes: &[Volume], taken: &mut BTreeSet<String>) -> Result<Plan, Failure> {
        let claim = self.claim_for(&backup);
        let names = claim.as_ref().map(|claim| Claim { namespace: &claim.namespace, name: &claim.name });
        let stem = &backup.volume_name[..backup.volume_name.floor_char_boundary(100)];
        let is_earlier = |volume: &&Volume| {
            let has_name = self.name.as_ref().map_or(volume.name.starts_with(stem), |name| *name == volume.name);
            volume.source_backup == backup.id && Claim::of(&volume.labels) == names && has_name
        };
        let existing = volumes.iter().find(is_earlier).cloned();
        let mut candidates =
            [backup.volume_name.clone()].into_iter().chain((1..).map(|number| format!("{stem}-restored-{number}")));
        let name = match (&existing, &self.name) {
            (Some(volume), _) => volume.name.clone(),
            (None, Some(name)) if taken.contains(name) => {
                return Err(failed(format!("there is a volume {name} already; choose another name")));
            }
            (None, Some(name)) => name.clone(),
            (None, None) => candidates.find(|name| !taken.contains(name)).expect("the candidates never end"),
        };
        taken.insert(name.clone());
        Ok(Plan { backup, name, claim, existing })
    }

    async fn request(
        &self,
        client: &MetaClient,
        plan: &Plan,
        pools: &[String],
    ) -> Result<meta::CreateVolumeV2Request, Failure> {
        let (backup, mut labels) = (&plan.backup, plan.backup.labels.clone());
        // These describe the original's claim and how the CSI driver created it.
        labels.retain(|key, _| !key.starts_with("csi.storage.k8s.io/") && key != "csi.cairn.dev/source");
        labels.extend(plan.claim.iter().flat_map(|claim| {
            [(NAMESPACE_LABEL.into(), claim.namespace.clone()), (NAME_LABEL.into(), claim.name.clone())]
        }));
        let pool =
            self.pool.clone().or_else(|| pools.contains(&backup.pool).then(|| backup.pool.clone())).unwrap_or_default();
        let volume = meta::CreateVolumeRequest {
            name: plan.name.clone(),
            pool,
            labels,
            limits: backup.limits,
            ..Default::default()
        };
        let mut provider = self.encryption;
        if provider.is_none() && backup.encrypted && !self.allow_unencrypted {
            let store = self.keys.load(&format!(
                "{} was encrypted, and is restored so unless --allow-unencrypted",
                catalog::subject(backup)
            ))?;
            provider = Some(if store.has(Provider::Secret) { Provider::Secret } else { Provider::Vault });
        }
        let request = self.keys.create_request(client, volume, provider).await?;
        Ok(meta::CreateVolumeV2Request {
            backup: backup.id.clone(),
            allow_unencrypted: self.allow_unencrypted,
            allow_damaged: self.allow_damaged,
            ..request
        })
    }

    async fn kubernetes(&self, cluster: &Target, plans: &[Plan]) -> Result<Option<kube::Client>, Failure> {
        let scope =
            crate::kube::Scope { namespace: None, kubeconfig: self.kubeconfig.clone(), dir: cluster.dir.clone() };
        let has_api = self.kubeconfig.is_some() || (cluster.is_local() && cluster.dir.join("kubeconfig").exists());
        if self.print || !has_api || plans.iter().all(|plan| plan.claim.is_none()) {
            return Ok(None);
        }
        let client = crate::kube::client(&scope).await?.0;
        for (plan, claim) in plans.iter().filter_map(|plan| Some((plan, plan.claim.as_ref()?))) {
            claims::check_free(&client, claim, plan.existing.as_ref()).await?;
        }
        Ok(Some(client))
    }
}

fn describe(plan: &Plan) -> String {
    let claim =
        plan.claim.as_ref().map(|claim| format!(" for claim {}/{}", claim.namespace, claim.name)).unwrap_or_default();
    let (id, taken) = (&plan.backup.id, output::time(plan.backup.created_at_s));
    printable(&format!("volume {}{claim} from backup {id} of {taken} ({})", plan.name, size::show(plan.backup.size)))
}

fn to_json(plan: &Plan) -> Value {
    let claim = plan.claim.as_ref();
    json!({
        "backup": catalog::to_json(&plan.backup), "name": plan.name,
        "namespace": claim.map(|claim| &claim.namespace), "claim": claim.map(|claim| &claim.name),
    })
}

pub(super) async fn run(client: &MetaClient, options: &Restore, cluster: &Target) -> Outcome {
    let (backups, format) = (choose(client, options).await?, cluster.output);
    if backups.len() > 1 && (options.name.is_some() || options.pvc.is_some()) {
        return Err(failed(format!("--name and --pvc are for one backup, and these are {}", backups.len())));
    }
    let volumes = volume::all(client, meta::ListVolumesRequest::default()).await?;
    let mut taken = volumes.iter().map(|volume| volume.name.clone()).collect();
    let plans: Vec<Plan> =
        backups.into_iter().map(|backup| options.plan(backup, &volumes, &mut taken)).collect::<Result<_, _>>()?;
    let mut claimed = BTreeSet::new();
    if let Some(claim) = plans
        .iter()
        .filter_map(|plan| plan.claim.as_ref())
        .find(|claim| !claimed.insert((&claim.namespace, &claim.name)))
    {
        return Err(failed(printable(&format!(
            "two backups would become the claim {}/{}; restore one with --pvc",
            claim.namespace, claim.name
        ))));
    }
    let kubernetes = options.kubernetes(cluster, &plans).await?;
    let pools = client.list_pools(meta::ListPoolsRequest {}).await?.pools;
    let pools: Vec<String> = pools.into_iter().filter_map(|status| Some(status.pool?.name)).collect();
    let mut requests = Vec::new();
    for plan in &plans {
        requests.push(options.request(client, plan, &pools).await?);
    }
    if options.dry_run {
        let text: Vec<String> = plans.iter().map(|plan| format!("would restore {}", describe(plan))).collect();
        report::print(
            format,
            json!({"restored": plans.iter().map(to_json).collect::<Vec<_>>()}),
            &[report::dry_run(true)],
            &text.join("\n"),
        );
        return Ok(());
    }
    // Standard output has only the manifests or the JSON, if there are any.
    let prints_manifests = kubernetes.is_none() && plans.iter().any(|plan| plan.claim.is_some());
    let mut say = |line: String| {
        if prints_manifests || format.is_structured() { eprintln!("{line}") } else { println!("{line}") }
    };
    let (scope, mut restored, mut ids) = (cairn_csi::handle_scope(client).await?, Vec::new(), Vec::new());
    for (plan, request) in plans.iter().zip(requests) {
        let volume = client.create_volume_v2(request).await?.volume.unwrap_or_default();
        say(format!("{} {}", if plan.existing.is_some() { "already restored" } else { "restored" }, describe(plan)));
        let objects: Vec<Value> =
            plan.claim.iter().flat_map(|claim| claims::objects(&volume, scope.volume(volume.id), claim)).collect();
        match kubernetes.as_ref().zip(plan.claim.as_ref()) {
            Some((kubernetes, claim)) => claims::apply(kubernetes, &claim.namespace, &objects, &mut say).await?,
            None if !format.is_structured() => {
                objects.iter().for_each(|object| print!("{}", manifest::document(object)))
            }
            None => {}
        }
        let mut entry = to_json(plan);
        (entry["volume"], entry["manifests"]) = (volume::to_json(&volume), objects.into());
        restored.push(entry);
        ids.push(volume.id);
    }
    if options.wait {
        until_restored(client, &ids, None).await?;
    } else {
        say("the volumes can be used now; their data is copied in the background (`cairn backup wait`)".to_owned());
    }
    if format.is_structured() {
        format.print(&json!({"restored": restored, "dry_run": false}));
    }
    Ok(())
}

/// Errors are shown as they come. The copy is retried, so they do not end the wait.
async fn until_restored(client: &MetaClient, ids: &[u64], timeout_s: Option<u64>) -> Outcome {
    let (bar, began, mut serial, mut shown) = (transfer::bar(1, "copied"), Instant::now(), 0, BTreeSet::new());
    loop {
        let state = client.backup_state_after(serial, POLL).await?;
        let left: Vec<_> =
            state.restores.iter().filter(|volume| ids.contains(&volume.id) && volume.trashed.is_none()).collect();
        let mut left_bytes = 0;
        for (volume, source) in left.iter().filter_map(|volume| Some((volume, volume.backup_source.as_ref()?))) {
            left_bytes += source.size - source.restored_through;
            let idle =
                state.live_lease(&source.target).is_none().then(|| "no backup worker serves its target".to_owned());
            if let Some(error) = idle
                .or(Some(source.error.clone()))
                .filter(|error| !error.is_empty() && shown.insert((volume.id, error.clone())))
            {
                bar.suspend(|| eprintln!("volume {} waits: {error}", volume.name));
            }
        }
        bar.set_length(bar.length().unwrap_or(1).max(left_bytes));
        bar.set_position(bar.length().unwrap_or(1) - left_bytes);
        if left.is_empty() {
            bar.finish_and_clear();
            return Ok(());
        }
        if timeout_s.is_some_and(|timeout_s| began.elapsed().as_secs() >= timeout_s) {
            return Err(Failure::new(
                Code::Unfinished,
                format!("{} of {} volumes is still being copied", size::show(left_bytes), left.len()),
            ));
        }
        serial = state.serial;
    }
}

pub(super) async fn wait(client: &MetaClient, options: &Wait, format: Format) -> Outcome {
    let mut ids = Vec::new();
    for name in &options.volumes {
        ids.push(volume::find(client, name).await?.id);
    }
    if ids.is_empty() {
        ids.extend(
            client
                .backup_state()
                .await?
                .restores
                .iter()
                .filter(|volume| volume.trashed.is_none())
                .map(|volume| volume.id),
        );
    }
    until_restored(client, &ids, options.timeout).await?;
    let mut volumes = Vec::new();
    for id in ids {
        volumes.push(volume::to_json(&client.volume(VolumeId(id)).await?));
    }
    report::print(
        format,
        json!({"volumes": volumes}),
        &[],
        if options.volumes.is_empty() { "no volume is being restored" } else { "all data has been copied" },
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(id: &str, group: u64) -> BackupInfo {
        let group = (group != 0).then(|| meta::BackupGroup { snapshot_group: group, members: 2, ..Default::default() });
        let damage = if id.ends_with('!') { "lost" } else { "" }.to_owned();
        BackupInfo { id: id.into(), volume_name: id[..1].into(), group, damage, ..Default::default() }
    }

    fn chosen(all: &[BackupInfo]) -> Result<String, String> {
        let chosen = newest(&Vec::from_iter(all), all).map_err(|failure| failure.message)?;
        Ok(chosen.iter().map(|backup| backup.id.as_str()).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_group_is_restored_from_its_newest_complete_snapshot() {
        let all = [("a1", 1), ("b1", 1), ("c1", 0), ("a2", 2), ("b2!", 2), ("c2", 0), ("a3", 3), ("c3!", 0)];
        assert_eq!(chosen(&all.map(|(id, group)| backup(id, group))).unwrap(), "a1 b1 c2");
        assert!(chosen(&[backup("a1", 0), backup("b1!", 0)]).unwrap_err().starts_with("b has only damaged"));
    }
}
