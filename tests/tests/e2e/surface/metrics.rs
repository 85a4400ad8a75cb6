//! Derives metric names, types and label names from the metrics endpoints of a cluster that has done some work.

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, until};

use super::cli::Commands;
use super::list::Items;

/// Roles that `cairn up` does not start. The relay has only the process metrics that all roles share, and the operator
/// runs only under the Helm chart.
const NOT_STARTED: &[&str] = &["operator", "relay"];

/// Metrics that exist only after an event which this cluster has by chance. The `fencing` tests cause refused requests,
/// and read this counter and its label by name.
const OCCASIONAL: &[&str] = &["cairn_osd_requests_refused"];

pub(super) fn observe(cluster: &Cluster, commands: &Commands, stored: &Items) -> Result<Items> {
    let mut pages = Vec::new();
    let processes = cluster.processes()?;
    for role in commands.with("--metrics VALUE").filter(|role| !NOT_STARTED.contains(role)) {
        let names =
            processes.iter().map(|(name, _)| name).filter(|name| *name == role || name.split('-').next() == Some(role));
        let before = pages.len();
        pages.extend(names.map(|name| (role, name)));
        ensure!(pages.len() > before, "no `{role}` process runs; start one, or add it to NOT_STARTED with the reason");
    }
    let mut items = Items::new();
    let mut scrape = || {
        for (role, process) in &pages {
            items.extend(parse(&cluster.metrics(process)?).iter().map(|item| format!("{role}: {item}")));
        }
        anyhow::Ok(stored.is_subset(&items))
    };
    // Some gauges are set by a timer, and the leader caches the cluster's for 15 s. After the timeout, the comparison names
    // what is missing.
    if until("every stored metric appears", 30, || Ok(scrape()?.then_some(()))).is_err() {
        scrape()?;
    }
    Ok(items)
}

fn parse(page: &str) -> Items {
    let mut items = Items::new();
    let mut family = None;
    for line in page.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            family = Some(name).filter(|name| !OCCASIONAL.contains(name));
            items.extend(family.map(|name| format!("{name} {kind}")));
        } else if let Some(name) = family.filter(|name| line.starts_with(name))
            && let Some((_, labels)) = line.split_once('{')
        {
            // Every second piece is a quoted value.
            let labels = labels.replace("\\\\", "").replace("\\\"", "");
            let labels =
                labels.split('"').step_by(2).filter_map(|piece| piece.trim_start_matches(',').strip_suffix('='));
            items.extend(labels.map(|label| format!("{name} label {label}")));
        }
    }
    items
}

#[test]
fn a_page_gives_names_types_and_label_names() {
    let page =
        "# HELP calls Calls {a=\"b\"}\n# TYPE calls counter\ncalls_total{role=\"osd\",what=\"x=\\\",y=\"} 3\n# EOF\n";
    assert_eq!(Vec::from_iter(parse(page)), ["calls counter", "calls label role", "calls label what"]);
}
