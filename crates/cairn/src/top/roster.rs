//! The daemons that should report. One that is dead, cut off or too old is in no reply, so only the cluster's state names it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cairn_activity::{Activity, Daemon};
use cairn_meta_client::MetaClient;
use cairn_proto::meta::{DaemonKind, ListNodesRequest};
use cairn_types::OsdId;

/// How long the list is used before it is read again.
const MAX_AGE: Duration = Duration::from_secs(10);
/// How long reading it may delay one sample.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Every OSD, and the attach daemon of every node that has a volume attached.
#[derive(Default)]
pub(super) struct Roster {
    daemons: BTreeSet<Daemon>,
    checked: Option<Instant>,
}

impl Roster {
    /// It needs a quorum. Without one, the previous list stays.
    pub(super) async fn refresh(&mut self, client: &MetaClient) {
        if self.checked.is_some_and(|at| at.elapsed() < MAX_AGE) {
            return;
        }
        // The upgrade status lists the OSDs without the size of the cluster map.
        let both = futures::future::try_join(client.upgrade_status(), client.list_nodes(ListNodesRequest {}));
        if let Ok(Ok((status, nodes))) = tokio::time::timeout(TIMEOUT, both).await {
            let osds = status.daemons.into_iter().filter(|daemon| daemon.kind() == DaemonKind::Osd);
            let osds = osds.filter_map(|daemon| {
                Some(Daemon { osd: Some(OsdId(daemon.name.strip_prefix("osd-")?.parse().ok()?)), host: daemon.host })
            });
            let nodes = nodes.nodes.into_iter().filter(|node| node.attached_volumes > 0);
            self.daemons = osds.chain(nodes.map(|node| Daemon { osd: None, host: node.name })).collect();
        }
        self.checked = Some(Instant::now());
    }

    /// Those that are not connected to the member that answered.
    pub(super) fn missing_from(&self, activity: &Activity) -> Vec<Daemon> {
        let connected: BTreeSet<&Daemon> =
            activity.measured.iter().chain(&activity.silent).chain(&activity.starting).collect();
        self.daemons.iter().filter(|daemon| !connected.contains(daemon)).cloned().collect()
    }
}
