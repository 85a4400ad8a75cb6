//! Checks that the public surface only grows. Each test derives a list from the product and compares it with the
//! list stored in `tests/surface/`, whose README gives the rules.

mod chart;
mod classes;
mod cli;
mod json;
mod list;
mod metrics;
mod protobuf;
mod scenario;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, UpOptions, binary, root};

use list::List;

/// The source tree with `proto/` and the chart: this checkout, or the release that `CAIRN_SURFACE_SOURCE` names.
fn source() -> PathBuf {
    std::env::var_os("CAIRN_SURFACE_SOURCE").map_or_else(root, PathBuf::from)
}

#[test]
fn commands_and_flags_only_grow() -> Result<()> {
    let list = List::open("commands")?;
    let commands = cli::observe(&binary()?, list.stored())?;
    // Earlier releases have these formats only for `get`.
    if std::env::var_os("CAIRN_SURFACE_SOURCE").is_none() {
        let with = |format: &str| Vec::from_iter(commands.with(&format!("--output = {format}")));
        ensure!(with("yaml") == with("json") && with("wide") == with("json"), "a command lacks -o yaml or -o wide");
    }
    list.check(&commands.items)
}

#[test]
fn protobuf_definitions_only_grow() -> Result<()> {
    List::open("protobuf")?.check(&protobuf::observe(&source().join("proto"))?)
}

#[test]
fn chart_values_only_grow() -> Result<()> {
    List::open("chart-values")?.check(&chart::observe(&source().join("deploy/helm/cairn"))?)
}

#[test]
fn what_a_running_cluster_offers_only_grows() -> Result<()> {
    let commands = cli::observe(&binary()?, List::open("commands")?.stored())?;
    let mut cluster = Cluster::up(UpOptions { osds: Some(4), osd_size: Some("1Gi"), ..UpOptions::default() })?;
    let (json_list, metrics_list) = (List::open("json-keys")?, List::open("metrics")?);

    let mut scenario = scenario::Scenario::new(&cluster, &commands)?;
    scenario.healthy_cluster()?;
    let health_codes = scenario.health_codes()?;
    let parameters = classes::observe(&cluster)?;
    let metrics = scenario.with_attached_volume(|| metrics::observe(&cluster, &commands, metrics_list.stored()))?;
    scenario.damaged_cluster()?;
    scenario.stopped_cluster()?;

    let results = [
        scenario.check_coverage(),
        json_list.check(&scenario.keys.items(json_list.stored())),
        List::open("exit-codes")?.check(&scenario.exit_codes),
        List::open("health-codes")?.check(&health_codes),
        List::open("class-parameters")?.check(&parameters),
        metrics_list.check(&metrics),
    ];
    cluster.reset()?;
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}
