//! Keeps the members in `cluster.json` in line with the membership that a quorum confirms. A removed member is not restarted,
//! one added for this host's address is started, and each new process gets the current list. In the other direction, a
//! readdressed host reports its members' addresses.

use std::sync::Arc;
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_meta_client::MetaClient;
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::{ChangeMemberRequest, StatusReply, StatusRequest, UpdateMember};
use cairn_types::ClusterVersion;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::cluster::Member;
use crate::{Cluster, Layout};

/// Poll interval, and the longer one used while all members are healthy and unchanged.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Poll interval while the metadata service lacks the new address of a member of this host.
const READDRESS_POLL: Duration = Duration::from_millis(100);
/// How long the members may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Polls the membership until `shutdown`, and signals `changed` after updating the configuration. `reloaded` signals that a
/// command has changed the members' addresses in it.
pub(crate) async fn follow(
    layout: Layout,
    credentials: Arc<Credentials>,
    changed: Arc<Notify>,
    reloaded: Arc<Notify>,
    shutdown: CancellationToken,
) {
    let work = async {
        let (mut client, mut found) = (None, None);
        loop {
            let interval = if found == Some(PollResult::Stable) { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
            let readdressed = Cluster::load(&layout).ok().flatten().is_some_and(|c| !c.readdressed.is_empty());
            tokio::select! {
                () = tokio::time::sleep(if readdressed { READDRESS_POLL } else { interval }) => {}
                () = reloaded.notified() => client = None,
            }
            found = poll_members(&layout, &credentials, &mut client).await;
            if found == Some(PollResult::Changed) {
                changed.notify_one();
            }
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = work => {}
    }
}

#[derive(PartialEq)]
enum PollResult {
    Changed,
    /// A member is missing or does not vote yet, so a change may come soon.
    Unsettled,
    Stable,
}

/// Polls once. `None` if the members do not answer or the configuration is locked. `kept` caches a working client.
async fn poll_members(
    layout: &Layout,
    credentials: &Arc<Credentials>,
    kept: &mut Option<MetaClient>,
) -> Option<PollResult> {
    let _lock = Cluster::try_lock(layout)?;
    let mut cluster = Cluster::load(layout).ok()??;
    let connect = || MetaClient::with_credentials(&cluster.meta_endpoints(), Some(Arc::clone(credentials))).ok();
    let client = kept.take().or_else(connect)?;
    // Confirmed by a quorum, because a lagging member may still list a removed one.
    let asked = client.status(StatusRequest { confirmed: true });
    let status = tokio::time::timeout(CALL_TIMEOUT, asked).await.ok()?.ok()?;
    let before = cluster.clone();
    cluster.follow_members(layout, &status);
    for member in cluster.members.iter().filter(|member| cluster.readdressed.contains(&member.id)) {
        let change = Some(Change::Update(UpdateMember { id: member.id, address: member.address.clone() }));
        let update = client.change_member(ChangeMemberRequest { mutation: None, dry_run: false, change });
        if let Ok(Err(error)) = tokio::time::timeout(CALL_TIMEOUT, update).await {
            tracing::error!(member = member.id, %error, "cannot update the member's address in the metadata service; retrying");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    if cluster == before {
        *kept = Some(client);
        let stable = cluster.formed.is_some() && status.members.iter().all(|member| member.healthy && !member.learner);
        return Some(if stable { PollResult::Stable } else { PollResult::Unsettled });
    }
    match cluster.save(layout) {
        Ok(()) => {
            tracing::info!(
                members = ?cluster.meta_endpoints(), members_on_this_host = ?cluster.own_members,
                "metadata members updated in this host's cluster.json"
            )
        }
        Err(error) => tracing::error!(%error, "cannot update cluster.json with the current metadata members"),
    }
    Some(PollResult::Changed)
}

impl Cluster {
    /// Adopts the member list from `status`. Ignores a status from another cluster, or from one that is not formed yet.
    pub fn follow_members(&mut self, layout: &Layout, status: &StatusReply) {
        let known = self.formed.as_ref().is_none_or(|name| *name == status.cluster_id);
        if status.cluster_id.is_empty() || status.members.is_empty() || !known {
            return;
        }
        self.formed = Some(status.cluster_id.clone());
        self.cluster_version = Some(ClusterVersion::from_wire(status.cluster_version).0);
        let mut members: Vec<Member> =
            status.members.iter().map(|m| Member { id: m.id, address: m.address.clone() }).collect();
        self.readdressed.retain(|id| {
            let local = self.members.iter().find(|member| member.id == *id);
            let stale = members.iter_mut().find(|member| member.id == *id).zip(local);
            stale
                .filter(|(member, local)| **member != **local)
                .map(|(member, local)| member.clone_from(local))
                .is_some()
        });
        self.members = members;
        let here =
            self.network.as_ref().filter(|_| self.trust.is_admin()).map(|network| network.meta_address().to_string());
        for member in status.members.iter().filter(|m| m.learner && Some(&m.address) == here.as_ref()) {
            // A member added for this host from elsewhere, whose directory does not exist yet.
            if !layout.meta(member.id).join("MEMBER").exists() && !self.joining.contains(&member.id) {
                // It may have the address of the member that it replaces.
                self.own_members.retain(|own| *own != member.replaces && *own != member.id);
                self.own_members.push(member.id);
                self.joining.push(member.id);
            }
        }
        let is_member = |id: &u64| status.members.iter().any(|m| m.id == *id);
        self.own_members.retain(is_member);
        self.joining.retain(|id| status.members.iter().any(|m| m.id == *id && m.learner));
    }

    /// Records a new member of this host.
    pub fn add_own_member(&mut self, id: u64, address: String) {
        self.members.retain(|member| member.id != id);
        self.members.push(Member { id, address });
        self.own_members.push(id);
        self.joining.push(id);
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta;

    use super::*;
    use crate::cluster::Network;
    use crate::roles;

    fn status(members: &[(u64, &str, bool, u64)]) -> StatusReply {
        let member = |(id, address, learner, replaces): &(u64, &str, bool, u64)| meta::Member {
            id: *id,
            address: (*address).to_owned(),
            learner: *learner,
            replaces: *replaces,
            ..meta::Member::default()
        };
        StatusReply { cluster_id: "c".into(), members: members.iter().map(member).collect(), ..StatusReply::default() }
    }

    fn host(layout: &Layout) -> Cluster {
        let network = Network { address: [10, 0, 0, 2].into(), base_port: 7400, insecure_listen: true, door: false };
        let members = [1, 2, 3].map(|id| Member { id, address: format!("10.0.0.{id}:7400") }).to_vec();
        let cluster = Cluster::of_host("b".into(), ("z".into(), "r".into()), members, network);
        cluster.save(layout).unwrap();
        cluster
    }

    fn arguments(layout: &Layout, cluster: &Cluster) -> Vec<String> {
        let metas = roles::all(layout, cluster).into_iter().filter(|role| role.kind == roles::RoleKind::Meta);
        metas.map(|role| format!("{} {}", role.name, role.args.join(" "))).collect()
    }

    #[test]
    fn only_a_cluster_that_begins_is_told_with_whom() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut cluster = host(&layout);
        let args = arguments(&layout, &cluster);
        assert!(args[0].contains("--id 2") && args[0].contains("--members 1=10.0.0.1:7400,2="), "{args:?}");
        let three = [(1, "10.0.0.1:7400", false, 0), (2, "10.0.0.2:7400", false, 0), (3, "10.0.0.3:7400", false, 0)];
        cluster.follow_members(&layout, &StatusReply { cluster_id: String::new(), ..status(&three) });
        assert_eq!(cluster.formed, None);
        cluster.follow_members(&layout, &status(&three));
        let args = arguments(&layout, &cluster);
        assert!(
            args[0].starts_with("meta-2") && !args[0].contains("--members") && !args[0].contains("--id"),
            "{args:?}"
        );
        let formed = cluster.clone();
        cluster.follow_members(&layout, &StatusReply { cluster_id: "other".into(), ..status(&[]) });
        assert_eq!(cluster, formed);
    }

    #[test]
    fn who_was_removed_is_not_started_again_and_who_was_announced_for_this_host_is() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut cluster = host(&layout);
        let one = (1, "10.0.0.1:7400", false, 0);
        let replacing = [one, (2, "10.0.0.2:7400", false, 0), (4, "10.0.0.2:7400", true, 2)];
        cluster.follow_members(&layout, &status(&replacing));
        assert_eq!((cluster.own_members.clone(), cluster.joining.clone()), (vec![4], vec![4]), "at its own address");
        let args = arguments(&layout, &cluster);
        assert!(args[0].starts_with("meta-4") && args[0].contains("--join 10.0.0.1:7400"), "{args:?}");
        cluster.follow_members(&layout, &status(&[one, (4, "10.0.0.2:7400", false, 0)]));
        assert!(cluster.joining.is_empty() && cluster.meta_endpoints().len() == 2);
        cluster.follow_members(&layout, &status(&[one]));
        assert!(arguments(&layout, &cluster).is_empty());
    }
}
