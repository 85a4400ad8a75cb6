//! The check before each restart: the metadata service keeps its quorum, and every PG keeps `min_size` copies.

use cairn_availability::{below_min_size, current_map, describe, is_up, keeps_quorum};
use cairn_meta_client::MetaClient;
use cairn_proto::meta::{StatusReply, StatusRequest};
use cairn_types::map::ClusterMap;

use super::daemon::{Daemon, Kind};
use super::{UpgradeError, members};

/// The cluster at one moment, confirmed by a quorum.
pub(super) struct View {
    pub(super) status: StatusReply,
    pub(super) map: ClusterMap,
    /// The voters that are up to date. Probed only when a member is to restart.
    pub(super) answering: Vec<u64>,
}

impl View {
    pub(super) async fn fetch(client: &MetaClient, stopping: &[&Daemon]) -> Result<Self, UpgradeError> {
        let status = client.status(StatusRequest { confirmed: true }).await?;
        let answering = match stopping.iter().any(|daemon| matches!(daemon.kind, Kind::Member { .. })) {
            true => members::answering_voters(&status.members).await,
            false => Vec::new(),
        };
        Ok(Self { map: current_map(client).await?, status, answering })
    }

    /// Fails with [`UpgradeError::Unsafe`] or [`UpgradeError::NeedsDowntime`].
    pub(super) fn check(&self, daemon: &Daemon) -> Result<(), UpgradeError> {
        match daemon.kind {
            Kind::Member { id, .. } => self.check_member(&daemon.name, id),
            Kind::Osd { .. } => self.check_osd(daemon),
            _ => Ok(()),
        }
    }

    fn check_member(&self, name: &str, id: u64) -> Result<(), UpgradeError> {
        let voters: Vec<u64> = self.status.members.iter().filter(|member| !member.learner).map(|m| m.id).collect();
        if !voters.contains(&id) || keeps_quorum(voters.len(), &self.answering, id) {
            return Ok(());
        }
        let cause = format!("restarting {name} would leave the metadata service without a quorum");
        let missing = voters.iter().filter(|voter| !self.answering.contains(voter));
        let missing: Vec<String> = missing.map(|voter| format!("member {voter}")).collect();
        if missing.is_empty() {
            return Err(UpgradeError::NeedsDowntime(cause));
        }
        Err(UpgradeError::Unsafe {
            cause,
            remedy: format!("start or replace {} (`cairn meta ls`)", missing.join(", ")),
        })
    }

    fn check_osd(&self, daemon: &Daemon) -> Result<(), UpgradeError> {
        let Some(osd) = daemon.osd(&self.map) else { return Ok(()) };
        let short = below_min_size(&self.map, &[osd.id]).into_iter().filter(|pg| pg.affected);
        let (unavoidable, avoidable): (Vec<_>, Vec<_>) = short.partition(|pg| pg.unavoidable);
        let cause = |short| format!("restarting {} would take {}", self.name_of(daemon), describe(short));
        if !avoidable.is_empty() {
            let down = self.map.osds.values().filter(|osd| osd.placed && !is_up(&self.map, osd.id));
            let remedy = match down.map(|osd| format!("{} on host {}", osd.id, osd.location.host)).collect::<Vec<_>>() {
                down if down.is_empty() => "wait for recovery (`cairn health`)".to_owned(),
                down => format!("start {} or take it out (`cairn osd out`), wait for recovery", down.join(", ")),
            };
            return Err(UpgradeError::Unsafe { cause: cause(&avoidable), remedy });
        }
        if unavoidable.is_empty() { Ok(()) } else { Err(UpgradeError::NeedsDowntime(cause(&unavoidable))) }
    }

    /// A process that release 0.1.0 named keeps that name until all OSDs of its host are stopped.
    fn name_of(&self, daemon: &Daemon) -> String {
        match daemon.osd(&self.map).map(|osd| osd.id.to_string()).filter(|id| *id != daemon.name) {
            Some(id) => format!("{id} (process {} of this host)", daemon.name),
            None => daemon.name.clone(),
        }
    }
}
