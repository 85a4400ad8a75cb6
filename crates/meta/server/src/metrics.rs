//! A member's Prometheus metrics. Most are computed when the metrics page is read.

pub(crate) mod cluster;
mod render;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::gateway::Gateway;
use crate::peers::Peers;

/// Counters that the driver updates.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) proposals: AtomicU64,
    pub(crate) applied: AtomicU64,
    pub(crate) reads: AtomicU64,
    pub(crate) snapshots_installed: AtomicU64,
    pub(crate) leader_changes: AtomicU64,
    /// Refreshed periodically.
    pub(crate) db_bytes: AtomicU64,
}

/// Increments a counter.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The metrics of one member.
pub(crate) struct MemberMetrics {
    pub(crate) gateway: Gateway,
    pub(crate) peers: Arc<Peers>,
    pub(crate) counts: Arc<Counts>,
}

impl fmt::Debug for MemberMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberFigures")
    }
}

impl Collector for MemberMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (leadership, progress) = (self.gateway.leadership(), self.gateway.progress());
        let waiting = self.gateway.waiting();
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let gauges = [
            ("meta_raft_term", "Current Raft term of this member", leadership.role.term),
            ("meta_raft_leader", "Member id of the leader; 0 if none is known", leadership.role.leader),
            ("meta_raft_leads", "1 if this member is the leader", u64::from(leadership.surely)),
            ("meta_raft_commit_index", "The last entry known to be committed", progress.committed),
            ("meta_raft_applied_index", "The last applied entry", progress.applied.index),
            ("meta_raft_last_index", "The end of the log", progress.last_index),
            ("meta_raft_checkpoint_index", "Log index of the newest checkpoint", progress.checkpoint),
            ("meta_members", "Voting members", self.peers.count() as u64),
            ("meta_members_reachable", "Voting members heard from recently", self.peers.reachable() as u64),
            ("meta_proposals_waiting", "Proposals in progress", waiting.0 as u64),
            ("meta_reads_waiting", "Linearizable reads in progress", waiting.1 as u64),
            ("meta_db_bytes", "Log and state on disk and in memory tables", of(&self.counts.db_bytes)),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        let counters = [
            ("meta_proposals", "Commands that clients proposed here", of(&self.counts.proposals)),
            ("meta_applied", "Commands that were applied", of(&self.counts.applied)),
            ("meta_reads", "Linearizable reads", of(&self.counts.reads)),
            ("meta_snapshots_installed", "Snapshots received from a leader", of(&self.counts.snapshots_installed)),
            ("meta_leader_changes", "Changes of leader or term that were seen", of(&self.counts.leader_changes)),
        ];
        for (name, help, value) in counters {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)?;
        }
        Ok(())
    }
}
