//! `cairn volume create|ls|info|resize|rename|label|set|attach|detach|rm|undelete`; the rest is in `transfer`.

use bytes::Bytes;
use cairn_csi::handle_scope;
use cairn_keys::Provider;
use cairn_meta_client::MetaClient;
use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_proto::attach::{ExportRequest, Exported, InfoRequest, ListRequest, RefreshRequest, UnexportRequest};
use cairn_proto::claim::Claim;
use cairn_proto::meta;
use cairn_types::BLOCK_SIZE;
use clap::Subcommand;
use serde_json::json;
use tonic::transport::Channel;

use super::limits::Limits;
use super::volume_output::{info, list, one};
pub(super) use super::volume_output::{to_json, with_handle};
use super::{KeyFile, Target, claims, key, labels, manifest, report, snapshot, transfer, trash};
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;
use crate::{duration, size};

/// Subcommands of `cairn volume`.
#[derive(Subcommand)]
pub(crate) enum VolumeVerb {
    /// Create a volume, or clone a snapshot.
    Create {
        /// Volume name.
        name: String,
        /// Volume size, such as 10Gi or 1.5Ti. A number alone means bytes. Optional for a clone.
        #[arg(short, long, value_parser = size::parse, required_unless_present = "from")]
        #[arg(default_value = "0", hide_default_value = true)]
        size: u64,
        /// Clone this snapshot (`VOLUME@NAME`). The clone is usable at once, and is not affected by changes to the source volume.
        #[arg(long, value_name = "SNAPSHOT")]
        from: Option<String>,
        /// Pool name. Optional if there is only one pool, or for a clone in its source's pool.
        #[arg(long, default_value = "")]
        pool: String,
        /// Label to set; give the flag once per label.
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = labels::pair)]
        label: Vec<(String, String)>,
        /// Logical sector size in bytes. By default 4096, or for a clone that of its snapshot.
        #[arg(long, value_name = "512|4096", value_parser = sector_size)]
        sector_size: Option<u32>,
        /// Encrypt the volume, and wrap its data key with the key file's key or with Vault. A clone of an encrypted snapshot
        /// is always encrypted.
        #[arg(long, value_name = "secret|vault")]
        encryption: Option<Provider>,
        #[command(flatten)]
        limits: Limits,
    },
    /// List volumes.
    Ls {
        /// List only volumes with this label. With several labels, all must match.
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = labels::pair)]
        label: Vec<(String, String)>,
        /// List only the volumes of this pool.
        #[arg(long, default_value = "")]
        pool: String,
    },
    /// Show a volume and its attachments.
    Info {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
    },
    /// Grow a volume.
    Resize {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// New size, such as 20Gi. A volume cannot shrink.
        #[arg(short, long, value_parser = size::parse)]
        size: u64,
    },
    /// Rename a volume. Its attachments are not affected.
    Rename {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// New name.
        new: String,
    },
    /// Set (`KEY=VALUE`) or remove (`KEY-`) a volume's labels.
    Label {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// Label changes. A volume has at most 64 labels, with keys and values of at most 256 bytes.
        #[arg(required = true, value_name = "KEY=VALUE|KEY-", value_parser = labels::change)]
        changes: Vec<labels::Change>,
    },
    /// Change a volume's limits, its retention in the trash, or its sector size.
    Set {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// Logical sector size in bytes. The volume must be detached; its data does not change.
        #[arg(long, value_name = "512|4096", value_parser = sector_size)]
        sector_size: Option<u32>,
        #[command(flatten)]
        limits: Limits,
    },
    /// Attach a volume to this host as a block device or an NBD socket, and print its path.
    Attach {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// Export an NBD unix socket instead of a block device.
        #[arg(long)]
        nbd: bool,
        /// Exporter to use: fuse-loop, kernel-nbd, ublk or nbd-socket. By default the best that this host's kernel supports.
        #[arg(long, value_name = "NAME", conflicts_with = "nbd")]
        exporter: Option<String>,
        /// Attach read-only.
        #[arg(long)]
        read_only: bool,
        /// Allow other nodes to attach it with --shared too. The applications must coordinate their writes.
        #[arg(long, conflicts_with = "read_only")]
        shared: bool,
        /// Take the volume from the node that has it attached. That node's writes are refused from then on, even delayed ones.
        #[arg(long)]
        steal: bool,
    },
    /// Remove the volume's device from this host, or end the attachment of a command such as `import` that was killed.
    Detach {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
    },
    /// Delete a volume and its data. If the volume or its pool has a retention, it moves to the trash for that long.
    Rm {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// Skip the trash and delete the data immediately.
        #[arg(long)]
        now: bool,
        /// Show what would be deleted without deleting it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the space used by volumes and their snapshots. Each counts the data written since the previous snapshot.
    Du {
        /// Volumes, each by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`. By default all volumes.
        volumes: Vec<String>,
    },
    /// List the ranges of a volume that have data, or that changed since a snapshot.
    Diff(transfer::Diff),
    /// Write a volume, or its changes since a snapshot, to a file or a pipe. The volume may be in use.
    Export(transfer::Export),
    /// Create a volume from a file or a pipe, or apply a diff to an existing volume.
    Import(transfer::Import),
    /// Roll a volume back to a snapshot, discarding all later writes. The volume must not be in use.
    Rollback(transfer::Rollback),
    /// Make a clone independent of its parent by copying the shared data. The clone may be in use on this host.
    Flatten(transfer::Flatten),
    /// Move a volume to another pool. The volume may be in use.
    Move(transfer::Move),
    /// Wrap an encrypted volume's data keys with the current wrapping key. No data is rewritten; the volume may be in use.
    RotateKey {
        /// Volume name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// Change to this key provider.
        #[arg(long, value_name = "secret|vault")]
        encryption: Option<Provider>,
    },
    /// Re-encrypt a volume with a new data key, or encrypt one that is not encrypted. It may be in use on this host.
    Rekey(transfer::Rekey),
    /// Restore a volume from the trash.
    Undelete {
        /// The volume's former name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
        volume: String,
        /// Restore it under this name, for example if its former name is taken.
        #[arg(long, default_value = "")]
        name: String,
        /// Print a PersistentVolume and a claim with this name that bind the volume; pipe them to `kubectl apply -f -`.
        #[arg(long, value_name = "NAMESPACE/NAME", value_parser = manifest::claim)]
        pvc: Option<manifest::Claim>,
        /// With --pvc: bind it as a raw block device instead of a filesystem.
        #[arg(long, requires = "pvc")]
        block: bool,
    },
}

pub(crate) async fn run(verb: VolumeVerb, target: &Target, keys: &KeyFile) -> Outcome {
    let client = target.connect()?.0;
    match verb {
        VolumeVerb::Create { name, size, from, pool, label, sector_size, encryption, limits } => {
            claims::warn_if_claim_like(&name);
            let labels = label.into_iter().collect();
            let source = match &from {
                // Until an upgrade is finalized, only queries understand `VOLUME@NAME`.
                Some(from) if from.contains('@') => Some(snapshot::by_id(snapshot::find(&client, from).await?.id)),
                Some(from) => Some(snapshot::reference(&client, from).await?),
                None => None,
            };
            let mut request = meta::CreateVolumeRequest { name, pool, size, labels, source, ..Default::default() };
            limits.begin(&mut request);
            create(&client, keys.create_request(&client, request, encryption).await?, sector_size, target.output).await
        }
        VolumeVerb::Ls { label, pool } => {
            let request = meta::ListVolumesRequest { pool, labels: label.into_iter().collect(), ..Default::default() };
            list(&client, &all(&client, request).await?, target.output).await
        }
        VolumeVerb::Info { volume } => {
            let volume = find(&client, &volume).await?;
            info(&volume, handle_scope(&client).await?.volume(volume.id), target.output)
        }
        VolumeVerb::Resize { volume, size } => {
            let volume = Some(reference(&client, &volume).await?);
            let request = meta::ResizeVolumeRequest { mutation: None, volume, size };
            let resized = client.resize_volume(request).await?.volume;
            if let Some(volume) = &resized {
                grow_local_device(target, volume).await?;
            }
            one(resized, "resized", target.output)
        }
        VolumeVerb::Rename { volume, new } => {
            claims::warn_if_claim_like(&new);
            let old = find(&client, &volume).await?;
            let request = meta::ChangeVolumeRequest { name: new, ..changing(by_id(old.id)) };
            let words = format!("was renamed from {}", old.name);
            one(client.change_volume(request).await?.volume, &words, target.output)
        }
        VolumeVerb::Label { volume, changes } => {
            let mut request = changing(reference(&client, &volume).await?);
            for change in changes {
                match change {
                    labels::Change::Set(key, value) => drop(request.labels.insert(key, value)),
                    labels::Change::Remove(key) => request.remove_labels.push(key),
                }
            }
            let volume = client.change_volume(request).await?.volume.unwrap_or_default();
            let words = match volume.labels.is_empty() {
                true => "has no labels".to_owned(),
                false => format!("is labelled {}", labels::shown(&volume.labels)),
            };
            one(Some(volume), &words, target.output)
        }
        VolumeVerb::Set { volume, sector_size, limits } => {
            set(&client, &volume, sector_size, limits, target.output).await
        }
        VolumeVerb::Undelete { volume, name, pvc, block } => {
            undelete(&client, &volume, name, pvc, block, target.output).await
        }
        VolumeVerb::Attach { volume, nbd, exporter, read_only, shared, steal } => {
            let volume = find(&client, &volume).await?;
            let keyring = keys.of_volume(&client, &volume).await?;
            let request = ExportRequest {
                volume: volume.id,
                exporter: exporter.unwrap_or_else(|| if nbd { "nbd-socket".into() } else { String::new() }),
                read_only,
                shared,
                request_id: request_id(),
                steal,
                data_keys: keyring.keys().map(|key| Bytes::copy_from_slice(key.expose())).collect(),
                ..Default::default()
            };
            let mut daemon = attach_daemon(target).await?;
            grant_attach(&client, &volume, &mut daemon).await?;
            exported(daemon.export(request).await.map_err(refused)?.into_inner().exported, target.output)
        }
        VolumeVerb::Detach { volume } => detach(&client, &volume, target).await,
        VolumeVerb::Du { volumes } => transfer::du(&volumes, target).await,
        VolumeVerb::Diff(options) => transfer::diff(&options, target).await,
        VolumeVerb::Export(options) => transfer::export(&options, target, keys).await,
        VolumeVerb::Import(options) => transfer::import(&options, target, keys).await,
        VolumeVerb::Rollback(options) => transfer::rollback(&options, target, keys).await,
        VolumeVerb::Flatten(options) => transfer::flatten(&options, target, keys).await,
        VolumeVerb::Move(options) => transfer::relocate(&options, target, keys).await,
        VolumeVerb::RotateKey { volume, encryption } => {
            key::rotate_volume(&client, &volume, encryption, keys, target.output).await
        }
        VolumeVerb::Rekey(options) => transfer::rekey(&options, target, keys).await,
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
    extended: meta::CreateVolumeV2Request,
    sector_size: Option<u32>,
    format: Format,
) -> Outcome {
    let request = extended.volume.clone().unwrap_or_default();
    let reply = client
        .create_volume_v2(meta::CreateVolumeV2Request { sector_size: sector_size.unwrap_or(0), ..extended })
        .await?;
    let existing = reply.volume.as_ref().filter(|_| reply.existed);
    if let Some(flag) = existing.and_then(|existing| unmet_flag(existing, &request, sector_size)) {
        let name = request.name;
        let message = format!(
            "there is a volume `{name}` already, and it does not match {flag}; choose another name, or see `cairn volume \
             info {name}`"
        );
        return Err(Failure::new(Code::Failed, message));
    }
    one(reply.volume, if reply.existed { "exists already" } else { "created" }, format)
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

async fn undelete(
    client: &MetaClient,
    volume: &str,
    name: String,
    pvc: Option<manifest::Claim>,
    block: bool,
    format: Format,
) -> Outcome {
    claims::warn_if_claim_like(&name);
    let volume = Some(trash::reference(client, volume).await?);
    let volume = client.undelete_volume(meta::UndeleteVolumeRequest { mutation: None, volume, name }).await?.volume;
    let Some(pvc) = pvc else { return one(volume, "restored", format) };
    let volume = volume.ok_or_else(|| Failure::new(Code::Failed, "the reply contains no volume"))?;
    let claim = Claim { namespace: &pvc.namespace, name: &pvc.name };
    if Claim::of(&volume.labels) != Some(claim) {
        let request = meta::ChangeVolumeRequest { labels: claims::labels(claim), ..changing(by_id(volume.id)) };
        if let Err(error) = client.change_volume(request).await {
            eprintln!("warning: pvc/{claim} will not find the volume, because its labels were not changed: {error}");
        }
    }
    let handle = handle_scope(client).await?.volume(volume.id);
    match format {
        Format::Json | Format::Yaml => format.print(&manifest::bound_json(&volume, handle, &pvc, block)),
        Format::Table | Format::Wide => print!("{}", manifest::bound(&volume, handle, &pvc, block)),
    }
    Ok(())
}

async fn set(client: &MetaClient, name: &str, sector_size: Option<u32>, limits: Limits, format: Format) -> Outcome {
    if limits.is_empty() && sector_size.is_none() {
        let words = "nothing to set; pass --iops, --bandwidth, --burst, --retention or --sector-size";
        return Err(Failure::new(Code::Failed, words));
    }
    let (mut volume, mut words) = (find(client, name).await?, Vec::new());
    if let Some(bytes) = sector_size {
        if bytes != volume.sector_bytes() {
            volume = set_sector_size(client, &format!("id:{}", volume.id), bytes).await?;
        }
        words.push(format!("has {bytes}-byte sectors"));
    }
    if !limits.is_empty() {
        let mut request = changing(by_id(volume.id));
        limits.change(&mut request);
        let reply = client.change_volume(request).await.map_err(|error| {
            let failure = Failure::from(error);
            let done = words.iter().map(|words| format!("volume {name} {words}, but ")).collect::<String>();
            Failure::new(failure.code, format!("{done}{failure}"))
        })?;
        volume = reply.volume.unwrap_or_default();
        words.extend(limits.confirmation(&volume));
    }
    one(Some(volume), &words.join(" and "), format)
}

pub(super) async fn set_sector_size(
    client: &MetaClient,
    name: &str,
    sector_size: u32,
) -> Result<meta::Volume, Failure> {
    let volume = Some(reference(client, name).await?);
    let request = meta::SetSectorSizeRequest { mutation: None, volume, sector_size };
    Ok(client.set_sector_size(request).await?.volume.unwrap_or_default())
}

/// Allows the daemon's node to attach the volume, unless it may do so already.
async fn grant_attach(client: &MetaClient, volume: &meta::Volume, daemon: &mut AttachDaemonClient<Channel>) -> Outcome {
    let node = daemon.info(InfoRequest {}).await.map_err(refused)?.into_inner().node;
    if volume.published_nodes.contains(&node) || volume.attachments.iter().any(|attachment| attachment.node == node) {
        return Ok(());
    }
    Ok(client.grant_attach(meta::GrantAttachRequest { mutation: None, volume: Some(by_id(volume.id)), node }).await?)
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

/// Grows the volume's device on this host. A device on another host grows when the command is run there.
async fn grow_local_device(target: &Target, volume: &meta::Volume) -> Outcome {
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
            "it is attached to {}: unless Kubernetes attached it, run this command on each other host too, so that \
             its device grows",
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
    let exported = exported.ok_or_else(|| Failure::new(Code::Failed, "the reply contains no device"))?;
    if format.is_structured() {
        format.print(&json!({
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
            seconds => {
                format!("would move volume {name} ({size}) to the trash, for {}", duration::show(seconds))
            }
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
        (trashed, Format::Json | Format::Yaml) => format.print(&to_json(&trashed.unwrap_or(volume))),
        (None, Format::Table | Format::Wide) => println!("volume {} deleted", volume.name),
        (Some(trashed), Format::Table | Format::Wide) => {
            println!("volume {} is in the trash, and deleted in {}", volume.name, trash::left(&trashed));
            println!("to restore it: cairn volume undelete id:{}", volume.id);
        }
    }
    Ok(())
}

/// The volume's own retention, or else its pool's.
async fn retention_of(client: &MetaClient, volume: &meta::Volume) -> Result<u64, Failure> {
    if let Some(own) = volume.retention_s {
        return Ok(own);
    }
    let pools = client.list_pools(meta::ListPoolsRequest {}).await?.pools;
    let of_pool = |status: &&meta::PoolStatus| status.pool.as_ref().is_some_and(|pool| pool.id == volume.pool);
    Ok(pools.iter().find(of_pool).and_then(|status| status.rules).map_or(0, |rules| rules.retention_s))
}

/// A volume by name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
pub(crate) async fn find(client: &MetaClient, name: &str) -> Result<meta::Volume, Failure> {
    if name.starts_with(claims::PREFIX) {
        return claims::find(client, name).await;
    }
    let request = meta::GetVolumeRequest { volume: Some(name_or_id(name)?) };
    let volume = client.get_volume(request).await?.volume;
    volume.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no volume {name}")))
}

/// Lists all matching volumes, page by page.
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

fn changing(volume: meta::VolumeRef) -> meta::ChangeVolumeRequest {
    meta::ChangeVolumeRequest { volume: Some(volume), ..Default::default() }
}

pub(super) fn by_id(id: u64) -> meta::VolumeRef {
    meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id)) }
}

/// As [`find`], but it asks the cluster only for a claim.
pub(super) async fn reference(client: &MetaClient, text: &str) -> Result<meta::VolumeRef, Failure> {
    if text.starts_with(claims::PREFIX) { Ok(by_id(claims::find(client, text).await?.id)) } else { name_or_id(text) }
}

pub(super) async fn references(client: &MetaClient, texts: &[String]) -> Result<Vec<meta::VolumeRef>, Failure> {
    let mut volumes = Vec::new();
    for text in texts {
        volumes.push(reference(client, text).await?);
    }
    Ok(volumes)
}

pub(super) fn name_or_id(text: &str) -> Result<meta::VolumeRef, Failure> {
    let by = match text.strip_prefix("id:") {
        Some(id) => meta::volume_ref::By::Id(super::ids::number(id, "volume")?),
        None => meta::volume_ref::By::Name(text.to_owned()),
    };
    Ok(meta::VolumeRef { by: Some(by) })
}
