//! Defaults and validation for Deployments and ReplicaSets.

use super::pod;
use super::template::{self, check_counts, validate_restart};
use crate::error::Cause;
use crate::object::{child, default, labels, list, text};
use crate::selector::{Labels, spelled};
use serde_json::{Map, Value, json};

/// Resets the status of a new workload.
pub(super) fn new_workload(workload: &mut Value) {
    workload["status"] = json!({});
}

/// Defaults to one replica and rolling updates of 25%.
pub(super) fn default_deployment(deployment: &mut Value) {
    let spec = child(deployment, "spec");
    default(spec, "replicas", 1);
    default(spec, "revisionHistoryLimit", 10);
    default(spec, "progressDeadlineSeconds", 600);
    let strategy = spec.entry("strategy").or_insert_with(|| json!({}));
    if let Some(strategy) = strategy.as_object_mut() {
        default(strategy, "type", "RollingUpdate");
        if strategy.get("type").is_some_and(|kind| kind == "RollingUpdate") {
            let rolling = strategy.entry("rollingUpdate").or_insert_with(|| json!({}));
            if let Some(rolling) = rolling.as_object_mut() {
                default(rolling, "maxUnavailable", "25%");
                default(rolling, "maxSurge", "25%");
            }
        } else if strategy.get("rollingUpdate") == Some(&json!({"maxUnavailable": "25%", "maxSurge": "25%"})) {
            // Left from the default when the type was changed.
            strategy.shift_remove("rollingUpdate");
        }
    }
    default_inner(spec);
}

/// Defaults to one replica.
pub(super) fn default_replica_set(set: &mut Value) {
    let spec = child(set, "spec");
    default(spec, "replicas", 1);
    default_inner(spec);
}

fn default_inner(spec: &mut Map<String, Value>) {
    if let Some(template) = spec.get_mut("template") {
        pod::default_template(template);
    }
}

/// Numbers, the selector and the template.
pub(super) fn validate_replica_set(set: &Value, causes: &mut Vec<Cause>) {
    let spec = &set["spec"];
    let counts = ["replicas", "minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"];
    check_counts(spec, "spec", &counts, causes);
    validate_selector(spec, causes);
    validate_template(&spec["template"], causes);
}

/// The same, and how pods are replaced.
pub(super) fn validate_deployment(deployment: &Value, causes: &mut Vec<Cause>) {
    validate_replica_set(deployment, causes);
    let spec = &deployment["spec"];
    let seconds = |field: &str| spec[field].as_i64().unwrap_or(0);
    if spec.get("progressDeadlineSeconds").is_some() && seconds("progressDeadlineSeconds") <= seconds("minReadySeconds")
    {
        let why = "must be greater than minReadySeconds";
        causes.push(Cause::invalid("spec.progressDeadlineSeconds", &spec["progressDeadlineSeconds"], why));
    }
    validate_strategy(&spec["strategy"], causes);
}

/// A selector that can be read, and that selects the template's pods.
pub(super) fn validate_selector(spec: &Value, causes: &mut Vec<Cause>) {
    let Some(selector) = spec.get("selector") else {
        causes.push(Cause::required("spec.selector", ""));
        return;
    };
    validate_requirements(selector, causes);
    match Labels::parse(&spelled(selector)) {
        Err(why) => causes.push(Cause::invalid("spec.selector", selector, why)),
        Ok(parsed) if parsed.is_empty() => {
            causes.push(Cause::invalid("spec.selector", selector, "an empty selector would select every pod"));
        }
        Ok(parsed) if !parsed.matches(&labels(&spec["template"])) => {
            let why = "`selector` does not match template `labels`";
            let given = spec.pointer("/template/metadata/labels").cloned().unwrap_or_else(|| json!({}));
            causes.push(Cause::invalid("spec.template.metadata.labels", &given, why));
        }
        Ok(_) => {}
    }
}

/// The conditions of the selector at `spec.selector`.
pub(super) fn validate_requirements(selector: &Value, causes: &mut Vec<Cause>) {
    for (at, one) in list(selector, "/matchExpressions").iter().enumerate() {
        let path = format!("spec.selector.matchExpressions[{at}]");
        let none = list(one, "/values").is_empty();
        match text(one, "/operator") {
            "In" | "NotIn" if none => {
                let why = "must be specified when `operator` is 'In' or 'NotIn'";
                causes.push(Cause::required(format!("{path}.values"), why));
            }
            "Exists" | "DoesNotExist" if !none => {
                let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                causes.push(Cause::forbidden(format!("{path}.values"), why));
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => {
                let why = "not a valid selector operator";
                causes.push(Cause::invalid(format!("{path}.operator"), &one["operator"], why));
            }
        }
    }
}

/// The template of pods that are kept running.
pub(super) fn validate_template(template: &Value, causes: &mut Vec<Cause>) {
    template::validate_template(template, "spec.template", causes);
    validate_restart(template, "spec.template", &["Always"], causes);
    if template["spec"].get("activeDeadlineSeconds").is_some() {
        let why = "may not be set for pods that are kept running";
        causes.push(Cause::forbidden("spec.template.spec.activeDeadlineSeconds", why));
    }
}

fn validate_strategy(strategy: &Value, causes: &mut Vec<Cause>) {
    const PATH: &str = "spec.strategy.rollingUpdate";
    let rolling = strategy.get("rollingUpdate");
    match (text(strategy, "/type"), rolling) {
        ("Recreate", Some(_)) => {
            causes.push(Cause::forbidden(PATH, "may not be specified when strategy `type` is 'Recreate'"));
        }
        ("RollingUpdate", Some(rolling)) => {
            for field in ["maxUnavailable", "maxSurge"] {
                if amount(&rolling[field]).is_none() {
                    let why = "must be an integer or percentage (e.g '5%') that is not negative";
                    causes.push(Cause::invalid(format!("{PATH}.{field}"), &rolling[field], why));
                }
            }
            let unavailable = &rolling["maxUnavailable"];
            if unavailable.is_string() && amount(unavailable).is_some_and(|percent| percent > 100) {
                let why = "must not be greater than 100%";
                causes.push(Cause::invalid(format!("{PATH}.maxUnavailable"), unavailable, why));
            }
            if amount(unavailable) == Some(0) && amount(&rolling["maxSurge"]) == Some(0) {
                let why = "may not be 0 when `maxSurge` is 0";
                causes.push(Cause::invalid(format!("{PATH}.maxUnavailable"), unavailable, why));
            }
        }
        ("Recreate" | "RollingUpdate", None) => {}
        _ => {
            let kind = &strategy["type"];
            causes.push(Cause::not_supported("spec.strategy.type", kind, &["Recreate", "RollingUpdate"]));
        }
    }
}

/// A number of pods, or of percent.
fn amount(value: &Value) -> Option<i64> {
    let number = match value {
        Value::String(text) => text.strip_suffix('%')?.parse().ok()?,
        other => other.as_i64()?,
    };
    (number >= 0).then_some(number)
}

/// The selector is immutable.
pub(super) fn validate_workload_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    let selector = &new["spec"]["selector"];
    if *selector != old["spec"]["selector"] {
        causes.push(Cause::invalid("spec.selector", selector, "field is immutable"));
    }
}

#[cfg(test)]
#[path = "apps_tests.rs"]
mod tests;
