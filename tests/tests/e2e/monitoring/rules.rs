//! The alert rules, with `promtool`: every health code has one, and each has a runbook, fires, clears and can be muted.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{root, run};
use serde_json::{Value, json};

use super::shipped;

/// Parses a duration of the rule file.
pub(super) fn seconds(text: &str) -> Option<u64> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    units.into_iter().find_map(|(unit, seconds)| Some(text.strip_suffix(unit)?.parse::<u64>().ok()? * seconds))
}

struct Alert {
    name: String,
    /// The health code that its expression selects.
    code: Option<String>,
    delay_s: u64,
    runbook: String,
}

fn alerts() -> Result<Vec<Alert>> {
    let file: Value = serde_yaml_ng::from_str(&std::fs::read_to_string(shipped("alerts.yaml"))?)?;
    let groups = file["groups"].as_array().into_iter().flatten();
    let rules = groups.filter_map(|group| group["rules"].as_array()).flatten();
    let alert = |rule: &Value| {
        let code = rule["expr"].as_str()?.split_once("raised{code=\"").and_then(|(_, rest)| rest.split('"').next());
        Some(Alert {
            name: rule["alert"].as_str()?.to_owned(),
            code: code.map(str::to_owned),
            delay_s: rule["for"].as_str().map_or(Some(0), seconds)?,
            runbook: rule["annotations"]["runbook_url"].as_str()?.to_owned(),
        })
    };
    let alerts = rules.filter(|rule| rule["record"].is_null());
    alerts.map(|rule| alert(rule).with_context(|| format!("incomplete rule: {rule}"))).collect()
}

fn headings(page: &str) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(root().join(page)).with_context(|| format!("cannot read {page}"))?;
    Ok(text.lines().filter_map(|line| Some(line.strip_prefix("##")?.trim_start_matches(['#', ' ']).into())).collect())
}

/// A unit test of `meta-core` checks that the sections of this page are exactly the codes.
const HEALTH_PAGE: &str = "docs/operating/health.md";

#[test]
fn every_health_code_has_a_rule_and_every_rule_a_runbook_and_a_test() -> Result<()> {
    let (alerts, tests) = (alerts()?, std::fs::read_to_string(shipped("alerts.test.yaml"))?);
    let covered: BTreeSet<String> = alerts.iter().filter_map(|alert| alert.code.clone()).collect();
    assert_eq!(
        covered,
        BTreeSet::from_iter(headings(HEALTH_PAGE)?),
        "health codes in alerts.yaml and in {HEALTH_PAGE}"
    );
    for Alert { name, code, runbook, .. } in &alerts {
        let (page, heading) = code.as_ref().map_or(("docs/operating/monitoring.md", name), |code| (HEALTH_PAGE, code));
        assert_eq!(*runbook, format!("{page}#{}", heading.to_lowercase()));
        ensure!(headings(page)?.contains(heading), "{page} has no section {heading}");
        ensure!(code.is_some() || tests.contains(&format!("alertname=\"{name}\"")), "alerts.test.yaml lacks {name}");
    }
    Ok(())
}

/// A `promtool` test file for the health alerts that have one delay. Each code has two clusters, and is muted in one.
fn health_cases(delay_s: u64, alerts: &[&Alert]) -> Value {
    let (mut series, mut firing) = (Vec::new(), Vec::new());
    for (alert, code) in alerts.iter().filter_map(|alert| Some((alert, alert.code.as_ref()?))) {
        for muted in ["false", "true"] {
            let job = format!("job='cairn-{code}-{muted}'");
            for (name, values) in [
                (format!("up{{{job}}}"), "1x5"),
                (format!("cairn_health_status{{{job}}}"), "1x5"),
                (format!("cairn_osd_in{{{job}}}"), "1x5"),
                (format!("cairn_osd_up{{{job}}}"), "0x5"),
                (format!("cairn_health_check{{{job}, code='{code}', muted='{muted}'}}"), "1x4 0"),
            ] {
                series.push(json!({"series": name, "values": values}));
            }
        }
        firing.push(json!({"labels": format!("{{alertname='{}', job='cairn-{code}-false'}}", alert.name), "value": 1}));
    }
    let step_s = delay_s / 4;
    let at = |step: u64, expected: &[Value]| {
        let query = "count by (alertname, job) (ALERTS{alertstate='firing'})";
        json!({"eval_time": format!("{}s", step * step_s), "expr": query, "exp_samples": expected})
    };
    let (interval, checks) = (format!("{step_s}s"), [at(3, &[]), at(4, &firing), at(5, &[])]);
    json!({
        "rule_files": [shipped("alerts.yaml")],
        "evaluation_interval": interval,
        "tests": [{"interval": interval, "input_series": series, "promql_expr_test": checks}],
    })
}

#[test]
fn every_alert_fires_and_stays_silent_as_it_should() -> Result<()> {
    run(Command::new("promtool").args(["check", "rules"]).arg(shipped("alerts.yaml")))?;
    let (alerts, dir) = (alerts()?, tempfile::tempdir()?);
    let mut by_delay: BTreeMap<u64, Vec<&Alert>> = BTreeMap::new();
    for alert in alerts.iter().filter(|alert| alert.code.is_some()) {
        by_delay.entry(alert.delay_s).or_default().push(alert);
    }
    let mut files = vec![shipped("alerts.test.yaml")];
    for (delay_s, alerts) in by_delay {
        let file = dir.path().join(format!("after-{delay_s}s.json"));
        std::fs::write(&file, health_cases(delay_s, &alerts).to_string())?;
        files.push(file);
    }
    run(Command::new("promtool").args(["test", "rules"]).args(files))
}
