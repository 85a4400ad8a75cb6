//! Defaults and validation for DaemonSets.

use super::pod::default_template;
use super::template::{check_counts, check_fixed, validate_restart, validate_selector, validate_template};
use crate::error::Cause;
use crate::object::{child, default, text};
use serde_json::{Value, json};

/// Defaults to a rolling update of one pod at a time.
pub(super) fn default_daemon_set(set: &mut Value) {
    let spec = child(set, "spec");
    default(spec, "revisionHistoryLimit", 10);
    let strategy = spec.entry("updateStrategy").or_insert_with(|| json!({}));
    if text(strategy, "/type").is_empty() {
        strategy["type"] = json!("RollingUpdate");
    }
    if strategy["type"] == "RollingUpdate" {
        let rolling = child(strategy, "rollingUpdate");
        default(rolling, "maxUnavailable", 1);
        default(rolling, "maxSurge", 0);
    }
    default_template(spec.entry("template").or_insert_with(|| json!({})));
}

/// Resets the status of a new DaemonSet.
pub(super) fn new_daemon_set(set: &mut Value) {
    set["status"] = json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0,
        "numberReady": 0});
}

/// A daemon set as a whole.
pub(super) fn validate_daemon_set(set: &Value, causes: &mut Vec<Cause>) {
    let spec = &set["spec"];
    validate_selector(spec, causes);
    validate_template(&spec["template"], "spec.template", causes);
    validate_restart(&spec["template"], "spec.template", &["Always"], causes);
    check_counts(spec, "spec", &["minReadySeconds", "revisionHistoryLimit"], causes);
    let strategy = &spec["updateStrategy"];
    let types = ["RollingUpdate", "OnDelete"];
    if !types.contains(&text(strategy, "/type")) {
        causes.push(Cause::not_supported("spec.updateStrategy.type", &strategy["type"], &types));
    }
    if strategy["type"] == "RollingUpdate" {
        validate_rolling(&strategy["rollingUpdate"], causes);
    }
}

fn validate_rolling(rolling: &Value, causes: &mut Vec<Cause>) {
    let path = "spec.updateStrategy.rollingUpdate";
    let [unavailable, surge] = ["maxUnavailable", "maxSurge"].map(|field| {
        let found = amount(&rolling[field]);
        if found.is_none() {
            let why = "must be a number, or a percentage from 1% to 100%";
            causes.push(Cause::invalid(format!("{path}.{field}"), &rolling[field], why));
        }
        found
    });
    let (field, why) = match (unavailable, surge) {
        (Some(0), Some(0)) => ("maxUnavailable", "cannot be 0 when `maxSurge` is 0"),
        (Some(1..), Some(1..)) => ("maxSurge", "may not be set when `maxUnavailable` is not 0"),
        _ => return,
    };
    causes.push(Cause::invalid(format!("{path}.{field}"), &rolling[field], why));
}

/// `3` or `30%`.
fn amount(value: &Value) -> Option<u64> {
    match value {
        Value::String(text) => text.strip_suffix('%')?.parse().ok().filter(|percent| *percent <= 100),
        number => number.as_u64(),
    }
}

/// The selector is immutable.
pub(super) fn validate_daemon_set_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    check_fixed(new, old, &["selector"], causes);
}

#[cfg(test)]
mod tests {
    use super::{default_daemon_set, validate_daemon_set};
    use serde_json::{Value, json};

    fn found(strategy: Value, pod: Value) -> Vec<String> {
        let labels = json!({"app": "a"});
        let mut set = json!({"metadata": {"name": "d"}, "spec": {"selector": {"matchLabels": labels},
            "updateStrategy": strategy, "template": {"metadata": {"labels": labels}, "spec": pod}}});
        default_daemon_set(&mut set);
        let before = set.clone();
        default_daemon_set(&mut set);
        assert_eq!(set, before, "defaults do not move what is there");
        let mut causes = Vec::new();
        validate_daemon_set(&set, &mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn accepted_and_refused() {
        let pod = json!({"containers": [{"name": "a", "image": "i"}]});
        let rolling = |more: Value| json!({"rollingUpdate": more});
        let path = "spec.updateStrategy.rollingUpdate";
        for (strategy, fields) in [
            (json!({}), vec![]),
            (json!({"type": "OnDelete"}), vec![]),
            (rolling(json!({"maxUnavailable": "30%"})), vec![]),
            (json!({"type": "Sometimes"}), vec!["spec.updateStrategy.type".to_owned()]),
            (rolling(json!({"maxUnavailable": 0})), vec![format!("{path}.maxUnavailable")]),
            (rolling(json!({"maxUnavailable": "many"})), vec![format!("{path}.maxUnavailable")]),
            (rolling(json!({"maxSurge": 1})), vec![format!("{path}.maxSurge")]),
            (rolling(json!({"maxSurge": "10%", "maxUnavailable": 0})), vec![]),
        ] {
            assert_eq!(found(strategy, pod.clone()), fields);
        }
        let once = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "i"}]});
        assert_eq!(found(json!({}), once), ["spec.template.spec.restartPolicy"]);
    }
}
