//! `cairn meta ls|add|remove|replace|promote|update|backup|restore`: membership and backups of the metadata service.

use std::path::PathBuf;

use cairn_proto::meta;
use cairn_proto::meta::change_member_request::Change;
use clap::Subcommand;
use serde_json::{Value, json};

use super::meta_local::{self, LocalHost};
use super::{Metadata, Target};
use crate::failure::{Code, Failure, Outcome};

/// Timeout for each chunk of a backup stream.
const BACKUP_CHUNK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Subcommands of `cairn meta`.
#[derive(Subcommand)]
pub(crate) enum MetaVerb {
    /// List the metadata members with their roles and replication progress.
    Ls(Target),
    /// Add a member. It joins as a learner and becomes a voter once it has caught up. A member on this host is started and
    /// awaited; on another host, start it with `cairn meta --dir DIR --listen ADDRESS --join MEMBERS`, before or after this
    /// command.
    Add {
        /// Address (host:port) at which the other members reach it. By default an address on this host.
        address: Option<String>,
        /// Keep it a learner until `cairn meta promote`.
        #[arg(long)]
        learner: bool,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a member. Refused if no majority would be left.
    Remove {
        /// Member id, as shown by `cairn meta ls`.
        id: u64,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Replace a member that is dead or has lost its disk. The new member catches up, then takes over the vote in the same
    /// step that removes the old one. A member on this host is started in a new directory and awaited.
    Replace {
        /// Id of the member to replace.
        id: u64,
        /// Address (host:port) of the new member. By default the old member's address if nothing answers there, otherwise
        /// another address on this host.
        address: Option<String>,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Promote a learner to a voter.
    Promote {
        /// Member id, as shown by `cairn meta ls`.
        id: u64,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Change a member's address. On a host set up by `cairn init` or `cairn join`, `cairn up --address` does this and also
    /// moves the host's other daemons.
    Update {
        /// Member id, as shown by `cairn meta ls`.
        id: u64,
        /// New address, as host:port.
        address: String,
        /// Show what would be done without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Write a backup of all metadata to a file.
    Backup {
        /// Output file; must not exist.
        file: PathBuf,
        #[command(flatten)]
        target: Target,
    },
    /// Create member directories from a backup after all members are lost. The cluster continues under a new Raft identity.
    /// Refused while a member of the old cluster answers.
    Restore {
        /// Backup file written by `cairn meta backup`.
        file: PathBuf,
        /// Directory of the new member; must be empty. By default all members of the cluster in --dir are restored.
        #[arg(long)]
        data: Option<PathBuf>,
        /// Id of the new member.
        #[arg(long, default_value_t = 1)]
        id: u64,
        /// Initial members of the restored cluster: 1=host:port,...
        #[arg(long, value_delimiter = ',', value_parser = crate::roles::member)]
        members: Vec<(u64, String)>,
        /// Number of a permanently lost OSD. The cluster waits for all other OSDs, because their state may be newer than the
        /// backup.
        #[arg(long)]
        lost_osd: Vec<u32>,
        /// Check the backup and show what would be created without creating it.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) async fn run(verb: MetaVerb) -> Outcome {
    match verb {
        MetaVerb::Ls(target) => list(&target).await,
        MetaVerb::Add { address, learner, dry_run, target } => {
            let add = meta::AddMember { stay_learner: learner, ..Default::default() };
            begin(&target, address, add, dry_run).await
        }
        MetaVerb::Replace { id, address, dry_run, target } => {
            let add = meta::AddMember { replaces: id, ..Default::default() };
            begin(&target, address, add, dry_run).await
        }
        MetaVerb::Remove { id, dry_run, target } => {
            change(&target, Change::Remove(id), dry_run).await?;
            if dry_run {
                return Ok(());
            }
            meta_local::wait_until_settled(&target.connect()?).await?;
            meta_local::follow(&target).await
        }
        MetaVerb::Promote { id, dry_run, target } => {
            let promote = meta::PromoteMember { id, instead_of: 0 };
            change(&target, Change::Promote(promote), dry_run).await?;
            if dry_run { Ok(()) } else { meta_local::wait_until_settled(&target.connect()?).await }
        }
        MetaVerb::Update { id, address, dry_run, target } => {
            let update = meta::UpdateMember { id, address };
            change(&target, Change::Update(update), dry_run).await.map(|_| ())
        }
        MetaVerb::Backup { file, target } => backup(&file, &target).await,
        MetaVerb::Restore { file, data, id, members, lost_osd, dry_run, target } => {
            super::restore::run(super::restore::Options { file, data, id, members, lost_osd, dry_run }, &target).await
        }
    }
}

async fn list(target: &Target) -> Outcome {
    let status = target.connect()?.at_leader().await?;
    if target.output.is_structured() {
        target.output.print(&status.members.iter().map(|m| to_json(m, status.leader_id)).collect::<Vec<_>>());
        return Ok(());
    }
    let newest = status.members.iter().map(|m| m.matched).max().unwrap_or(0);
    let rows = status.members.iter().map(|m| {
        let role = match (m.id == status.leader_id, m.learner) {
            (true, _) => "leads".to_owned(),
            (_, true) => "learns".to_owned(),
            _ => "votes".to_owned(),
        };
        let becomes = match (m.replaces, m.learner, m.stay_learner) {
            (0, true, false) => "votes once it has caught up".to_owned(),
            (0, _, _) => String::new(),
            (old, _, _) => format!("replaces member {old}"),
        };
        let reachable = if m.healthy { "yes" } else { "no" };
        let log = if m.matched == 0 { "-".to_owned() } else { m.matched.to_string() };
        let lag = if m.matched == 0 { "-".to_owned() } else { newest.saturating_sub(m.matched).to_string() };
        vec![m.id.to_string(), m.address.clone(), role, reachable.to_owned(), log, becomes, lag]
    });
    target.output.table(&["MEMBER", "ADDRESS", "ROLE", "REACHABLE", "LOG", "NEXT"], &["ENTRIES BEHIND"], rows);
    if status.leader_id == status.member_id && !status.settled {
        println!(
            "a majority has not applied the latest membership change yet; until then, the cluster cannot survive the \
             permanent loss of another member"
        );
    }
    Ok(())
}

fn to_json(m: &meta::Member, leader: u64) -> Value {
    json!({
        "id": m.id, "address": m.address, "leader": m.id == leader, "learner": m.learner, "reachable": m.healthy,
        "matched": m.matched, "replaces": m.replaces,
    })
}

/// Adds a member. If it runs on this host, also starts it and waits for it.
async fn begin(target: &Target, address: Option<String>, mut add: meta::AddMember, dry_run: bool) -> Outcome {
    let metadata = target.connect()?;
    let here = LocalHost::at(target)?;
    add.address = match (&here, address) {
        (_, Some(address)) => address,
        (Some(here), None) => here.address(add.replaces, &metadata.status().await?)?,
        (None, None) => {
            let message =
                "specify the new member's address: no cluster runs from --dir on this host, so there is no default";
            return Err(Failure::new(Code::Failed, message));
        }
    };
    let Some(mut here) = here.filter(|here| !dry_run && here.is_local(&add.address)) else {
        let reply = change(target, Change::Add(add), dry_run).await?;
        next_step(&reply, dry_run, target);
        return Ok(());
    };
    // Fail before any daemon is stopped.
    let request = meta::ChangeMemberRequest { dry_run: true, change: Some(Change::Add(add.clone())), mutation: None };
    metadata.0.change_member(request).await?;
    let stopped_replaced = here.stop_replaced(&add).await?;
    let reply = match change(target, Change::Add(add.clone()), false).await {
        Err(failure) if stopped_replaced => {
            here.restart_replaced(&add)?;
            return Err(failure);
        }
        reply => reply?,
    };
    let id = reply.member.map_or(0, |member| member.id);
    let start = here.start(id, add.address)?;
    meta_local::wait_for(&metadata, &start, id, add.stay_learner).await?;
    meta_local::follow(target).await?;
    if !target.output.is_structured() {
        println!("member {id} {}", if add.stay_learner { "learns" } else { "votes" });
    }
    Ok(())
}

async fn change(target: &Target, change: Change, dry_run: bool) -> Result<meta::ChangeMemberReply, Failure> {
    let metadata = target.connect()?;
    let request = meta::ChangeMemberRequest { mutation: None, dry_run, change: Some(change) };
    let reply = metadata.0.change_member(request).await?;
    if target.output.is_structured() {
        let members: Vec<Value> = reply.members.iter().map(|m| to_json(m, 0)).collect();
        let id = reply.member.as_ref().map_or(0, |m| m.id);
        target.output.print(&json!({"dry_run": dry_run, "member": id, "did": reply.words, "members": members}));
    } else {
        println!("{}{}", if dry_run { "would do: " } else { "" }, reply.words);
    }
    Ok(reply)
}

fn next_step(reply: &meta::ChangeMemberReply, dry_run: bool, target: &Target) {
    let Some(member) = reply.member.as_ref().filter(|_| !dry_run && !target.output.is_structured()) else { return };
    let others: Vec<&str> =
        reply.members.iter().filter(|m| !m.learner && m.id != member.replaces).map(|m| m.address.as_str()).collect();
    println!("start it on its host: cairn meta --dir DIR --listen {} --join {}", member.address, others.join(","));
}

async fn backup(file: &std::path::Path, target: &Target) -> Outcome {
    let (bytes, records, index) = target.connect()?.write_backup(file).await?;
    if target.output.is_structured() {
        target.output.print(&json!({"file": file, "bytes": bytes, "records": records, "index": index}));
    } else {
        let shown = crate::size::show(bytes);
        println!("{}: {records} records in {shown}, everything through log entry {index}", file.display());
    }
    Ok(())
}

impl Metadata {
    /// Writes a metadata backup. Returns its size in bytes, its record count and its last log index.
    pub(crate) async fn write_backup(&self, file: &std::path::Path) -> Result<(u64, u64, u64), Failure> {
        let failed = |error: cairn_meta::backup::BackupError| Failure::new(Code::Failed, error.to_string());
        let mut writer = cairn_meta::backup::Writer::create(file).map_err(failed)?;
        let mut pieces = self.0.backup().await?;
        let (mut index, mut last) = (0, false);
        loop {
            let next = tokio::time::timeout(BACKUP_CHUNK_TIMEOUT, pieces.message()).await;
            let next = next.map_err(|_| {
                Failure::new(Code::Failed, "the backup was interrupted: the metadata member stopped responding")
            })?;
            let Some(piece) = next.map_err(Failure::while_("the backup was interrupted"))? else { break };
            index = piece.head.as_ref().map_or(index, |head| head.index);
            last = writer.take(piece).map_err(failed)?;
        }
        if !last {
            return Err(Failure::new(Code::Failed, "the backup was interrupted; nothing was written; try again"));
        }
        let (bytes, records) = writer.finish().map_err(failed)?;
        Ok((bytes, records, index))
    }

    /// The leader's status if it is reachable. Only the leader knows the other members' progress.
    pub(super) async fn at_leader(&self) -> Result<meta::StatusReply, Failure> {
        let status = self.status().await?;
        let leader = status.members.iter().find(|m| m.id == status.leader_id && m.id != status.member_id);
        let Some(leader) = leader else { return Ok(status) };
        let there = Self::at(std::slice::from_ref(&leader.address))?;
        Ok(tokio::time::timeout(std::time::Duration::from_secs(2), there.status())
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or(status))
    }
}
