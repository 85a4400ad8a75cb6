//! Validation of pod affinity, anti-affinity and topology spread constraints.

use crate::error::Cause;
use crate::names;
use crate::object::{list, text};
use serde_json::{Value, json};
use std::collections::HashSet;

const SELECTS: [&str; 4] = ["DoesNotExist", "Exists", "In", "NotIn"];

/// Spread constraints, and terms between pods, of a pod's spec.
pub(super) fn validate(spec: &Value, causes: &mut Vec<Cause>) {
    let constraints = list(spec, "/topologySpreadConstraints");
    let mut seen = HashSet::new();
    for (at, constraint) in constraints.iter().enumerate() {
        let path = format!("spec.topologySpreadConstraints[{at}]");
        validate_spread(constraint, &path, causes);
        if !seen.insert((&constraint["topologyKey"], &constraint["whenUnsatisfiable"])) {
            let both = json!([constraint["topologyKey"], constraint["whenUnsatisfiable"]]);
            causes.push(Cause::duplicate(format!("{path}.{{topologyKey, whenUnsatisfiable}}"), &both));
        }
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let field = "requiredDuringSchedulingIgnoredDuringExecution";
        for (at, term) in list(spec, &format!("/affinity/{kind}/{field}")).iter().enumerate() {
            validate_term(term, &format!("spec.affinity.{kind}.{field}[{at}]"), causes);
        }
        let field = "preferredDuringSchedulingIgnoredDuringExecution";
        for (at, preferred) in list(spec, &format!("/affinity/{kind}/{field}")).iter().enumerate() {
            let path = format!("spec.affinity.{kind}.{field}[{at}]");
            if !preferred["weight"].as_i64().is_some_and(|weight| (1..=100).contains(&weight)) {
                let why = "must be in the range 1-100";
                causes.push(Cause::invalid(format!("{path}.weight"), &preferred["weight"], why));
            }
            validate_term(&preferred["podAffinityTerm"], &format!("{path}.podAffinityTerm"), causes);
        }
    }
}

fn validate_spread(constraint: &Value, path: &str, causes: &mut Vec<Cause>) {
    for field in ["maxSkew", "minDomains"] {
        let given = constraint.get(field).and_then(Value::as_i64);
        if given.is_some_and(|number| number <= 0) || (given.is_none() && field == "maxSkew") {
            causes.push(Cause::invalid(format!("{path}.{field}"), &constraint[field], "must be greater than zero"));
        }
    }
    validate_key(constraint, path, causes);
    let actions = ["DoNotSchedule", "ScheduleAnyway"];
    let action = text(constraint, "/whenUnsatisfiable");
    if !actions.contains(&action) {
        let field = format!("{path}.whenUnsatisfiable");
        causes.push(Cause::not_supported(field, &constraint["whenUnsatisfiable"], &actions));
    }
    if action == "ScheduleAnyway" && constraint.get("minDomains").is_some() {
        let why = "can only use minDomains if whenUnsatisfiable=DoNotSchedule";
        causes.push(Cause::invalid(format!("{path}.minDomains"), &constraint["minDomains"], why));
    }
    for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
        let policies = ["Honor", "Ignore"];
        if let Some(policy) = constraint.get(field).filter(|p| !policies.contains(&p.as_str().unwrap_or_default())) {
            causes.push(Cause::not_supported(format!("{path}.{field}"), policy, &policies));
        }
    }
    validate_selector(constraint, "labelSelector", path, causes);
}

fn validate_term(term: &Value, path: &str, causes: &mut Vec<Cause>) {
    validate_key(term, path, causes);
    validate_selector(term, "labelSelector", path, causes);
    validate_selector(term, "namespaceSelector", path, causes);
}

fn validate_key(of: &Value, path: &str, causes: &mut Vec<Cause>) {
    let key = text(of, "/topologyKey");
    if key.is_empty() {
        causes.push(Cause::required(format!("{path}.topologyKey"), "can not be empty"));
    } else if let Err(why) = names::qualified(key) {
        causes.push(Cause::invalid(format!("{path}.topologyKey"), &json!(key), why));
    }
}

fn validate_selector(of: &Value, field: &str, path: &str, causes: &mut Vec<Cause>) {
    for (at, one) in list(of, &format!("/{field}/matchExpressions")).iter().enumerate() {
        let path = format!("{path}.{field}.matchExpressions[{at}]");
        let (operator, values) = (text(one, "/operator"), list(one, "/values"));
        if !SELECTS.contains(&operator) {
            causes.push(Cause::not_supported(format!("{path}.operator"), &one["operator"], &SELECTS));
        } else if operator.ends_with("In") && values.is_empty() {
            let why = "must be specified when `operator` is 'In' or 'NotIn'";
            causes.push(Cause::required(format!("{path}.values"), why));
        } else if !operator.ends_with("In") && !values.is_empty() {
            let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            causes.push(Cause::forbidden(format!("{path}.values"), why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::validate;
    use serde_json::{Value, json};

    fn found(spec: &Value) -> Vec<String> {
        let mut causes = Vec::new();
        validate(spec, &mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn spread_constraints_are_whole() {
        let good = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
        let with = |field: &str, value: Value| {
            let mut constraint = good.clone();
            constraint[field] = value;
            found(&json!({"topologySpreadConstraints": [constraint]}))
        };
        assert!(with("minDomains", json!(2)).is_empty());
        for (field, value) in [
            ("maxSkew", json!(0)),
            ("minDomains", json!(0)),
            ("topologyKey", json!("")),
            ("whenUnsatisfiable", json!("Complain")),
            ("nodeTaintsPolicy", json!("Look")),
        ] {
            assert_eq!(with(field, value), [format!("spec.topologySpreadConstraints[0].{field}")]);
        }
        assert_eq!(found(&json!({"topologySpreadConstraints": [good, good]})).len(), 1, "twice the same");
    }

    #[test]
    fn terms_between_pods_are_whole() {
        let terms = |kind: &str, when: &str, term: Value| {
            let field = format!("{when}DuringSchedulingIgnoredDuringExecution");
            found(&json!({"affinity": {kind: {field: [term]}}}))
        };
        let near =
            json!({"topologyKey": "zone", "labelSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}});
        let path = "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0]";
        assert_eq!(terms("podAffinity", "required", json!({})), [format!("{path}.topologyKey")]);
        let values = format!("{path}.labelSelector.matchExpressions[0].values");
        assert_eq!(terms("podAffinity", "required", near), [values]);
        let heavy = json!({"weight": 101, "podAffinityTerm": {"topologyKey": "zone"}});
        let path = "spec.affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[0]";
        assert_eq!(terms("podAntiAffinity", "preferred", heavy), [format!("{path}.weight")]);
    }
}
