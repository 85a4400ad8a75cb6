//! `cairn volume du|diff|export|import|rollback|flatten|move|rekey`: commands that scan or copy whole volumes.
//!
//! A command that writes attaches the volume exclusively until it ends, and refuses a volume that is in use. Flatten, move and
//! rekey are the exceptions: the attached node does them. A command that only reads uses a snapshot.

mod attachment;
pub(super) mod bench;
pub(super) mod files;
pub(crate) mod frames;
mod import;
mod in_use;
mod rekey;
mod relocation;

use std::pin::pin;

use cairn_client::Holding;
use cairn_meta_client::MetaClient;
use cairn_proto::meta;
use cairn_transfer::{Blocks, Extent, Header, Since, TransferError};
use cairn_types::{BLOCK_SIZE, SnapId};
use clap::Args;
use futures::TryStreamExt as _;
use serde_json::json;

use self::attachment::{Attached, Cluster};
pub(super) use self::attachment::{bar, unless_interrupted};
use self::files::Output;
use super::volume::{all, find, to_json};
use super::{KeyFile, Target, report, snapshot};
use crate::failure::{Code, Failure, Outcome};
use crate::output;
use crate::size;

pub(crate) use attachment::release_commands;
pub(crate) use import::{Import, import};
pub(crate) use rekey::{Rekey, rekey};
pub(crate) use relocation::{Move, relocate};

/// Flags of `cairn volume export`.
#[derive(Args)]
pub(crate) struct Export {
    /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volume: String,
    /// Output file, which must not exist; `-` for standard output.
    file: String,
    /// Export this snapshot. By default the current content is exported through a temporary snapshot.
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Export only the changes since this older snapshot, as a diff.
    #[arg(long, value_name = "SNAPSHOT")]
    from: Option<String>,
    /// Export everything in the diff format, which omits zeros and records the snapshot's name.
    #[arg(long)]
    diff: bool,
    /// Do not flush and freeze a mounted filesystem for the temporary snapshot.
    #[arg(long, conflicts_with = "snapshot")]
    no_freeze: bool,
    /// Send the export to `kubectl cairn`, which writes the file.
    #[arg(long, hide = true)]
    framed: bool,
}

/// Flags of `cairn volume diff`.
#[derive(Args)]
pub(crate) struct Diff {
    /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volume: String,
    /// Show changes since this snapshot. By default show all ranges that have data.
    #[arg(long, value_name = "SNAPSHOT")]
    from: Option<String>,
    /// Show changes up to this snapshot. By default up to the current content.
    #[arg(long, value_name = "SNAPSHOT")]
    to: Option<String>,
}

/// Flags of `cairn volume rollback`.
#[derive(Args)]
pub(crate) struct Rollback {
    /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volume: String,
    /// Snapshot to roll back to. It is kept.
    #[arg(long, value_name = "SNAPSHOT")]
    to: String,
    /// Show how much would be written without writing it.
    #[arg(long)]
    dry_run: bool,
}

/// Flags of `cairn volume flatten`.
#[derive(Args)]
pub(crate) struct Flatten {
    /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    volume: String,
    /// Show how much would be copied without copying it.
    #[arg(long)]
    dry_run: bool,
}

fn failed(error: TransferError) -> Failure {
    Failure::new(Code::Failed, error.to_string())
}

/// Looks up a complete snapshot of this volume.
async fn snapshot_of(
    client: &MetaClient,
    volume: &meta::Volume,
    name: &str,
) -> Result<meta::GetSnapshotReply, Failure> {
    let request = meta::GetSnapshotRequest { snapshot: Some(snapshot::reference_in(client, volume, name).await?) };
    let reply = client.get_snapshot(request).await?;
    let shown = reply.snapshot.clone().unwrap_or_default();
    if shown.volume != volume.id {
        let message = format!("`{name}` is a snapshot of volume {}, not of {}", shown.volume_name, volume.name);
        return Err(Failure::new(Code::Failed, message));
    }
    if shown.phase() != meta::SnapshotPhase::Ready {
        return Err(Failure::new(Code::Failed, format!("snapshot `{name}` is not complete; try again in a moment")));
    }
    Ok(reply)
}

fn id_of(reply: &meta::GetSnapshotReply) -> SnapId {
    SnapId(reply.snapshot.as_ref().map_or(0, |snapshot| snapshot.id))
}

/// Checks that `from` is older than `to`.
fn in_order(from: Option<&meta::GetSnapshotReply>, to: Option<&meta::GetSnapshotReply>) -> Outcome {
    match (from, to) {
        (Some(from), Some(to)) if id_of(from) >= id_of(to) => {
            let name = |reply: &meta::GetSnapshotReply| reply.snapshot.clone().unwrap_or_default().name;
            let message = format!("snapshot `{}` is not older than `{}`", name(from), name(to));
            Err(Failure::new(Code::Failed, message))
        }
        _ => Ok(()),
    }
}

fn since(from: Option<&meta::GetSnapshotReply>, parents: bool) -> Since {
    from.map_or(Since::Ever { parents }, |reply| Since::Snapshot(id_of(reply)))
}

async fn collect(volume: &dyn Blocks, since: Since) -> Result<Vec<Extent>, Failure> {
    let mut extents: Vec<Extent> = Vec::new();
    let mut all = pin!(cairn_transfer::extents(volume, since));
    while let Some(extent) = all.try_next().await.map_err(failed)? {
        match extents.last_mut().filter(|last| last.data == extent.data && last.offset + last.len == extent.offset) {
            Some(last) => last.len += extent.len,
            None => extents.push(extent),
        }
    }
    Ok(extents)
}

fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().filter(|extent| extent.data).map(|extent| extent.len).sum()
}

// ------------------------------------------------------------------------------------------------------------------- du

/// Space used by one volume or snapshot.
struct Usage {
    volume: String,
    snapshot: Option<String>,
    size: u64,
    used: u64,
}

impl Usage {
    fn to_json(&self) -> serde_json::Value {
        json!({ "volume": self.volume, "snapshot": self.snapshot, "size": self.size, "used": self.used })
    }
}

/// Prints how much data each volume and each of its snapshots has of its own.
pub(crate) async fn du(names: &[String], target: &Target) -> Outcome {
    let cluster = Cluster::new(target.connect()?.0);
    let volumes = match names {
        [] => all(&cluster.client, meta::ListVolumesRequest::default()).await?,
        names => {
            let mut volumes = Vec::new();
            for name in names {
                volumes.push(find(&cluster.client, name).await?);
            }
            volumes
        }
    };
    let mut rows = Vec::new();
    for volume in &volumes {
        let mut before = None;
        for taken in snapshot::all(&cluster.client, Some(&format!("id:{}", volume.id))).await? {
            if taken.phase() != meta::SnapshotPhase::Ready {
                continue;
            }
            let reply = snapshot_of(&cluster.client, volume, &format!("id:{}", taken.id)).await?;
            let view = cluster.open(&Holding::of_snapshot(&reply)?);
            let used = bytes_of(&collect(&view, since(before.as_ref(), false)).await?);
            rows.push(Usage { volume: volume.name.clone(), snapshot: Some(taken.name), size: taken.size, used });
            before = Some(reply);
        }
        let used = match cluster.look_at(volume).await? {
            Some(view) => bytes_of(&collect(&view, since(before.as_ref(), false)).await?),
            None => 0,
        };
        rows.push(Usage { volume: volume.name.clone(), snapshot: None, size: volume.size, used });
    }
    if target.output.is_structured() {
        target.output.print(&rows.iter().map(Usage::to_json).collect::<Vec<_>>());
        return Ok(());
    }
    let total = rows.iter().map(|row| row.used).sum::<u64>();
    let row =
        |row: Usage| vec![row.volume, row.snapshot.unwrap_or_default(), size::show(row.size), size::show(row.used)];
    let lines = rows.into_iter().map(row);
    let last = vec!["(total)".to_owned(), String::new(), String::new(), size::show(total)];
    output::table(&["VOLUME", "SNAPSHOT", "SIZE", "USED"], lines.chain([last]));
    Ok(())
}

// ----------------------------------------------------------------------------------------------------------------- diff

/// Prints the ranges that changed between two snapshots, or since one.
pub(crate) async fn diff(options: &Diff, target: &Target) -> Outcome {
    let cluster = Cluster::new(target.connect()?.0);
    let volume = find(&cluster.client, &options.volume).await?;
    let from = cluster.snapshot(&volume, options.from.as_deref()).await?;
    let to = cluster.snapshot(&volume, options.to.as_deref()).await?;
    in_order(from.as_ref(), to.as_ref())?;
    let view = match &to {
        Some(reply) => Some(cluster.open(&Holding::of_snapshot(reply)?)),
        None => match cluster.look_at(&volume).await? {
            // A clone that was never attached has exactly its parent's content.
            None if from.is_none() => cluster.parent_of(&volume).await?,
            view => view,
        },
    };
    let extents = match &view {
        Some(view) => collect(view, since(from.as_ref(), true)).await?,
        None => Vec::new(),
    };
    let word = |extent: &Extent| if extent.data { "data" } else { "zero" };
    if target.output.is_structured() {
        let row = |extent: &Extent| json!({"offset": extent.offset, "length": extent.len, "type": word(extent)});
        target.output.print(&extents.iter().map(row).collect::<Vec<_>>());
        return Ok(());
    }
    let rows =
        extents.iter().map(|extent| vec![extent.offset.to_string(), extent.len.to_string(), word(extent).into()]);
    output::table(&["OFFSET", "LENGTH", "TYPE"], rows);
    Ok(())
}

// --------------------------------------------------------------------------------------------------------------- export

/// Writes a volume or one of its snapshots to a file.
pub(crate) async fn export(options: &Export, target: &Target, keys: &KeyFile) -> Outcome {
    let cluster = Cluster::with_keys(target.connect()?.0, keys);
    let volume = find(&cluster.client, &options.volume).await?;
    let from = cluster.snapshot(&volume, options.from.as_deref()).await?;
    let mut out = if options.framed { Output::framed() } else { Output::create(&options.file).await? };
    let mut temporary = None;
    let written = async {
        let name = match &options.snapshot {
            Some(name) => name.clone(),
            None => format!("id:{}", temporary.insert(cluster.take_temporary(&volume, options.no_freeze).await?)),
        };
        let view = snapshot_of(&cluster.client, &volume, &name).await?;
        in_order(from.as_ref(), Some(&view))?;
        let source = cluster.read_snapshot(&view).await?;
        let progress = bar(Blocks::size(&source), "exported");
        let mut on_progress = |at| progress.set_position(at);
        let shown = view.snapshot.clone().unwrap_or_default();
        let sector_size = shown.sector_bytes();
        if from.is_some() || options.diff {
            let name = |reply: &meta::GetSnapshotReply| reply.snapshot.clone().map(|snapshot| snapshot.name);
            let (from_name, to) = (from.as_ref().and_then(name), Some(shown.name).filter(|_| temporary.is_none()));
            let header = Header { from: from_name, to, size: shown.size };
            let since = since(from.as_ref(), true);
            let whole = cairn_transfer::export_diff(&source, since, &header, &mut out, &mut on_progress);
            unless_interrupted(whole).await?.map_err(failed)?;
        } else {
            unless_interrupted(cairn_transfer::export_raw(&source, &mut out, &mut on_progress))
                .await?
                .map_err(failed)?;
        }
        progress.finish_and_clear();
        Ok((shown.size, sector_size))
    };
    let written: Result<(u64, u32), Failure> = written.await;
    let (file, ended) = (options.file.as_str(), out.end(written.is_ok()).await);
    if let Some(id) = temporary
        && let Err(failure) = snapshot::delete(&cluster.client, id).await
    {
        eprintln!("warning: the temporary snapshot was not deleted ({failure}); run `cairn snapshot rm id:{id}`");
    }
    let ((size, sector_size), bytes) = (written?, ended?);
    if sector_size != BLOCK_SIZE {
        eprintln!("an export does not record the sector size; import this one with --sector-size {sector_size}");
    }
    if file != "-" && target.output.is_structured() {
        let name = &volume.name;
        target
            .output
            .print(&json!({ "volume": name, "file": file, "size": size, "bytes": bytes, "sector_size": sector_size }));
    } else if file != "-" {
        println!("volume {} exported to {file}: {} of {}", volume.name, size::show(bytes), size::show(size));
    }
    Ok(())
}

// --------------------------------------------------------------------------------------------- rollback, flatten

/// Rolls a volume back to a snapshot.
pub(crate) async fn rollback(options: &Rollback, target: &Target, keys: &KeyFile) -> Outcome {
    let cluster = Cluster::with_keys(target.connect()?.0, keys);
    let volume = find(&cluster.client, &options.volume).await?;
    let taken = snapshot_of(&cluster.client, &volume, &options.to).await?;
    let name = taken.snapshot.clone().unwrap_or_default().name;
    if options.dry_run {
        let changed = match cluster.look_at(&volume).await? {
            Some(view) => collect(&view, Since::Snapshot(id_of(&taken))).await?,
            None => Vec::new(),
        };
        let bytes: u64 = changed.iter().map(|extent| extent.len).sum();
        let text =
            format!("would roll volume {} back to snapshot {name}: at most {} differ", volume.name, size::show(bytes));
        report::print(target.output, to_json(&volume), &[report::dry_run(true), ("bytes", bytes.into())], &text);
        return Ok(());
    }
    let view = cluster.read_snapshot(&taken).await?;
    let held = cluster.attach_exclusive(&volume, Some(id_of(&taken))).await?;
    let progress = bar(volume.size, "rolled back");
    let mut on_progress = |at| progress.set_position(at);
    let done = cairn_transfer::restore(&held.volume, &view, id_of(&taken), &mut on_progress);
    let done = unless_interrupted(done).await.and_then(|done| done.map_err(failed));
    progress.finish_and_clear();
    let unfinished = |failure: Failure| {
        let message = format!(
            "{failure}; volume {} cannot be attached until the rollback is completed: cairn volume rollback {} --to \
             {name}",
            volume.name, volume.name
        );
        Failure::new(failure.code, message)
    };
    let completed = if done.is_ok() { meta::Completed::Restore } else { meta::Completed::Nothing };
    let ended = held.end(completed).await;
    done.map_err(unfinished)?;
    ended?;
    attachment::done(&volume, &format!("is as it was in snapshot {name}"), target.output);
    Ok(())
}

/// Makes a clone independent of its parents.
pub(crate) async fn flatten(options: &Flatten, target: &Target, keys: &KeyFile) -> Outcome {
    let cluster = Cluster::with_keys(target.connect()?.0, keys);
    let volume = find(&cluster.client, &options.volume).await?;
    if volume.parents.is_empty() {
        attachment::done(&volume, "has no parents", target.output);
        return Ok(());
    }
    if options.dry_run {
        let own = match cluster.look_at(&volume).await? {
            Some(view) => bytes_of(&collect(&view, Since::Ever { parents: false }).await?),
            None => 0,
        };
        let theirs = match cluster.parent_of(&volume).await? {
            Some(view) => bytes_of(&collect(&view, Since::Ever { parents: true }).await?),
            None => 0,
        };
        let (name, shown, own) = (&volume.name, size::show(theirs), size::show(own));
        let text = format!("would copy up to {shown} from the parents of volume {name}, which has {own} of its own");
        report::print(target.output, to_json(&volume), &[report::dry_run(true), ("bytes", theirs.into())], &text);
        return Ok(());
    }
    if let Some(node) = in_use::attached_node(&volume, "flatten")? {
        in_use::flatten(&volume, node, target).await?;
        attachment::done(&volume, "is flattened", target.output);
        return Ok(());
    }
    copy_up(cluster.attach_for_copy_up(&volume).await?, &volume, "flattened").await?;
    attachment::done(&volume, "is flattened", target.output);
    Ok(())
}

/// Copies into the attached volume all data that it reads from its parents, then detaches it.
async fn copy_up(held: Attached, volume: &meta::Volume, word: &'static str) -> Outcome {
    let progress = bar(volume.size, word);
    let mut on_progress = |at| progress.set_position(at);
    let done = unless_interrupted(cairn_transfer::flatten(&held.volume, &mut on_progress)).await;
    let done = done.and_then(|done| done.map_err(failed));
    progress.finish_and_clear();
    let completed = if done.is_ok() { meta::Completed::Flatten } else { meta::Completed::Nothing };
    let ended = held.end(completed).await;
    done?;
    ended
}
