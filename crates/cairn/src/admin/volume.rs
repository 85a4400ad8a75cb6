//! `cairn volume create|ls|info|resize|rename|label|set|attach|detach|rm|undelete`; the rest is in `transfer`.

use cairn_csi::handle_scope;
use cairn_meta_client::MetaClient;
use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_proto::attach::{ExportRequest, Exported, ListRequest, RefreshRequest, UnexportRequest};
use cairn_proto::meta;
use cairn_types::BLOCK_SIZE;
use cairn_types::handle::Handle;
use clap::Subcommand;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::limits::{self, Limits};
use super::{Target, labels, manifest, moving, report, snapshot, transfer, trash};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::size;

/// What can be asked of volumes.
#[derive(Subcommand)]
pub(crate) enum VolumeVerb {
    /// Make a volume.
    Create {
        /// Its name.
        name: String,
        /// Its size: 10Gi. Of a clone it may be left out.
        #[arg(long, value_parser = size::parse, required_unless_present = "from", default_value = "0", hide_default_value = true)]
        size: u64,
        /// A clone of this snapshot (`VOLUME@NAME`): there at once, and independent of what becomes of the snapshot's volume.
        #[arg(long, value_name = "SNAPSHOT")]
        from: Option<String>,
        /// Its pool; may be left out when there is only one, or for a clone beside its source.
        #[arg(long, default_value = "")]
        pool: String,
        /// A label; may be given several times.
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = labels::pair)]
        label: Vec<(String, String)>,
        /// The logical sector size of its block devices. By default 4096, or for a clone that of its snapshot.
        #[arg(long, value_name = "512|4096", value_parser = sector_size)]
        sector_size: Option<u32>,
        #[command(flatten)]
        limits: Limits,
    },
    /// All volumes.
    #[command(alias = "list")]
    Ls {
        /// Only those with this label; given several times, with all of them.
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = labels::pair)]
        label: Vec<(String, String)>,
    },
    /// One volume: who holds it, under which generation.
    Info {
        /// Its name, or `id:NUMBER`.
        volume: String,
    },
    /// Make a volume larger.
    Resize {
        /// Its name, or `id:NUMBER`.
        volume: String,
        /// The new size.
        #[arg(long, value_parser = size::parse)]
        size: u64,
    },
    /// Give a volume another name. Whoever has it attached goes on.
    Rename {
        /// Its name, or `id:NUMBER`.
        volume: String,
        /// The new one.
        new: String,
    },
    /// Set labels of a volume (`KEY=VALUE`), and take some away (`KEY-`).
    Label {
        /// Its name, or `id:NUMBER`.
        volume: String,
        /// At most 64, with keys and values of at most 256 bytes.
        #[arg(required = true, value_name = "KEY=VALUE|KEY-", value_parser = labels::change)]
        changes: Vec<labels::Change>,
    },
    /// Change a volume's limits, its retention in the trash, or its sector size.
    Set {
        /// Its name, or `id:NUMBER`.
        volume: String,
        /// The logical sector size of its block devices. The volume must be detached; its data does not change.
        #[arg(long, value_name = "512|4096", value_parser = sector_size)]
        sector_size: Option<u32>,
        #[command(flatten)]
        limits: Limits,
    },
    /// Make a volume a block device (or an NBD socket) on this host, and print its path.
    Attach {
        /// Its name, or `id:NUMBER`.
        volume: String,
        /// A unix socket that speaks NBD instead of a block device.
        #[arg(long)]
        nbd: bool,
        /// In this way, and not in the best that this host's kernel can do: fuse-loop, kernel-nbd, ublk or nbd-socket.
        #[arg(long, value_name = "NAME", conflicts_with = "nbd")]
        exporter: Option<String>,
        /// Only for reading.
        #[arg(long)]
        read_only: bool,
        /// Beside other nodes that attach it shared too: for programs that agree among themselves who writes where.
        #[arg(long, conflicts_with = "read_only")]
        shared: bool,
        /// Take it from whoever holds it: their writes are refused from then on, late ones too.
        #[arg(long)]
        steal: bool,
    },
    /// Remove the volume's device from this host, or end the attachment of a command such as `import` that was killed.
    Detach {
        /// Its name, or `id:NUMBER`.
        volume: String,
    },
    /// Delete a volume and its data; where it, or its pool, has a retention, it is kept in the trash for so long.
    #[command(visible_alias = "delete")]
    Rm {
        /// Its name, or `id:NUMBER`.
        volume: String,
        /// Past the trash: its data is gone at once.
        #[arg(long)]
        now: bool,
        /// Say what would be deleted; delete nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// How much space volumes and their snapshots use: of each what was written since the one before.
    Du {
        /// Their names, or `id:NUMBER`; none: all volumes.
        volumes: Vec<String>,
    },
    /// Which parts of a volume have content, or have changed since a snapshot.
    Diff(transfer::Diff),
    /// Write a volume, or what has changed since a snapshot, into a file or a pipe. It may be in use.
    Export(transfer::Export),
    /// Make a volume of a file or a pipe, or bring one up to date with a diff.
    Import(transfer::Import),
    /// Make a volume as it was in a snapshot. It must not be in use; what was written since is lost.
    Rollback(transfer::Rollback),
    /// Make a clone independent of what it was made of, also while this host uses it.
    Flatten(transfer::Flatten),
    /// Bring a volume to another pool, also while it is in use.
    Move(transfer::Move),
    /// Take a volume out of the trash again.
    Undelete {
        /// The name it had, or `id:NUMBER`.
        volume: String,
        /// Another name, where its own is taken by now.
        #[arg(long, default_value = "")]
        name: String,
        /// Print the PersistentVolume and the claim that bind it in Kubernetes: `... --pvc NS/NAME | kubectl apply -f -`.
        #[arg(long, value_name = "NAMESPACE/NAME", value_parser = manifest::claim)]
        pvc: Option<manifest::Claim>,
        /// With --pvc: as a raw device, and not as a filesystem.
        #[arg(long, requires = "pvc")]
        block: bool,
    },
}

pub(crate) async fn run(verb: VolumeVerb, target: &Target) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        VolumeVerb::Create { name, size, from, pool, label, sector_size, limits } => {
            let labels = label.into_iter().collect();
            let source = match &from {
                // Until an upgrade is finalized, only queries understand `VOLUME@NAME`.
                Some(from) if from.contains('@') => Some(snapshot::by_id(snapshot::find(&client, from).await?.id)),
                Some(from) => Some(snapshot::reference(&client, from).await?),
                None => None,
            };
            let mut request = meta::CreateVolumeRequest { name, pool, size, labels, source, ..Default::default() };
            limits.begin(&mut request);
            create(&client, request, sector_size, target.output).await
        }
        VolumeVerb::Ls { label } => {
            let request = meta::ListVolumesRequest { labels: label.into_iter().collect(), ..Default::default() };
            list(&client, &all(&client, request).await?, target.output).await
        }
        VolumeVerb::Info { volume } => {
            let volume = find(&client, &volume).await?;
            info(&volume, handle_scope(&client).await?.volume(volume.id), target.output)
        }
        VolumeVerb::Resize { volume, size } => {
            let request = meta::ResizeVolumeRequest { mutation: None, volume: Some(reference(&volume)?), size };
            let resized = client.resize_volume(request).await?.volume;
            if let Some(volume) = &resized {
                take_on_size(target, volume).await?;
            }
            one(resized, "resized", target.output)
        }
        VolumeVerb::Rename { volume, new } => {
            let request = meta::ChangeVolumeRequest { name: new, ..changing(&volume)? };
            let words = format!("is what {volume} is called now");
            one(client.change_volume(request).await?.volume, &words, target.output)
        }
        VolumeVerb::Label { volume, changes } => {
            let mut request = changing(&volume)?;
            for change in changes {
                match change {
                    labels::Change::Set(key, value) => drop(request.labels.insert(key, value)),
                    labels::Change::Remove(key) => request.remove_labels.push(key),
                }
            }
            let volume = client.change_volume(request).await?.volume.unwrap_or_default();
            let words = format!("is labelled {}", labels::shown(&volume.labels));
            one(Some(volume), &words, target.output)
        }
        VolumeVerb::Set { volume, sector_size, limits } => {
            set(&client, &volume, sector_size, limits, target.output).await
        }
        VolumeVerb::Undelete { volume, name, pvc, block } => {
            let request = meta::UndeleteVolumeRequest { mutation: None, volume: Some(reference(&volume)?), name };
            let volume = client.undelete_volume(request).await?.volume;
            let Some(pvc) = pvc else { return one(volume, "is back", target.output) };
            let volume = volume.ok_or_else(|| Failure::new(Code::Failed, "the answer holds no volume"))?;
            let handle = handle_scope(&client).await?.volume(volume.id);
            match target.output {
                Format::Json => output::json(&manifest::bound_json(&volume, handle, &pvc, block)),
                Format::Table => print!("{}", manifest::bound(&volume, handle, &pvc, block)),
            }
            Ok(())
        }
        VolumeVerb::Attach { volume, nbd, exporter, read_only, shared, steal } => {
            let volume = find(&client, &volume).await?;
            let request = ExportRequest {
                volume: volume.id,
                exporter: exporter.unwrap_or_else(|| if nbd { "nbd-socket".into() } else { String::new() }),
                read_only,
                shared,
                request_id: request_id(),
                steal,
                ..Default::default()
            };
            let reply = attach_daemon(target).await?.export(request).await.map_err(refused)?.into_inner();
            exported(reply.exported, target.output)
        }
        VolumeVerb::Detach { volume } => detach(&client, &volume, target).await,
        VolumeVerb::Du { volumes } => transfer::du(&volumes, target).await,
        VolumeVerb::Diff(options) => transfer::diff(&options, target).await,
        VolumeVerb::Export(options) => transfer::export(&options, target).await,
        VolumeVerb::Import(options) => transfer::import(&options, target).await,
        VolumeVerb::Rollback(options) => transfer::rollback(&options, target).await,
        VolumeVerb::Flatten(options) => transfer::flatten(&options, target).await,
        VolumeVerb::Move(options) => transfer::relocate(&options, target).await,
        VolumeVerb::Rm { volume, now, dry_run } => remove(&client, &volume, now, dry_run, target.output).await,
    }
}

/// Parses `--sector-size`.
pub(super) fn sector_size(text: &str) -> Result<u32, String> {
    match size::parse_block(text) {
        Ok(bytes @ (512 | 4096)) => Ok(bytes as u32),
        _ => Err(format!("`{text}` is not a sector size; write 512 or 4096")),
    }
}

async fn create(
    client: &MetaClient,
    request: meta::CreateVolumeRequest,
    sector_size: Option<u32>,
    format: Format,
) -> Outcome {
    let (volume, bytes) = (Some(request.clone()), sector_size.unwrap_or(0));
    let reply =
        client.create_volume_v2(meta::CreateVolumeV2Request { volume, sector_size: bytes, mutation: None }).await?;
    let existing = reply.volume.as_ref().filter(|_| reply.existed);
    if let Some(flag) = existing.and_then(|existing| unmet_flag(existing, &request, sector_size)) {
        let name = request.name;
        let message = format!(
            "there is a volume `{name}` already, and it does not match {flag}; choose another name, or see `cairn volume \
             info {name}`"
        );
        return Err(Failure::new(Code::Failed, message));
    }
    one(reply.volume, if reply.existed { "exists already" } else { "made" }, format)
}

/// A flag of `create` that an existing volume does not match. The metadata service compares only source and size when a
/// clone's snapshot is given by id.
fn unmet_flag(
    existing: &meta::Volume,
    asked: &meta::CreateVolumeRequest,
    sector_size: Option<u32>,
) -> Option<&'static str> {
    let flags = [
        ("--pool", !asked.pool.is_empty() && asked.pool != existing.pool_name),
        ("--label", asked.labels.iter().any(|(key, value)| existing.labels.get(key) != Some(value))),
        ("--retention", asked.retention_s.is_some() && asked.retention_s != existing.retention_s),
        ("--iops, --bandwidth or --burst", asked.limits.is_some() && asked.limits != existing.limits),
        ("--sector-size", sector_size.is_some_and(|bytes| bytes != existing.sector_bytes())),
    ];
    flags.into_iter().find_map(|(flag, differs)| differs.then_some(flag))
}

async fn set(client: &MetaClient, name: &str, sector_size: Option<u32>, limits: Limits, format: Format) -> Outcome {
    if limits.is_empty() && sector_size.is_none() {
        let words = "nothing is to be set; give --iops, --bandwidth, --burst, --retention or --sector-size";
        return Err(Failure::new(Code::Failed, words));
    }
    let (mut volume, mut words) = (find(client, name).await?, Vec::new());
    if let Some(bytes) = sector_size {
        if bytes != volume.sector_bytes() {
            volume = set_sector_size(client, name, bytes).await?;
        }
        words.push(format!("has {bytes}-byte sectors"));
    }
    if !limits.is_empty() {
        let mut request = changing(name)?;
        limits.change(&mut request);
        let reply = client.change_volume(request).await.map_err(|error| {
            let failure = Failure::from(error);
            let done = words.iter().map(|words| format!("volume {name} {words}, but ")).collect::<String>();
            Failure::new(failure.code, format!("{done}{failure}"))
        })?;
        volume = reply.volume.unwrap_or_default();
        let limits = limits::shown(volume.limits.as_ref());
        words.push(if limits.is_empty() { "has no limits".to_owned() } else { format!("may do {limits}") });
    }
    one(Some(volume), &words.join(" and "), format)
}

pub(super) async fn set_sector_size(
    client: &MetaClient,
    name: &str,
    sector_size: u32,
) -> Result<meta::Volume, Failure> {
    let request = meta::SetSectorSizeRequest { mutation: None, volume: Some(reference(name)?), sector_size };
    Ok(client.set_sector_size(request).await?.volume.unwrap_or_default())
}

async fn detach(client: &MetaClient, name: &str, target: &Target) -> Outcome {
    let volume = find(client, name).await?;
    // A command attaches a volume exclusively, so no device can exist beside it.
    if transfer::release_commands(client, &volume).await? == 0 {
        let request = UnexportRequest { volume: volume.id, request_id: request_id(), force: false };
        attach_daemon(target).await?.unexport(request).await.map_err(refused)?;
    }
    let volume =
        find(client, &format!("id:{}", volume.id)).await.unwrap_or(meta::Volume { attachments: Vec::new(), ..volume });
    let nodes: Vec<&str> = volume.attachments.iter().map(|attachment| attachment.node.as_str()).collect();
    let text = match nodes.is_empty() {
        true => format!("volume {} detached", volume.name),
        false => {
            format!("volume {} has no device on this host, and is still attached to {}", volume.name, nodes.join(", "))
        }
    };
    report::print(target.output, to_json(&volume), &[], &text);
    Ok(())
}

pub(super) fn request_id() -> String {
    format!("cli-{}", std::process::id())
}

/// A device of the volume on this host grows at once. Elsewhere it does when this is asked there.
async fn take_on_size(target: &Target, volume: &meta::Volume) -> Outcome {
    let mut here = false;
    if let Ok(mut daemon) = attach_daemon(target).await {
        let list = daemon.list(ListRequest {}).await.map_err(refused)?.into_inner();
        here = list.exports.iter().any(|export| export.volume == volume.id);
        if here {
            let request = RefreshRequest { volume: volume.id, request_id: String::new() };
            daemon.refresh(request).await.map_err(refused)?;
        }
    }
    if volume.attachments.len() > usize::from(here) {
        let nodes: Vec<&str> = volume.attachments.iter().map(|attachment| attachment.node.as_str()).collect();
        eprintln!(
            "it is attached to {}: where Kubernetes did not do it, the device of another host takes on the size when this \
             command is given there too",
            nodes.join(", ")
        );
    }
    Ok(())
}

pub(crate) async fn attach_daemon(target: &Target) -> Result<AttachDaemonClient<Channel>, Failure> {
    let socket = std::env::var_os("CAIRN_ATTACH_SOCKET").map_or_else(|| target.dir.join("run/attach.sock"), Into::into);
    AttachDaemonClient::connect(format!("unix://{}", socket.display())).await.map_err(|error| {
        let message = format!("the attach daemon does not answer on {}: {error}", socket.display());
        Failure::new(Code::Unreachable, message)
    })
}

pub(super) fn refused(status: tonic::Status) -> Failure {
    Failure::new(Code::Failed, status.message())
}

fn exported(exported: Option<Exported>, format: Format) -> Outcome {
    let exported = exported.ok_or_else(|| Failure::new(Code::Failed, "the answer names no device"))?;
    if format == Format::Json {
        output::json(&json!({
            "volume": exported.volume, "name": exported.name, "exporter": exported.exporter,
            "device": exported.device, "socket": exported.socket, "size": exported.size,
            "generation": exported.generation, "read_only": exported.read_only, "state": exported.state,
            "sector_size": if exported.sector_size == 0 { BLOCK_SIZE } else { exported.sector_size },
        }));
    } else {
        println!("{}", if exported.device.is_empty() { exported.socket } else { exported.device });
    }
    Ok(())
}

async fn remove(client: &MetaClient, name: &str, now: bool, dry_run: bool, format: Format) -> Outcome {
    let volume = find(client, name).await?;
    if dry_run {
        let retention_s = if now { 0 } else { retention_of(client, &volume).await? };
        let (name, size) = (&volume.name, size::show(volume.size));
        let mut text = match retention_s {
            0 => format!("would delete volume {name} ({size}) and its data"),
            seconds => format!("would move volume {name} ({size}) to the trash, for {}", moving::lasting(seconds)),
        };
        if volume.snapshots > 0 {
            text += &format!("\nits {} snapshots would stay until they are deleted themselves", volume.snapshots);
        }
        report::print(format, to_json(&volume), &[report::dry_run(true), ("trash_s", retention_s.into())], &text);
        return Ok(());
    }
    let request = meta::DeleteVolumeRequest { mutation: None, volume: Some(by_id(volume.id)), now };
    let deleted = client.delete_volume(request).await?;
    match (deleted.trashed, format) {
        (trashed, Format::Json) => output::json(&to_json(&trashed.unwrap_or(volume))),
        (None, Format::Table) => println!("volume {} deleted", volume.name),
        (Some(trashed), Format::Table) => {
            println!("volume {} is in the trash, and deleted in {}", volume.name, trash::left(&trashed));
            println!("to have it back: cairn volume undelete id:{}", volume.id);
        }
    }
    Ok(())
}

/// How long a volume would be kept: by its own word, or by its pool's.
async fn retention_of(client: &MetaClient, volume: &meta::Volume) -> Result<u64, Failure> {
    if let Some(own) = volume.retention_s {
        return Ok(own);
    }
    let pools = client.list_pools(meta::ListPoolsRequest {}).await?.pools;
    let of_pool = |status: &&meta::PoolStatus| status.pool.as_ref().is_some_and(|pool| pool.id == volume.pool);
    Ok(pools.iter().find(of_pool).and_then(|status| status.rules).map_or(0, |rules| rules.retention_s))
}

pub(crate) async fn find(client: &MetaClient, name: &str) -> Result<meta::Volume, Failure> {
    let request = meta::GetVolumeRequest { volume: Some(reference(name)?) };
    let volume = client.get_volume(request).await?.volume;
    volume.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no volume {name}")))
}

/// Every volume that a request asks for, page by page.
pub(crate) async fn all(client: &MetaClient, wanted: meta::ListVolumesRequest) -> Result<Vec<meta::Volume>, Failure> {
    let mut volumes = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = meta::ListVolumesRequest { page_size: 500, page_token, ..wanted.clone() };
        let page = client.list_volumes(request).await?;
        volumes.extend(page.volumes);
        if page.next_page_token.is_empty() {
            return Ok(volumes);
        }
        page_token = page.next_page_token;
    }
}

fn changing(volume: &str) -> Result<meta::ChangeVolumeRequest, Failure> {
    Ok(meta::ChangeVolumeRequest { volume: Some(reference(volume)?), ..Default::default() })
}

pub(super) fn by_id(id: u64) -> meta::VolumeRef {
    meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id)) }
}

pub(super) fn reference(text: &str) -> Result<meta::VolumeRef, Failure> {
    let by = match text.strip_prefix("id:") {
        Some(id) => meta::volume_ref::By::Id(super::ids::number(id, "volume")?),
        None => meta::volume_ref::By::Name(text.to_owned()),
    };
    Ok(meta::VolumeRef { by: Some(by) })
}

/// What a clone was made of. One that is on its way to another pool reads where it lay before, which is nobody's business.
fn parent(volume: &meta::Volume) -> Option<&meta::Parent> {
    volume.parents.first().filter(|_| volume.moves_to != volume.pool_name)
}

pub(super) fn to_json(volume: &meta::Volume) -> Value {
    let attachments: Vec<Value> = volume
        .attachments
        .iter()
        .map(|a| json!({"generation": a.generation, "node": a.node, "mode": a.mode().as_str_name()}))
        .collect();
    json!({
        "id": volume.id, "name": volume.name, "pool": volume.pool_name, "size": volume.size,
        "labels": volume.labels, "attachments": attachments, "published_nodes": volume.published_nodes,
        "created_at_s": volume.created_at_s, "snapshots": volume.snapshots,
        "parent_snapshot": parent(volume).map(|parent| parent.snapshot),
        "moves_to": (!volume.moves_to.is_empty()).then_some(&volume.moves_to),
        "sector_size": volume.sector_bytes(), "limits": limits::to_json(volume.limits.as_ref()),
        "volume_group": (volume.volume_group != 0).then_some(volume.volume_group),
        "retention_s": volume.retention_s, "restoring": (volume.restoring != 0).then_some(volume.restoring),
        "deleted_at_s": volume.trashed.map(|trashed| trashed.deleted_at_s),
        "expires_at_s": volume.trashed.map(|trashed| trashed.expires_at_s),
    })
}

/// Adds the CSI handle to the JSON of a volume or a snapshot.
pub(super) fn with_handle(mut object: Value, handle: Handle) -> Value {
    object["handle"] = handle.to_string().into();
    object
}

fn one(volume: Option<meta::Volume>, verb: &str, format: Format) -> Outcome {
    let volume = volume.ok_or_else(|| Failure::new(Code::Failed, "the answer holds no volume"))?;
    if format == Format::Json {
        output::json(&to_json(&volume));
    } else {
        println!("volume {} {verb}: {} in pool {}", volume.name, size::show(volume.size), volume.pool_name);
    }
    Ok(())
}

async fn list(client: &MetaClient, volumes: &[meta::Volume], format: Format) -> Outcome {
    if format == Format::Json {
        let scope = handle_scope(client).await?;
        let entry = |volume| with_handle(to_json(volume), scope.volume(volume.id));
        output::json(&volumes.iter().map(entry).collect::<Vec<_>>());
        return Ok(());
    }
    let rows = volumes.iter().map(|volume| {
        let nodes: Vec<&str> = volume.attachments.iter().map(|attachment| attachment.node.as_str()).collect();
        vec![
            volume.name.clone(),
            volume.id.to_string(),
            size::show(volume.size),
            volume.pool_name.clone(),
            nodes.join(" "),
            labels::shown(&volume.labels),
        ]
    });
    output::table(&["VOLUME", "ID", "SIZE", "POOL", "ATTACHED TO", "LABELS"], rows);
    Ok(())
}

fn info(volume: &meta::Volume, handle: Handle, format: Format) -> Outcome {
    if format == Format::Json {
        output::json(&with_handle(to_json(volume), handle));
        return Ok(());
    }
    println!("name        {}", volume.name);
    println!("id          {}", volume.id);
    println!("handle      {handle}");
    println!("size        {} ({} bytes)", size::show(volume.size), volume.size);
    println!("sector size {}", volume.sector_bytes());
    println!("pool        {}", volume.pool_name);
    if !volume.moves_to.is_empty() {
        let left =
            if volume.moves_to == volume.pool_name { ", and is still copying from where it lay before" } else { "" };
        println!("moves to    {}{left}", volume.moves_to);
    }
    println!(
        "published   {}",
        if volume.published_nodes.is_empty() { "-".into() } else { volume.published_nodes.join(" ") }
    );
    println!("snapshots   {}", volume.snapshots);
    if let Some(parent) = parent(volume) {
        println!("clone of    snapshot id:{} of volume id:{}", parent.snapshot, parent.volume);
    }
    if volume.restoring != 0 {
        println!("closed      while it is rolled back to snapshot id:{}", volume.restoring);
    }
    for a in &volume.attachments {
        println!("attached    {} under generation {} ({})", a.node, a.generation, a.mode().as_str_name());
    }
    let limits = limits::shown(volume.limits.as_ref());
    if !limits.is_empty() {
        println!("limits      {limits}");
    }
    if let Some(seconds) = volume.retention_s {
        println!("retention   {} in the trash once it is deleted", moving::lasting(seconds));
    }
    for (key, value) in &volume.labels {
        println!("label       {key}={value}");
    }
    Ok(())
}
