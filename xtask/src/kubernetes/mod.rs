//! `cargo xtask kubernetes`: the chart on real Kubernetes, whose control plane and nodes run in namespaces of this machine.
//! `docs/design/kubernetes-tests.md` describes the cluster.

mod cgroups;
mod client;
mod cluster;
mod devices;
mod diagnostics;
mod e2e;
mod host;
mod images;
pub(crate) mod programs;
mod release;
mod scenarios;
mod writer;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::{interrupt, root};
use clap::Args;

use crate::binary::{self, Profile};
use crate::machine::{self, Need};
use crate::report::Report;
pub(crate) use cluster::Kube;
use cluster::Setup;
use programs::{PACKAGED, Programs, SIDECARS, SNAPSHOTTERS, STAND_IN};
use scenarios::{SCENARIOS, Scenario};
pub(crate) use writer::Writer;

const SMOKE: &str = "smoke";
const SMOKE_TARGET: Duration = Duration::from_secs(5 * 60);
const E2E: Scenario = Scenario { name: "e2e", nodes: 3, installed: false, run: e2e::run };
const HEALTH_TIMEOUT_SECONDS: u64 = 180;

#[derive(Args, Default)]
pub(crate) struct Options {
    /// Run only these scenarios. Each gets a new cluster.
    #[arg(long, value_name = "NAME", num_args = 1..)]
    scenario: Vec<String>,
    /// Use this many nodes, 1 or 3, and leave out the scenarios that need more. By default each has as many as it needs.
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// Run Kubernetes' external storage suite instead of the scenarios.
    #[arg(long, conflicts_with = "scenario")]
    e2e: bool,
    #[command(flatten)]
    suite: e2e::Options,
    /// Leave the cluster running after the last scenario, or after the first that fails.
    #[arg(long)]
    keep: bool,
    /// Run on the cluster that --keep has left, and keep it. Pods that start from now on get the current binary.
    #[arg(long, conflicts_with = "nodes")]
    reuse: bool,
    /// Only remove the cluster that an earlier run has left.
    #[arg(long, exclusive = true)]
    remove: bool,
    /// Only list the scenarios.
    #[arg(long, exclusive = true)]
    list: bool,
    /// Only install and build the programs that the run would need.
    #[arg(long)]
    prepare: bool,
    /// Make the image from the dev build instead of the release build.
    #[arg(long)]
    dev: bool,
    /// Make the image from this binary. CAIRN_BIN does the same.
    #[arg(long, value_name = "PATH", conflicts_with = "dev")]
    binary: Option<PathBuf>,
    /// The binary of release 0.1.0. By default it is built from its commit.
    #[arg(long, value_name = "PATH")]
    first_release: Option<PathBuf>,
    /// Install this copy of the chart.
    #[arg(long, value_name = "DIR")]
    chart: Option<PathBuf>,
    /// Turn on the chart's optional registrar sidecar. A stand-in plays it.
    #[arg(long)]
    registrar: bool,
    /// Take programs from this folder instead of installing or building them; see docs/design/kubernetes-tests.md.
    #[arg(long, value_name = "DIR", env = "CAIRN_KUBERNETES_BIN")]
    bin: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if options.list {
        SCENARIOS.iter().for_each(|scenario| println!("{:<24} nodes: {}", scenario.name, scenario.nodes));
        return Ok(());
    }
    if options.remove {
        let _lock = cluster::lock()?;
        return cluster::remove();
    }
    let scenarios = select(&options.scenario, options.nodes)?;
    let selected = if options.e2e { vec![&E2E] } else { scenarios };
    let programs = prepare(options.bin.as_deref(), &selected)?;
    if options.prepare {
        return Ok(());
    }
    run_scenarios(options, &setup(options, programs)?, &selected)
}

/// The gate's form: the smoke test on one node, with the binary that is already chosen.
pub(crate) fn smoke() -> Result<()> {
    if_installable(&select(&[SMOKE.to_owned()], None)?)
}

/// Every scenario, and the external storage suite. It builds release 0.1.0 unless that is in the cache.
pub(crate) fn full() -> Result<()> {
    if_installable(&SCENARIOS.iter().chain([&E2E]).collect::<Vec<_>>())
}

fn if_installable(selected: &[&Scenario]) -> Result<()> {
    let options = Options { dev: true, ..Options::default() };
    match prepare(std::env::var_os("CAIRN_KUBERNETES_BIN").as_deref().map(Path::new), selected) {
        Ok(programs) => run_scenarios(&options, &setup(&options, programs)?, selected),
        Err(error) => {
            interrupt::check()?;
            let rule = "!".repeat(100);
            println!("\n{rule}\nNOT TESTED ON KUBERNETES: its programs cannot be installed.\n{error:#}\n{rule}\n");
            Ok(())
        }
    }
}

/// Installs and builds what these scenarios need.
fn prepare(folder: Option<&Path>, selected: &[&Scenario]) -> Result<Programs> {
    machine::prepare(Need::Test)?;
    let programs = Programs::new(folder)?;
    PACKAGED.iter().try_for_each(|name| programs.packaged(name).map(drop))?;
    programs.built(SIDECARS)?;
    if selected.iter().any(|scenario| scenario.name != SMOKE) {
        programs.built(SNAPSHOTTERS)?;
        programs.built([STAND_IN])?;
    }
    if selected.iter().any(|scenario| scenario.name == E2E.name) {
        programs.built(e2e::PROGRAMS)?;
    }
    Ok(programs)
}

fn setup(options: &Options, programs: Programs) -> Result<Setup> {
    machine::check_host()?;
    let find = |path: &Path| std::fs::canonicalize(path).with_context(|| format!("cannot find {}", path.display()));
    let binary = options.binary.clone().map_or_else(|| binary::cairn(Profile::of(!options.dev)), Ok)?;
    Ok(Setup {
        programs,
        binary: find(&binary)?,
        chart: find(options.chart.as_deref().unwrap_or(&root().join(release::CHART)))?,
        first_release: options.first_release.as_deref().map(find).transpose()?,
        registrar: options.registrar,
        suite: options.suite.clone(),
        keep: options.keep || options.reuse,
    })
}

fn select(names: &[String], nodes: Option<usize>) -> Result<Vec<&'static Scenario>> {
    ensure!(matches!(nodes, None | Some(1 | 3)), "--nodes is 1 or 3");
    let fits = |scenario: &&Scenario| nodes.is_none_or(|nodes| scenario.nodes <= nodes);
    if names.is_empty() {
        return Ok(SCENARIOS.iter().filter(fits).collect());
    }
    let named = |name: &String| {
        let found = SCENARIOS.iter().find(|scenario| scenario.name == name);
        let scenario = found.with_context(|| format!("there is no scenario {name}; --list shows them"))?;
        ensure!(fits(&scenario), "{name} needs {} nodes; leave out --nodes", scenario.nodes);
        Ok(scenario)
    };
    names.iter().map(named).collect()
}

fn run_scenarios(options: &Options, setup: &Setup, selected: &[&Scenario]) -> Result<()> {
    interrupt::install()?;
    let _lock = cluster::lock()?;
    let mut report = Report::default();
    let mut failed = Vec::new();
    for (index, scenario) in selected.iter().enumerate() {
        let target = (scenario.name == SMOKE).then_some(SMOKE_TARGET);
        let result = report.step(&format!("Kubernetes {}: {}", programs::VERSION, scenario.name), target, || {
            if index > 0 && !options.reuse {
                cluster::remove()?;
            }
            let nodes = options.nodes.unwrap_or(scenario.nodes);
            on_cluster(options, setup, scenario.name, nodes, |kube| {
                if scenario.installed {
                    kube.install(&[])?;
                    kube.wait_ready_for_claims()?;
                }
                (scenario.run)(kube)
            })
            .map(|()| ((), String::new()))
        });
        interrupt::check()?;
        if result.is_err() {
            failed.push(scenario.name);
            if setup.keep {
                break;
            }
        }
    }
    report.print();
    if setup.keep {
        println!("The cluster runs on: use kubectl, helm and cairn in {}, and --remove when done.", cluster::DIR);
    }
    ensure!(failed.is_empty(), "failed on Kubernetes: {}", failed.join(", "));
    Ok(())
}

/// Runs a test on a cluster, and saves the logs if it fails.
fn on_cluster(
    options: &Options,
    setup: &Setup,
    name: &str,
    nodes: usize,
    test: impl FnOnce(&Kube) -> Result<()>,
) -> Result<()> {
    let kube = Kube::new(setup, options.reuse)?;
    let result = if options.reuse { kube.reload() } else { kube.create(nodes) }.and_then(|()| test(&kube));
    if let Err(error) = &result {
        kube.say(&format!("FAILED: {error:#}"));
        if let Err(error) = kube.diagnose(name) {
            println!("cannot save the logs: {error:#}");
        }
    }
    result.and(kube.finish())
}

impl Kube {
    /// Helm does not wait for the Job that makes the pool.
    pub(crate) fn wait_ready_for_claims(&self) -> Result<()> {
        self.until("the pool", HEALTH_TIMEOUT_SECONDS, || {
            Ok(self.cairn_json("pool ls")?.as_array().is_some_and(|pools| !pools.is_empty()).then_some(()))
        })?;
        self.wait_healthy(HEALTH_TIMEOUT_SECONDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_leaves_out_the_scenarios_that_need_three() {
        let selected = select(&[], Some(1)).unwrap();
        assert!(selected.iter().all(|scenario| scenario.nodes == 1) && selected.iter().any(|one| one.name == SMOKE));
        assert_eq!(select(&[], None).unwrap().len(), SCENARIOS.len());
        assert!(select(&["nothing".to_owned()], None).is_err_and(|error| error.to_string().contains("--list")));
    }
}
