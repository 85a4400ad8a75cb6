//! Reads the state that every page needs, the pending data movement, and during an outage the state of each member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::now_s;
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta;
use cairn_types::map::ClusterMap;
use cairn_types::{OsdId, PoolId};
use cairn_view::pg::Condition;
use cairn_view::progress::Progress;

use super::forecast::{Forecast, Growth, headroom};
use crate::{Host, lock};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Progress is counted from a new start after a gap of this length, in which another movement may have begun.
const MOVEMENT_GAP_S: u64 = 3600;

/// The number of PGs in each condition that occurs.
pub(crate) type PgCounts = BTreeMap<Condition, u64>;

pub(crate) struct Cluster {
    pub(crate) status: meta::StatusReply,
    pub(crate) health: meta::HealthReply,
    pub(crate) map: ClusterMap,
    pub(crate) pools: Vec<meta::PoolStatus>,
    pub(crate) nodes: Vec<meta::Node>,
    pub(crate) forecast: Forecast,
    pub(crate) pgs: PgCounts,
    pub(crate) pgs_by_pool: BTreeMap<PoolId, PgCounts>,
    /// Of the PGs that have an in-sync copy on the OSD.
    pub(crate) pgs_by_osd: BTreeMap<OsdId, PgCounts>,
}

impl Cluster {
    pub(super) async fn read(
        client: MetaClient,
        host: Arc<dyn Host>,
        growth: Arc<std::sync::Mutex<Growth>>,
    ) -> Result<Self, MetaError> {
        // A member without a quorum would answer some of the other calls from its own, old state.
        let status = client.status(meta::StatusRequest { confirmed: true }).await?;
        let (mut health, map, pools, nodes) = tokio::try_join!(
            client.health(meta::HealthRequest {}),
            client.map_once(),
            client.list_pools(meta::ListPoolsRequest {}),
            client.list_nodes(meta::ListNodesRequest {}),
        )?;
        host.add_local_checks(&mut health);
        let usage = status.usage.unwrap_or_default();
        lock(&growth).record(now_s(), usage.used, usage.capacity);
        let forecast = lock(&growth).forecast(headroom(&map));
        let mut pgs = PgCounts::new();
        let (mut pgs_by_pool, mut pgs_by_osd) = (BTreeMap::<_, PgCounts>::new(), BTreeMap::<_, PgCounts>::new());
        for (pg, config) in &map.pgs {
            let condition = Condition::of(&map, *pg, config);
            let count = |counts: &mut PgCounts| *counts.entry(condition).or_default() += 1;
            count(&mut pgs);
            count(pgs_by_pool.entry(pg.pool).or_default());
            config.isr.iter().for_each(|osd| count(pgs_by_osd.entry(*osd).or_default()));
        }
        Ok(Self { status, health, map, pools: pools.pools, nodes: nodes.nodes, forecast, pgs, pgs_by_pool, pgs_by_osd })
    }

    /// Whether a plan would list anything. A plan costs a member a copy of its state, so it is not asked for in vain.
    pub(crate) fn may_have_moves(&self) -> bool {
        self.pools.iter().any(|pool| pool.degraded_pgs > 0 || pool.misplaced_pgs > 0)
            || self.map.pools.values().any(cairn_types::map::Pool::is_splitting)
    }
}

/// The pending moves, and how many there were at first.
pub(crate) struct Movement {
    pub(crate) plan: meta::ChangePlacementReply,
    pub(crate) now: Progress,
    pub(crate) first: Progress,
    pub(crate) first_at_s: u64,
    pub(crate) at_s: u64,
}

impl Movement {
    pub(super) async fn read(client: MetaClient, previous: Option<Arc<Self>>) -> Result<Self, MetaError> {
        let plan =
            client.change_placement(meta::ChangePlacementRequest { dry_run: true, ..Default::default() }).await?;
        Ok(Self::after(previous.as_deref(), plan, now_s()))
    }

    fn after(previous: Option<&Self>, plan: meta::ChangePlacementReply, at_s: u64) -> Self {
        let now = Progress::of(&plan, None);
        let continues = |previous: &&Self| {
            !previous.now.done && now.groups <= previous.now.groups && at_s.abs_diff(previous.at_s) < MOVEMENT_GAP_S
        };
        let (first, first_at_s) = previous.filter(continues).map_or((now, at_s), |same| (same.first, same.first_at_s));
        // Clients go on writing to the PGs that wait.
        let first = Progress { bytes: first.bytes.max(now.bytes), ..first };
        Self { plan, now, first, first_at_s, at_s }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_secs(self.at_s.saturating_sub(self.first_at_s))
    }
}

/// What the members say by themselves, which needs no quorum.
pub(crate) struct Probe {
    /// Those that answered, and those that one of them hears from.
    pub(crate) answering: BTreeSet<u64>,
    /// Empty if none answered.
    pub(crate) members: Vec<meta::Member>,
}

impl Probe {
    pub(super) async fn read(clients: Vec<MetaClient>) -> Self {
        let asked =
            clients.iter().map(|one| tokio::time::timeout(PROBE_TIMEOUT, one.status(meta::StatusRequest::default())));
        let mut probe = Self { answering: BTreeSet::new(), members: Vec::new() };
        for reply in futures::future::join_all(asked).await.into_iter().flatten().flatten() {
            probe.answering.insert(reply.member_id);
            probe.answering.extend(reply.members.iter().filter(|member| member.healthy).map(|member| member.id));
            probe.members = reply.members;
        }
        probe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_counted_from_the_start_of_the_current_movement() {
        let plan = |pgs| meta::ChangePlacementReply {
            moves: vec![meta::PgMove { bytes: 10, ..Default::default() }; pgs],
            ..Default::default()
        };
        let half = Movement::after(Some(&Movement::after(None, plan(8), 100)), plan(4), 130);
        assert_eq!((half.now.fraction(&half.first), half.now.eta(&half.first, half.elapsed())), (0.5, Some(30)));
        for (pgs, at_s) in [(6, 135), (3, 130 + MOVEMENT_GAP_S)] {
            let other = Movement::after(Some(&half), plan(pgs), at_s);
            assert_eq!((other.first.groups, other.first_at_s), (pgs, at_s));
        }
    }
}
