//! The scenarios. Each runs on a new cluster and need not clean up.

mod backup;
mod chart;
mod encryption;
mod maintenance;
mod monitoring;
mod platform;
mod plugin;
mod recovery;
mod security;
mod smoke;
mod upgrade;

use anyhow::Result;

use super::Kube;

pub(super) struct Scenario {
    pub(super) name: &'static str,
    /// 1 or 3.
    pub(super) nodes: usize,
    /// Whether it begins with the chart installed and Cairn healthy. Otherwise it calls `install` itself.
    pub(super) installed: bool,
    pub(super) run: fn(&Kube) -> Result<()>,
}

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "smoke", nodes: 1, installed: true, run: smoke::smoke },
    Scenario { name: "snapshots", nodes: 1, installed: false, run: smoke::snapshots },
    Scenario { name: "upgrade", nodes: 3, installed: false, run: upgrade::upgrade },
    Scenario { name: "rollback", nodes: 3, installed: false, run: upgrade::rollback },
    Scenario { name: "platform", nodes: 1, installed: false, run: platform::platform },
    Scenario { name: "members", nodes: 3, installed: true, run: maintenance::members },
    Scenario { name: "replace-nodes", nodes: 3, installed: true, run: maintenance::replace_nodes },
    Scenario { name: "osd-sets", nodes: 3, installed: false, run: maintenance::osd_sets },
    Scenario { name: "node-failures", nodes: 3, installed: true, run: recovery::node_failures },
    Scenario { name: "lost-quorum", nodes: 3, installed: true, run: recovery::lost_quorum },
    Scenario { name: "restarts", nodes: 1, installed: true, run: chart::restarts },
    Scenario { name: "chart-changes", nodes: 1, installed: false, run: chart::changes },
    Scenario { name: "encryption", nodes: 1, installed: false, run: encryption::encryption },
    Scenario { name: "security", nodes: 3, installed: true, run: security::security },
    Scenario { name: "reinstall", nodes: 1, installed: true, run: security::reinstall },
    Scenario { name: "monitoring", nodes: 1, installed: true, run: monitoring::monitoring },
    Scenario { name: "backup", nodes: 1, installed: false, run: backup::backup },
];
