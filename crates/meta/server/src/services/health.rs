//! The health reply: the state machine's checks, and those that only a running member can make.

use std::time::Duration;

use cairn_meta_core::{backups, conditions, health, upgrade};
use cairn_proto::meta::{Condition, HealthCheck, HealthReply, MemberRecord};
use cairn_proto::meta_raft::GetConditionsRequest;
use cairn_proto::meta_raft::raft_client::RaftClient;

use super::meta::MetaService;
use crate::clock;
use crate::gateway::CallError;

/// Clock skew above this gives a warning. Timestamps in records and key-value leases depend on the members' clocks.
const SKEW: Duration = Duration::from_secs(2);
/// How long a health reply waits for a member's conditions.
const CONDITIONS_TIMEOUT: Duration = Duration::from_millis(300);

impl MetaService {
    pub(crate) async fn all_checks(&self) -> Result<HealthReply, CallError> {
        let mut ours: Vec<HealthCheck> = self.members_down().into_iter().chain(self.clocks_differ()).collect();
        let reports = self.upgrader.reports();
        let mut reported = self.member_conditions().await;
        reported.extend(reports.daemons.iter().flat_map(|daemon| &daemon.conditions).cloned());
        ours.extend(conditions::checks(&reported));
        let target = reports.target();
        let checks = self.gateway.read(move |machine, state| {
            let mut checks = health::health(machine).checks;
            checks.append(&mut ours);
            checks.extend(backups::checks(machine, state, clock::now_s()));
            checks.extend(upgrade::checks(machine, &upgrade::survey(machine, &reports, target), target));
            conditions::correct_remedies(&mut checks);
            health::mute(machine, &mut checks, clock::now_s());
            checks
        });
        Ok(health::summarize(checks.await?))
    }

    /// The conditions of every member that answers in time. One of release 0.1.0 has none.
    async fn member_conditions(&self) -> Vec<Condition> {
        let ask = async |member: u64| -> Option<Vec<Condition>> {
            if member == self.me {
                return Some(self.disk_space.condition().await.into_iter().collect());
            }
            let channel = self.peers.channel(member).filter(|_| self.peers.is_reachable(member))?;
            let reply = RaftClient::new(channel).get_conditions(GetConditionsRequest {}).await.ok()?;
            Some(reply.into_inner().conditions)
        };
        let members: Vec<u64> = self.peers.members().iter().map(|member| member.id).collect();
        let asked: Vec<_> = members.into_iter().map(|id| tokio::time::timeout(CONDITIONS_TIMEOUT, ask(id))).collect();
        futures::future::join_all(asked).await.into_iter().flatten().flatten().flatten().collect()
    }

    fn clocks_differ(&self) -> Option<HealthCheck> {
        let skewed = self.peers.skews().into_iter().filter(|(_, ms)| ms.unsigned_abs() > SKEW.as_millis() as u64);
        let details: Vec<String> = skewed
            .map(|(id, ms)| {
                format!("the clock of member {id} is {:+.1} s off that of member {}", ms as f64 / 1e3, self.me)
            })
            .collect();
        let summary =
            format!("the clocks of {} metadata members differ by more than {} s", details.len(), SKEW.as_secs());
        let remedy = "run chrony or another NTP client on every host";
        (!details.is_empty()).then(|| health::check("META_CLOCK_SKEW", false, summary, remedy, details))
    }

    fn members_down(&self) -> Option<HealthCheck> {
        let members = self.peers.members();
        let is_silent = |m: &&MemberRecord| !self.peers.is_reachable(m.id);
        let silent: Vec<String> =
            members.iter().filter(is_silent).map(|m| format!("member {} at {}", m.id, m.address)).collect();
        if silent.is_empty() {
            return None;
        }
        let summary = format!("{} of {} metadata members not reachable", silent.len(), members.len());
        // Learners do not count towards the quorum.
        let silent_voters = members.iter().filter(is_silent).filter(|m| !m.learner).count();
        let severe = silent_voters * 2 >= self.peers.count();
        let remedy = "restart them; if a member's disk is lost, replace the member: cairn meta replace ID ADDRESS";
        Some(health::check("META_DOWN", severe, summary, remedy, silent))
    }
}
