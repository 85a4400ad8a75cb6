//! Carries out `cairn upgrade finalize` and its abort. Any member can; `meta-core::upgrade` makes the decisions.
//!
//! Each member's directory records the cluster version that a build must support to open it. Finalize first sets this
//! required version to the target on every member, and then commits the new cluster version through Raft. An abort sets the
//! required version back to the current cluster version, so that the older build can be started again.
//!
//! Safety does not depend on this sequence: see `meta-raft`'s `node/version.rs`. The sequence makes sure that no member
//! is left behind, because after the first step none of them can be started with an older build.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_meta_core::Refusal;
use cairn_meta_core::upgrade::{self, Reports};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    AbortFinalizeReply, DaemonState, DaemonStatus, ErrorCode, FinalizeReply, FinalizeRequest, RaiseClusterVersion,
    UpgradeStatusReply,
};
use cairn_proto::meta_raft::RequireVersionRequest;
use cairn_proto::meta_raft::raft_client::RaftClient;
use cairn_types::ClusterVersion;

use crate::announcements::Announcements;
use crate::gateway::{CallError, Gateway};
use crate::leader::command;
use crate::peers::Peers;

/// How long a member may take to write its member file and answer.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// Daemons dial a member again after at most 2 s.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(2500);
const ANNOUNCE_POLL: Duration = Duration::from_millis(100);
const RETRY_OR_ABORT: &str = "run `cairn upgrade finalize` again when every member is up, or `cairn upgrade finalize \
                              --abort` before you roll back";

/// One member's side of an upgrade; cheap to clone.
#[derive(Clone)]
pub(crate) struct Upgrader {
    /// This member's id.
    pub(crate) me: u64,
    /// The newest version that this build supports.
    pub(crate) supported: ClusterVersion,
    pub(crate) gateway: Gateway,
    pub(crate) peers: Arc<Peers>,
    pub(crate) announcements: Announcements,
    pub(crate) started: Instant,
}

impl Upgrader {
    pub(crate) fn reports(&self) -> Reports {
        Reports { members: self.peers.builds(), daemons: self.announcements.all() }
    }

    /// The upgrade status. Just after this member's start it waits briefly for silent daemons, which may still be
    /// reconnecting.
    pub(crate) async fn status(&self) -> Result<UpgradeStatusReply, CallError> {
        loop {
            let status = self.status_now().await?;
            let silent = |daemon: &DaemonStatus| daemon.blocks_finalize && daemon.state() == DaemonState::Silent;
            if self.started.elapsed() >= ANNOUNCE_TIMEOUT || !status.daemons.iter().any(silent) {
                return Ok(status);
            }
            tokio::time::sleep(ANNOUNCE_POLL).await;
        }
    }

    async fn status_now(&self) -> Result<UpgradeStatusReply, CallError> {
        let reports = self.reports();
        let target = reports.target();
        let survey =
            self.gateway.read(move |machine, _| (machine.version(), upgrade::survey(machine, &reports, target)));
        let (version, daemons) = survey.await?;
        let finalize_started = self.gateway.progress().required.max(self.peers.highest_required()) > version;
        Ok(UpgradeStatusReply { cluster_version: version.0, target_version: target.0, daemons, finalize_started })
    }

    pub(crate) async fn finalize(&self, request: FinalizeRequest) -> Result<FinalizeReply, CallError> {
        let status = self.status().await?;
        // If this member does not support the target, it is behind itself, and the check refuses.
        let (previous_version, target) = (status.cluster_version, ClusterVersion(status.target_version));
        let reply = FinalizeReply { previous_version, cluster_version: previous_version.max(target.0) };
        upgrade::check_finalize(&status.daemons, target, &request.ignore_nodes)?;
        if request.dry_run || previous_version == reply.cluster_version {
            return Ok(reply);
        }
        // The member list is read again after each step: a member that did not require the target yet may have admitted a
        // new one meanwhile.
        let mut prepared = Vec::new();
        while let Some(member) = self.participants().await?.into_iter().find(|member| !prepared.contains(member)) {
            self.require(member, target).await?;
            prepared.push(member);
        }
        let raise = Payload::RaiseClusterVersion(RaiseClusterVersion { version: target.0 });
        self.gateway.propose(command(raise, String::new())).await?;
        tracing::info!(previous_version, cluster_version = reply.cluster_version, "upgrade finalized");
        Ok(reply)
    }

    pub(crate) async fn abort(&self) -> Result<AbortFinalizeReply, CallError> {
        let version = self.gateway.read(|machine, _| machine.version()).await?;
        if version >= self.reports().target() {
            let message = format!("the upgrade to cluster version {version} is finalized, and that cannot be undone");
            return Err(Refusal::new(ErrorCode::FailedPrecondition, message).into());
        }
        let builds = self.peers.builds();
        // A member that runs an older build has opened its directory, so that directory does not require the new version.
        let older = |member: &u64| builds.get(member).is_some_and(|build| build.supported <= version);
        let members: Vec<u64> = self.participants().await?.into_iter().filter(|member| !older(member)).collect();
        // Two rounds: until the leader's own required version is reset, it may send the new version to a member that was
        // already reset, which then requires it again.
        for _ in 0..2 {
            let results = futures::future::join_all(members.iter().map(|member| self.require(*member, version))).await;
            for (member, result) in members.iter().zip(results) {
                let required = result?;
                if required > version {
                    let message = format!(
                        "cannot abort the finalize: metadata member {member} has the entry for cluster version \
                         {required} in its log"
                    );
                    let remedy =
                        "run `cairn upgrade status` to see whether the upgrade is finalized; if not, try again";
                    return Err(Refusal::new(ErrorCode::FailedPrecondition, message).remedy(remedy).into());
                }
            }
        }
        tracing::info!(cluster_version = version.0, "upgrade finalize aborted; the cluster version is unchanged");
        Ok(AbortFinalizeReply { cluster_version: version.0 })
    }

    async fn participants(&self) -> Result<Vec<u64>, CallError> {
        self.gateway.read(|machine, _| upgrade::participants(machine).map(|member| member.id).collect()).await
    }

    /// Sets the version that one member's directory requires, and returns the resulting one.
    async fn require(&self, member: u64, version: ClusterVersion) -> Result<ClusterVersion, CallError> {
        if member == self.me {
            return self.gateway.require_version(version).await;
        }
        let request =
            RequireVersionRequest { hello: Some(self.peers.hello(member, &self.gateway)), version: version.0 };
        let ask = async {
            let channel = self.peers.channel(member).ok_or("its address is not known")?;
            let reply = RaftClient::new(channel).require_version(request).await;
            reply.map(|reply| ClusterVersion::from_wire(reply.get_ref().version)).map_err(|status| {
                match status.code() {
                    tonic::Code::Unimplemented => "it runs release 0.1.0".to_owned(),
                    _ => status.message().to_owned(),
                }
            })
        };
        let answer =
            tokio::time::timeout(MEMBER_TIMEOUT, ask).await.unwrap_or_else(|_| Err("it does not answer".to_owned()));
        answer.map_err(|cause| {
            let message = format!("metadata member {member} did not record cluster version {version}: {cause}");
            Refusal::new(ErrorCode::FailedPrecondition, message).remedy(RETRY_OR_ABORT).into()
        })
    }
}
