//! `cairn meta restore`: restores one member's directory, or those of all members on this host. It refuses while a member of
//! the old cluster answers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout};
use cairn_meta::restore::{Options as MemberRestore, RestoreError, rehearse, restore};
use cairn_proto::meta;
use serde_json::json;
use uuid::Uuid;

use super::{Metadata, Target};
use crate::failure::{Code, Failure, Outcome};

/// Timeout for checking whether an old member still runs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The flags of `cairn meta restore`.
pub(crate) struct Options {
    pub(crate) file: PathBuf,
    pub(crate) data: Option<PathBuf>,
    pub(crate) id: u64,
    pub(crate) members: Vec<(u64, String)>,
    pub(crate) lost_osd: Vec<u32>,
    pub(crate) dry_run: bool,
}

pub(crate) async fn run(options: Options, target: &Target) -> Outcome {
    let all = plan(&options, target)?;
    let failed = |error: RestoreError| Failure::new(Code::Failed, error.to_string());
    let first = all.first().ok_or_else(|| Failure::new(Code::Failed, "there is no metadata member to restore"))?;
    let head = rehearse(first).map_err(failed)?;
    if options.data.is_some() {
        first.refuse_if_used().map_err(failed)?;
    }
    let old = head.members.iter().map(|m| m.address.clone());
    let mut asked: BTreeSet<String> = old.chain(first.members.iter().map(|(_, address)| address.clone())).collect();
    asked.extend(target.endpoints());
    target.install_credentials()?;
    for address in &asked {
        refuse_if_alive(address, &head).await?;
    }
    if !options.dry_run {
        restore_all(&all, options.data.is_none()).map_err(failed)?;
    }
    print_result(&options, &all, &head, target);
    Ok(())
}

/// Restores all directories or none. Existing member directories on this host are renamed, never deleted.
fn restore_all(all: &[MemberRestore], put_aside: bool) -> Result<(), RestoreError> {
    let mut made: Vec<(&MemberRestore, Option<PathBuf>)> = Vec::new();
    for one in all {
        let old_dir = if put_aside { move_aside(one)? } else { None };
        made.push((one, old_dir));
        if let Err(error) = restore(one) {
            for (one, old_dir) in made {
                let _ = std::fs::remove_dir_all(&one.dir);
                if let Some(old_dir) = old_dir {
                    let _ = std::fs::rename(old_dir, &one.dir);
                }
            }
            return Err(error);
        }
    }
    Ok(())
}

/// Renames the old directory and returns its new path; `None` if there was nothing to keep.
fn move_aside(one: &MemberRestore) -> Result<Option<PathBuf>, RestoreError> {
    if one.refuse_if_used().is_ok() {
        return Ok(None);
    }
    let name = one.dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let free = (1..).map(|n| one.dir.with_file_name(format!("{name}.before-restore-{n}"))).find(|path| !path.exists());
    let path = free.expect("some number is free");
    match std::fs::rename(&one.dir, &path) {
        Ok(()) => Ok(Some(path)),
        Err(_) => Err(RestoreError::NotEmpty(one.dir.clone())),
    }
}

/// The directory given by `--data`, or else those of this host's members.
fn plan(options: &Options, target: &Target) -> Result<Vec<MemberRestore>, Failure> {
    let one = |id, dir, members| MemberRestore {
        file: options.file.clone(),
        dir,
        id,
        members,
        lost_osds: options.lost_osd.clone(),
    };
    if let Some(dir) = &options.data {
        if options.members.is_empty() {
            let message = "specify the members of the restored cluster: --members 1=host:port,...";
            return Err(Failure::new(Code::Failed, message));
        }
        return Ok(vec![one(options.id, dir.clone(), options.members.clone())]);
    }
    let failed = |error: String| Failure::new(Code::Failed, error);
    if !target.dir.join("cluster.json").exists() {
        let message = format!("there is no cluster in {}; pass --data DIR and --members", target.dir.display());
        return Err(Failure::new(Code::NotFound, message));
    }
    let layout = Layout::at(&target.dir).map_err(|error| failed(error.to_string()))?;
    if let Some(supervisor) = State::running_supervisor(&layout)? {
        let message = format!("this cluster is running (supervisor pid {}); stop it first: cairn down", supervisor.pid);
        return Err(failed(message));
    }
    let cluster = Cluster::load(&layout).map_err(|error| failed(error.to_string()))?;
    let cluster = cluster.ok_or_else(|| failed("there is no cluster here".to_owned()))?;
    if cluster.own_members.is_empty() {
        let message = "no metadata member runs on this host; restore on the hosts of the members (cairn meta ls)";
        return Err(failed(message.to_owned()));
    }
    let members: Vec<(u64, String)> = cluster.members.into_iter().map(|member| (member.id, member.address)).collect();
    Ok(cluster.own_members.iter().map(|id| one(*id, layout.meta(*id), members.clone())).collect())
}

/// Two clusters with the same id would accept conflicting writes.
async fn refuse_if_alive(address: &str, head: &meta::BackupHead) -> Outcome {
    let Ok(metadata) = Metadata::at(&[address.to_owned()]) else { return Ok(()) };
    let answer = tokio::time::timeout(PROBE_TIMEOUT, metadata.0.status(meta::StatusRequest::default())).await;
    let status = match answer {
        Ok(Ok(status)) => status,
        Ok(Err(error)) if [tonic::Code::Unauthenticated, tonic::Code::PermissionDenied].contains(&error.code()) => {
            let message = format!(
                "a metadata member answers at {address}, and a restore would fork the cluster if it is one of this \
                 cluster; stop it first, or pass --credentials that it accepts ({error})"
            );
            return Err(Failure::new(Code::Failed, message));
        }
        _ => return Ok(()),
    };
    let ours = Uuid::from_slice(&head.cluster).is_ok_and(|cluster| cluster.to_string() == status.cluster_id);
    if !ours {
        return Ok(());
    }
    let message = format!(
        "member {} of this cluster still answers at {address}, so a restore would fork the cluster; replace single \
         members with `cairn meta replace`, or stop this member permanently first",
        status.member_id
    );
    Err(Failure::new(Code::Failed, message))
}

fn print_result(options: &Options, all: &[MemberRestore], head: &meta::BackupHead, target: &Target) {
    let dirs: Vec<String> = all.iter().map(|one| one.dir.display().to_string()).collect();
    if target.output.is_structured() {
        target.output.print(&json!({
            "dry_run": options.dry_run, "directories": dirs, "index": head.index, "epoch": head.epoch,
            "made_at_s": head.made_at_s,
        }));
        return;
    }
    let would = if options.dry_run { "would create" } else { "created" };
    println!("{would} {} from the state of log entry {}, map epoch {}", dirs.join(", "), head.index, head.epoch);
    if options.data.is_none() {
        println!(
            "the previous contents are kept next to them (*.before-restore-*); delete those once the cluster is healthy"
        );
    }
    let named: Vec<u64> = all.iter().map(|one| one.id).collect();
    let elsewhere = all.first().into_iter().flat_map(|one| &one.members).filter(|(id, _)| !named.contains(id));
    let elsewhere: Vec<String> = elsewhere.map(|(id, address)| format!("member {id} at {address}")).collect();
    if !elsewhere.is_empty() {
        println!("repeat this command with the same file and --lost-osd on the hosts of: {}", elsewhere.join(", "));
    }
    println!("metadata changes after the backup are lost; start the members, then the OSDs: no placement group is");
    println!("served until every OSD has reported its state (`cairn health` lists the missing OSDs)");
    println!("all attachments have ended: attach the volumes again, and delete the pods that use them");
}
