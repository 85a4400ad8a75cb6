//! Runs the queries of the Grafana board.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{Prometheus, shipped};

/// What Grafana would substitute, with the claim of `start_load` chosen.
const VARIABLES: [(&str, &str); 5] =
    [("$job", "cairn"), ("$pool", ".*"), ("$namespace", "shop"), ("$claim", "data"), ("$__rate_interval", "1m")];

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn substituted(query: &Value) -> Result<String> {
    let query = query.as_str().context("a query is not a string")?.to_owned();
    Ok(VARIABLES.iter().fold(query, |query, (name, value)| query.replace(name, value)))
}

/// Every variable has values, and every query has data with the labels that its legend shows.
pub(super) fn check(prometheus: &Prometheus) -> Result<()> {
    let board: Value = std::fs::read_to_string(shipped("grafana.json"))?.parse()?;
    for variable in list(&board["templating"]["list"]).filter(|variable| variable["type"] == "query") {
        let query = substituted(&variable["query"])?;
        let arguments = query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "));
        let (selector, label) = arguments.with_context(|| format!("cannot run {query}"))?;
        ensure!(prometheus.query(selector)?.iter().any(|series| series["metric"][label].is_string()), "{query}");
    }
    ensure!(list(&board["panels"]).count() > 0, "the board has no panels");
    for panel in list(&board["panels"]).filter(|panel| panel["type"] != "row") {
        let (title, kind) = (&panel["title"], panel["type"].as_str().unwrap_or_default());
        ensure!(["stat", "table", "timeseries"].contains(&kind), "{title} is not a built-in panel");
        ensure!(panel["datasource"]["uid"] == "${datasource}" && panel["targets"][0].is_object(), "{panel}");
        for target in list(&panel["targets"]) {
            let query = substituted(&target["expr"])?;
            prometheus.expect(&query).with_context(|| format!("panel {title}"))?;
            let (legend, series) = (target["legendFormat"].as_str().unwrap_or_default(), prometheus.query(&query)?);
            for (label, _) in legend.split("{{").filter_map(|rest| rest.split_once("}}")) {
                ensure!(series.iter().all(|series| series["metric"][label].is_string()), "{title} has no {label}");
            }
        }
    }
    Ok(())
}
