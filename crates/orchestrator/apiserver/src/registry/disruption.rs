//! Defaults, validation and columns for PodDisruptionBudgets.

use super::apps::validate_requirements;
use super::columns::{age, column, typed};
use super::table::PLAIN;
use super::{Column, Resource};
use crate::error::Cause;
use crate::object::{name, text};
use crate::selector::{Labels, spelled};
use jiff::Timestamp;
use serde_json::{Value, json};

/// When a pod that is not ready may be evicted: always, or only while the budget is met.
const POLICIES: [&str; 2] = ["AlwaysAllow", "IfHealthyBudget"];

pub(super) const BUDGET: Resource = Resource {
    group: "policy",
    kind: "PodDisruptionBudget",
    plural: "poddisruptionbudgets",
    singular: "poddisruptionbudget",
    short_names: &["pdb"],
    status: true,
    generation: true,
    columns: COLUMNS,
    row,
    on_create: new_budget,
    validate,
    ..PLAIN
};

const COLUMNS: &[Column] = &[
    column("Name"),
    column("Min Available"),
    column("Max Unavailable"),
    typed("Allowed Disruptions", "integer"),
    column("Age"),
];
fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let amount = |field: &str| match object["spec"].get(field) {
        None => json!("N/A"),
        Some(Value::String(percent)) => json!(percent),
        Some(number) => json!(number.to_string()),
    };
    vec![
        json!(name(object)),
        amount("minAvailable"),
        amount("maxUnavailable"),
        json!(object["status"]["disruptionsAllowed"].as_i64().unwrap_or(0)),
        age(object, now),
    ]
}

/// A new budget allows no disruption until its pods have been counted.
fn new_budget(budget: &mut Value) {
    budget["status"] = json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0});
}

fn validate(budget: &Value, causes: &mut Vec<Cause>) {
    let spec = &budget["spec"];
    if spec.get("minAvailable").is_some() && spec.get("maxUnavailable").is_some() {
        causes.push(Cause::invalid("spec", spec, "minAvailable and maxUnavailable cannot be both set"));
    }
    for field in ["minAvailable", "maxUnavailable"] {
        if let Some(amount) = spec.get(field)
            && let Some(why) = misfit(amount)
        {
            causes.push(Cause::invalid(format!("spec.{field}"), amount, why));
        }
    }
    if let Some(policy) = spec.get("unhealthyPodEvictionPolicy")
        && !POLICIES.contains(&text(spec, "/unhealthyPodEvictionPolicy"))
    {
        causes.push(Cause::not_supported("spec.unhealthyPodEvictionPolicy", policy, &POLICIES));
    }
    if let Some(selector) = spec.get("selector") {
        validate_requirements(selector, causes);
        if let Err(why) = Labels::parse(&spelled(selector)) {
            causes.push(Cause::invalid("spec.selector", selector, why));
        }
    }
}

/// Why a value is neither a number of pods nor a part of them.
fn misfit(amount: &Value) -> Option<&'static str> {
    let Value::String(text) = amount else {
        return (amount.as_i64().unwrap_or(0) < 0).then_some("must be greater than or equal to 0");
    };
    match text.strip_suffix('%').and_then(|percent| percent.parse::<u32>().ok()) {
        None => Some("must be an integer or percentage (e.g '5%')"),
        Some(percent) => (percent > 100).then_some("must not be greater than 100%"),
    }
}

#[cfg(test)]
mod tests {
    use super::{new_budget, row, validate};
    use jiff::Timestamp;
    use serde_json::{Value, json};

    #[test]
    fn cells_as_kubectl_prints_them() {
        let now: Timestamp = "2026-11-23T00:10:00Z".parse().expect("a time");
        let mut budget = json!({"metadata": {"name": "web", "creationTimestamp": "2026-11-23T00:08:30Z"},
            "spec": {"maxUnavailable": "50%"}});
        new_budget(&mut budget);
        assert_eq!(json!(row(&budget, now)), json!(["web", "N/A", "50%", 0, "90s"]));
        budget["spec"] = json!({"minAvailable": 2});
        budget["status"]["disruptionsAllowed"] = json!(1);
        assert_eq!(json!(row(&budget, now)), json!(["web", "2", "N/A", 1, "90s"]));
    }

    #[test]
    fn refused_with_their_paths() {
        let found = |spec: Value| {
            let mut causes = Vec::new();
            validate(&json!({"spec": spec}), &mut causes);
            causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect::<Vec<_>>()
        };
        let selector = json!({"matchLabels": {"app": "web"}});
        assert_eq!(found(json!({"minAvailable": 0, "selector": selector})), [""; 0]);
        assert_eq!(found(json!({"maxUnavailable": "100%", "selector": {}})), [""; 0]);
        for (spec, expect) in [
            (
                json!({"minAvailable": 1, "maxUnavailable": 1}),
                "spec: Invalid value: {\"minAvailable\":1,\"maxUnavailable\":1}: minAvailable and maxUnavailable \
                 cannot be both set",
            ),
            (json!({"minAvailable": -1}), "spec.minAvailable: Invalid value: -1: must be greater than or equal to 0"),
            (
                json!({"maxUnavailable": "one"}),
                "spec.maxUnavailable: Invalid value: \"one\": must be an integer or percentage (e.g '5%')",
            ),
            (
                json!({"maxUnavailable": "101%"}),
                "spec.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%",
            ),
            (
                json!({"unhealthyPodEvictionPolicy": "Never"}),
                "spec.unhealthyPodEvictionPolicy: Unsupported value: \"Never\": supported values: \"AlwaysAllow\", \
                 \"IfHealthyBudget\"",
            ),
            (
                json!({"selector": {"matchExpressions": [{"key": "app", "operator": "In"}]}}),
                "spec.selector.matchExpressions[0].values: Required value: must be specified when `operator` is 'In' \
                 or 'NotIn'",
            ),
        ] {
            assert_eq!(found(spec).first().map(String::as_str), Some(expect));
        }
    }
}
