//! `cairn snapshot create|ls|info|rm`.

use cairn_csi::handle_scope;
use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_types::Feature;
use cairn_types::handle::Handle;
pub(super) use cairn_view::volume::snapshot_state as word;
use clap::Subcommand;
use serde_json::{Value, json};

use super::{Target, claims, report, volume};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::size;

/// Subcommands of `cairn snapshot`.
#[derive(Subcommand)]
pub(crate) enum SnapshotVerb {
    /// Take a snapshot. It contains every write acknowledged before it and none issued after. The volume may be in use.
    Create {
        /// Snapshot name, unique within its volume. Without --volume, write `VOLUME@NAME`.
        name: String,
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        #[arg(long)]
        volume: Option<String>,
        /// Do not flush and freeze a mounted filesystem first: the snapshot is crash-consistent.
        #[arg(long)]
        no_freeze: bool,
    },
    /// List snapshots.
    Ls {
        /// List only the snapshots of this volume, as with --volume.
        #[arg(value_name = "VOLUME", conflicts_with = "volume")]
        of: Option<String>,
        /// List only the snapshots of this volume, by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        #[arg(long)]
        volume: Option<String>,
    },
    /// Show a snapshot.
    Info {
        /// `VOLUME@NAME`, `pvc/NAMESPACE/CLAIM@NAME`, `id:NUMBER`, or a name that only one snapshot has.
        snapshot: String,
    },
    /// Delete a snapshot. Its clones are not affected.
    Rm {
        /// `VOLUME@NAME`, `pvc/NAMESPACE/CLAIM@NAME`, `id:NUMBER`, or a name that only one snapshot has.
        snapshot: String,
        /// Show what would be deleted without deleting it.
        #[arg(long)]
        dry_run: bool,
    },
}

pub(crate) async fn run(verb: SnapshotVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        SnapshotVerb::Create { name, volume, no_freeze } => {
            let (volume, name) = match volume {
                Some(volume) => (volume::find(&client, &volume).await?, name),
                None => split_new_name(&client, &name).await?,
            };
            let volume = Some(volume::by_id(volume.id));
            let snapshot =
                Some(meta::CreateSnapshotRequest { mutation: None, name, volume, labels: Default::default() });
            let request = meta::CreateSnapshotV2Request {
                snapshot,
                name_per_volume: true,
                skip_freeze: no_freeze,
                mutation: None,
            };
            let reply = create(&client, request).await?;
            let verb = if reply.existed { "exists already" } else { "taken" };
            let snapshot =
                reply.snapshot.ok_or_else(|| Failure::new(Code::Failed, "the reply contains no snapshot"))?;
            let (name, size) = (&snapshot.name, size::show(snapshot.size));
            let text = format!("snapshot {name} {verb}: of volume {}, {size}", snapshot.volume_name);
            report::print(target.output, to_json(&snapshot), &[], &text);
            Ok(())
        }
        SnapshotVerb::Ls { of, volume } => {
            list(&client, &all(&client, volume.or(of).as_deref()).await?, target.output).await
        }
        SnapshotVerb::Info { snapshot } => {
            let snapshot = find(&client, &snapshot).await?;
            info(&snapshot, handle_scope(&client).await?.snapshot(snapshot.id), target.output)
        }
        SnapshotVerb::Rm { snapshot, dry_run } => remove(&client, &snapshot, dry_run, target.output).await,
    }
}

/// Takes a snapshot, and warns if a mounted filesystem could not be frozen for it.
pub(super) async fn create(
    client: &MetaClient,
    request: meta::CreateSnapshotV2Request,
) -> Result<meta::CreateSnapshotReply, Failure> {
    let error = match client.create_snapshot_v2(request).await {
        Ok(reply) => {
            reply.snapshot.iter().for_each(warn_if_not_frozen);
            return Ok(reply);
        }
        Err(error) => error,
    };
    let name_taken = error.code() == tonic::Code::AlreadyExists;
    let mut failure = Failure::from(error);
    if name_taken && !client.map_once().await?.allows(Feature::SnapshotNamesPerVolume) {
        failure.message += "; after `cairn upgrade finalize`, snapshots of different volumes may have the same name";
    }
    Err(failure)
}

pub(super) fn warn_if_not_frozen(snapshot: &meta::Snapshot) {
    if let Some(warning) = freeze_warning(snapshot) {
        eprintln!("{warning}");
    }
}

fn freeze_warning(snapshot: &meta::Snapshot) -> Option<String> {
    let freeze = snapshot.freeze.as_ref().filter(|freeze| freeze.outcome() == meta::FreezeOutcome::Failed)?;
    Some(format!(
        "warning: the filesystem on volume {} could not be frozen ({}), so snapshot {} is crash-consistent and may lack \
         writes that were not synced; run `sync` on its node and take another",
        snapshot.volume_name, freeze.error, snapshot.name
    ))
}

/// What was done about a mounted filesystem; `None` if no node reported on it.
fn freeze_outcome(snapshot: &meta::Snapshot) -> Option<&'static str> {
    match snapshot.freeze.as_ref().map(meta::Freeze::outcome) {
        Some(meta::FreezeOutcome::Frozen) => Some("frozen"),
        Some(meta::FreezeOutcome::NotMounted) => Some("not-mounted"),
        Some(meta::FreezeOutcome::Failed) => Some("failed"),
        Some(meta::FreezeOutcome::Unspecified) | None => snapshot.skip_freeze.then_some("skipped"),
    }
}

fn freeze_error(snapshot: &meta::Snapshot) -> Option<&str> {
    snapshot.freeze.as_ref().map(|freeze| freeze.error.as_str()).filter(|error| !error.is_empty())
}

/// The volume and the name in `VOLUME@NAME`, for a snapshot that does not exist yet. Both may contain `@`.
async fn split_new_name(client: &MetaClient, text: &str) -> Result<(meta::Volume, String), Failure> {
    let (mut found, mut missing) = (Vec::new(), None);
    for (at, _) in text.match_indices('@') {
        match volume::find(client, &text[..at]).await {
            Ok(volume) => found.push((volume, text[at + 1..].to_owned())),
            Err(failure) if failure.code == Code::Unreachable => return Err(failure),
            Err(failure) => missing = missing.or(Some(failure)),
        }
    }
    if let [(one, _), (other, _), ..] = &found[..] {
        let message =
            format!("`{text}` can mean volume {} or {}; give the name alone, and --volume", one.name, other.name);
        return Err(Failure::new(Code::Failed, message));
    }
    found.pop().ok_or_else(|| missing.unwrap_or_else(|| missing_volume()))
}

/// Exits as clap does for a missing argument.
fn missing_volume() -> ! {
    let message = "the snapshot's volume is missing; write VOLUME@NAME, or give --volume <VOLUME>\n";
    clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, message).exit()
}

pub(super) fn by_id(id: u64) -> meta::SnapshotRef {
    meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(id)) }
}

fn by_name(name: &str) -> meta::SnapshotRef {
    meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Name(name.to_owned())) }
}

/// The snapshot in `text`, which is `claim@name`. As for a volume, `text` may also be a name, and only one may match.
async fn of_claim(client: &MetaClient, text: &str, claim: &str, name: &str) -> Result<meta::SnapshotRef, Failure> {
    let literal = match client.get_snapshot(meta::GetSnapshotRequest { snapshot: Some(by_name(text)) }).await {
        Ok(reply) => reply.snapshot.map(|snapshot| snapshot.id),
        Err(error) if error.is_not_found() || error.code() == tonic::Code::PermissionDenied => None,
        Err(error) => return Err(error.into()),
    };
    let own = async {
        let volume = claims::find(client, claim).await?;
        named(client, &volume, &[name]).await?.ok_or_else(|| not_of(&volume, name))
    };
    match (own.await, literal) {
        (Ok(own), Some(id)) if own != by_id(id) => {
            let message = format!(
                "`{text}` is also the name of snapshot id:{id}; select one with id:NUMBER from `cairn snapshot ls`"
            );
            Err(Failure::new(Code::Failed, message))
        }
        (Err(failure), Some(id)) if failure.code == Code::NotFound => Ok(by_id(id)),
        (own, _) => own,
    }
}

/// A snapshot by `id:NUMBER`, `id:NUMBER@NAME` (the volume's number), `pvc/NAMESPACE/CLAIM@NAME`, `VOLUME@NAME` or `NAME`.
/// The metadata service resolves the last two.
pub(super) async fn reference(client: &MetaClient, text: &str) -> Result<meta::SnapshotRef, Failure> {
    if let Some((claim, name)) = claims::split_snapshot(text) {
        return of_claim(client, text, claim, name).await;
    }
    match (text.strip_prefix("id:"), text.split_once('@')) {
        (None, _) => Ok(by_name(text)),
        (Some(id), None) => Ok(by_id(super::ids::number(id, "snapshot")?)),
        (Some(_), Some((volume, name))) => {
            let volume = volume::find(client, volume).await?;
            named(client, &volume, &[name]).await?.ok_or_else(|| not_of(&volume, name))
        }
    }
}

/// Like [`reference`], for a command that names the volume: a plain name means that volume's snapshot. The caller checks
/// that a snapshot which is given in another way belongs to the volume.
pub(super) async fn reference_in(
    client: &MetaClient,
    volume: &meta::Volume,
    text: &str,
) -> Result<meta::SnapshotRef, Failure> {
    if text.starts_with("id:") {
        return reference(client, text).await;
    }
    let names: Vec<&str> = [text].into_iter().chain(without_volume(text, volume)).collect();
    if let Some(own) = named(client, volume, &names).await? {
        return Ok(own);
    }
    match find(client, text).await {
        Ok(foreign) => Ok(by_id(foreign.id)),
        Err(failure) if failure.code == Code::Unreachable => Err(failure),
        Err(_) => Err(not_of(volume, text)),
    }
}

/// `NAME`, if `text` is `VOLUME@NAME` for this volume.
pub(super) fn without_volume<'a>(text: &'a str, volume: &meta::Volume) -> Option<&'a str> {
    let of_claim = || claims::split_snapshot(text).filter(|(claim, _)| claims::is_claim_of(claim, volume));
    text.strip_prefix(&volume.name).and_then(|rest| rest.strip_prefix('@')).or_else(|| Some(of_claim()?.1))
}

/// The volume's snapshot with the first of these names that one has.
async fn named(
    client: &MetaClient,
    volume: &meta::Volume,
    names: &[&str],
) -> Result<Option<meta::SnapshotRef>, Failure> {
    let own = usable(client, volume).await?;
    Ok(names.iter().find_map(|name| own.iter().find(|snapshot| snapshot.name == *name)).map(|found| by_id(found.id)))
}

fn not_of(volume: &meta::Volume, name: &str) -> Failure {
    let volume = &volume.name;
    let message =
        format!("there is no snapshot `{name}` of volume {volume}; see `cairn snapshot ls --volume {volume}`");
    Failure::new(Code::NotFound, message)
}

/// The volume's snapshots, without those that are being deleted.
pub(super) async fn usable(client: &MetaClient, volume: &meta::Volume) -> Result<Vec<meta::Snapshot>, Failure> {
    let mut snapshots = all(client, Some(&format!("id:{}", volume.id))).await?;
    snapshots.retain(|snapshot| snapshot.phase() != meta::SnapshotPhase::Going);
    Ok(snapshots)
}

pub(super) async fn find(client: &MetaClient, name: &str) -> Result<meta::Snapshot, Failure> {
    let request = meta::GetSnapshotRequest { snapshot: Some(reference(client, name).await?) };
    let snapshot = client.get_snapshot(request).await?.snapshot;
    snapshot.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no snapshot {name}")))
}

pub(super) async fn all(client: &MetaClient, volume: Option<&str>) -> Result<Vec<meta::Snapshot>, Failure> {
    let volume = match volume {
        Some(volume) => Some(volume::reference(client, volume).await?),
        None => None,
    };
    let mut snapshots = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = meta::ListSnapshotsRequest { page_size: 500, page_token, volume: volume.clone() };
        let page = client.list_snapshots(request).await?;
        snapshots.extend(page.snapshots);
        if page.next_page_token.is_empty() {
            return Ok(snapshots);
        }
        page_token = page.next_page_token;
    }
}

pub(super) async fn delete(client: &MetaClient, id: u64) -> Outcome {
    client.delete_snapshot(meta::DeleteSnapshotRequest { mutation: None, snapshot: Some(by_id(id)) }).await?;
    Ok(())
}

async fn remove(client: &MetaClient, name: &str, dry_run: bool, format: Format) -> Outcome {
    let snapshot = find(client, name).await?;
    let text = if dry_run {
        let kept = match snapshot.children {
            0 => String::new(),
            children => format!("\nits data would stay for {children} clones and snapshots of clones"),
        };
        format!("would delete snapshot {} of volume {}{kept}", snapshot.name, snapshot.volume_name)
    } else {
        delete(client, snapshot.id).await?;
        format!("snapshot {} deleted", snapshot.name)
    };
    report::print(format, to_json(&snapshot), &[report::dry_run(dry_run)], &text);
    Ok(())
}

pub(super) fn to_json(snapshot: &meta::Snapshot) -> Value {
    json!({
        "id": snapshot.id, "name": snapshot.name, "volume": snapshot.volume, "volume_name": snapshot.volume_name,
        "pool": snapshot.pool_name, "size": snapshot.size, "created_at_s": snapshot.created_at_s,
        "state": word(snapshot), "labels": snapshot.labels, "children": snapshot.children,
        "group": if snapshot.group == 0 { Value::Null } else { snapshot.group.into() },
        "encrypted": snapshot.key_id != 0,
        "sector_size": snapshot.sector_bytes(), "freeze": freeze_outcome(snapshot), "freeze_error": freeze_error(snapshot),
    })
}

async fn list(client: &MetaClient, snapshots: &[meta::Snapshot], format: Format) -> Outcome {
    if format.is_structured() {
        let scope = handle_scope(client).await?;
        let entry = |snapshot| volume::with_handle(to_json(snapshot), scope.snapshot(snapshot.id));
        format.print(&snapshots.iter().map(entry).collect::<Vec<_>>());
        return Ok(());
    }
    let rows = snapshots.iter().map(|snapshot| {
        vec![
            snapshot.name.clone(),
            snapshot.id.to_string(),
            snapshot.volume_name.clone(),
            size::show(snapshot.size),
            word(snapshot).to_owned(),
            snapshot.children.to_string(),
            snapshot.pool_name.clone(),
            output::time(snapshot.created_at_s),
            freeze_outcome(snapshot).unwrap_or("-").to_owned(),
            if snapshot.group == 0 { "-".to_owned() } else { format!("id:{}", snapshot.group) },
        ]
    });
    let heading = ["SNAPSHOT", "ID", "VOLUME", "SIZE", "STATE", "CHILDREN"];
    format.table(&heading, &["POOL", "CREATED", "FREEZE", "GROUP"], rows);
    Ok(())
}

fn info(snapshot: &meta::Snapshot, handle: Handle, format: Format) -> Outcome {
    if format.is_structured() {
        format.print(&volume::with_handle(to_json(snapshot), handle));
        return Ok(());
    }
    println!("name        {}", snapshot.name);
    println!("id          {}", snapshot.id);
    println!("handle      {handle}");
    println!("volume      {} (id:{})", snapshot.volume_name, snapshot.volume);
    println!("size        {} ({} bytes)", size::show(snapshot.size), snapshot.size);
    println!("sector size {}", snapshot.sector_bytes());
    println!("pool        {}", snapshot.pool_name);
    println!("created     {}", output::time(snapshot.created_at_s));
    println!("state       {}", word(snapshot));
    if let Some(outcome) = freeze_outcome(snapshot) {
        println!(
            "freeze      {outcome}{}",
            freeze_error(snapshot).map(|error| format!(": {error}")).unwrap_or_default()
        );
    }
    println!("children    {}", snapshot.children);
    if snapshot.group != 0 {
        println!("group       id:{}", snapshot.group);
    }
    for (key, value) in &snapshot.labels {
        println!("label       {key}={value}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_freeze_gives_a_warning() {
        let with = |outcome: meta::FreezeOutcome, error: &str| meta::Snapshot {
            freeze: Some(meta::Freeze { outcome: outcome.into(), error: error.into() }),
            ..meta::Snapshot::default()
        };
        let failed = with(meta::FreezeOutcome::Failed, "timed out");
        assert!(
            freeze_warning(&failed)
                .is_some_and(|text| text.contains("(timed out)") && text.contains("crash-consistent"))
        );
        assert_eq!(to_json(&failed)["freeze_error"], "timed out");
        let others = [
            (with(meta::FreezeOutcome::Frozen, ""), json!("frozen")),
            (with(meta::FreezeOutcome::NotMounted, ""), json!("not-mounted")),
            (meta::Snapshot { skip_freeze: true, ..meta::Snapshot::default() }, json!("skipped")),
            (meta::Snapshot::default(), Value::Null),
        ];
        for (snapshot, outcome) in others {
            assert_eq!((freeze_warning(&snapshot), &to_json(&snapshot)["freeze"]), (None, &outcome));
        }
    }
}
