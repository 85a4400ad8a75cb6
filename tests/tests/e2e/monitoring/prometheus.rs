//! A real Prometheus with the shipped configuration and rules, in which time runs faster.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, capture, until};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{KillOnDrop, TIMEOUT_SECONDS, cairn, free_address, rules, shipped};

/// Every duration in the rules is divided by this.
pub(super) const SPEEDUP: u64 = 10;

pub(super) struct Prometheus {
    /// The host's metrics endpoint.
    pub(super) target: String,
    address: String,
    /// Before its first scrape, the cluster's metrics are rightly reported as missing.
    first_scrape: Instant,
    _process: KillOnDrop,
    _dir: TempDir,
}

impl Prometheus {
    /// Follows the manual: opens the running host's endpoint, and issues a viewer's credential.
    pub(super) fn start(cluster: &Cluster, interval: &str) -> Result<Self> {
        let (dir, target) = (tempfile::tempdir()?, free_address()?);
        cairn(cluster, &format!("up --metrics-listen {target}"))?;
        capture(cluster.cairn(&["security", "issue", "viewer:prometheus"]).arg("--out").arg(dir.path().join("cairn")))?;
        let mut config: Value = serde_yaml_ng::from_str(&std::fs::read_to_string(shipped("prometheus.yaml"))?)?;
        config["global"] = json!({"scrape_interval": interval, "evaluation_interval": "1s"});
        config["scrape_configs"][0]["static_configs"][0]["targets"] = json!([target]);
        std::fs::write(dir.path().join("prometheus.yaml"), config.to_string())?;
        std::fs::write(dir.path().join("alerts.yaml"), faster(&std::fs::read_to_string(shipped("alerts.yaml"))?))?;
        let address = free_address()?;
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yaml", "--storage.tsdb.path=data", "--log.level=warn"]);
        let process = command.arg(format!("--web.listen-address={address}")).current_dir(dir.path()).spawn();
        let _process = KillOnDrop(process.context("cannot start prometheus; install Debian's package")?);
        let prometheus = Self { target, address, first_scrape: Instant::now(), _process, _dir: dir };
        prometheus.expect("cairn_health_status unless on () ALERTS{alertname='CairnNoClusterMetrics'}")?;
        Ok(Self { first_scrape: Instant::now(), ..prometheus })
    }

    /// The series of an instant query.
    pub(super) fn query(&self, query: &str) -> Result<Vec<Value>> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--data-urlencode", &format!("query={query}")]);
        let mut answer: Value = capture(curl.arg(format!("http://{}/api/v1/query", self.address)))?.parse()?;
        ensure!(answer["status"] == "success", "{answer}");
        Ok(serde_json::from_value(answer["data"]["result"].take())?)
    }

    /// Waits until the query gives a number.
    pub(super) fn expect(&self, query: &str) -> Result<()> {
        until(&format!("a result of `{query}`"), TIMEOUT_SECONDS, || {
            Ok(self.query(query)?.iter().any(|series| series["value"][1] != "NaN").then_some(()))
        })
    }

    fn alert_names(&self, query: &str) -> Result<BTreeSet<String>> {
        Ok(self.query(query)?.iter().filter_map(|alert| Some(alert["metric"]["alertname"].as_str()?.into())).collect())
    }

    /// Waits until these alerts fire.
    pub(super) fn expect_firing(&self, alerts: &[&str]) -> Result<()> {
        alerts.iter().try_for_each(|name| self.expect(&format!("ALERTS{{alertname='{name}', alertstate='firing'}}")))
    }

    /// Waits until no alert is firing or pending.
    pub(super) fn expect_quiet(&self) -> Result<()> {
        until("all alerts to clear", TIMEOUT_SECONDS, || {
            let active = self.alert_names("ALERTS{severity!='info', alertname!='CairnPoolFillingUp'}")?;
            ensure!(active.is_empty(), "{active:?}");
            Ok(Some(()))
        })
    }

    /// The alerts that have fired since the first scrape.
    pub(super) fn ever_fired(&self) -> Result<BTreeSet<String>> {
        let seconds = self.first_scrape.elapsed().as_secs().max(1);
        self.alert_names(&format!("max_over_time(ALERTS{{alertstate='firing'}}[{seconds}s])"))
    }
}

/// Divides every duration, such as `5m`, in a rule file.
fn faster(rules: &str) -> String {
    let pieces = rules.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
    let scaled = |piece: &str| {
        let word = piece.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        let shorter = rules::seconds(word).map(|seconds| format!("{}s{}", seconds / SPEEDUP, &piece[word.len()..]));
        shorter.unwrap_or_else(|| piece.to_owned())
    };
    pieces.map(scaled).collect()
}

#[test]
fn only_durations_are_scaled() {
    assert_eq!(faster("x[6h] offset 10m > 30\nfor: 1m\n"), "x[2160s] offset 60s > 30\nfor: 6s\n");
}
