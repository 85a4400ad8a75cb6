//! Validation shared by all workloads: pod templates, selectors and counts.

use super::metadata::check_labels;
use super::pod_rules;
use crate::error::Cause;
use crate::object::{map, text};
use serde_json::{Value, json};

/// A template obeys what a pod obeys; `path` is where it is.
pub(super) fn validate_template(template: &Value, path: &str, causes: &mut Vec<Cause>) {
    check_labels(template, &format!("{path}.metadata.labels"), "/metadata/labels", causes);
    beneath(path, causes, |causes| pod_rules::validate(template, causes));
}

/// What `check` finds, with the path of the object that it is in.
pub(super) fn beneath(path: &str, causes: &mut Vec<Cause>, check: impl FnOnce(&mut Vec<Cause>)) {
    let mut found = Vec::new();
    check(&mut found);
    causes.extend(found.into_iter().map(|cause| Cause { field: format!("{path}.{}", cause.field), ..cause }));
}

/// The restart policy must be one of `allowed`, which need not include a pod's default.
pub(super) fn validate_restart(template: &Value, path: &str, allowed: &[&str], causes: &mut Vec<Cause>) {
    if !allowed.contains(&text(template, "/spec/restartPolicy")) {
        let field = format!("{path}.spec.restartPolicy");
        causes.push(Cause::not_supported(field, &template["spec"]["restartPolicy"], allowed));
    }
}

/// A selector that selects nothing else than the template's pods: labels by equality, all of which the template has.
pub(super) fn validate_selector(spec: &Value, causes: &mut Vec<Cause>) {
    let wanted = map(spec, "/selector/matchLabels");
    if spec.pointer("/selector/matchExpressions").is_some() {
        let why = "only matchLabels is supported: name the labels that the template has";
        causes.push(Cause::forbidden("spec.selector.matchExpressions", why));
    } else if wanted.is_none_or(serde_json::Map::is_empty) {
        let why = "empty selector is invalid: name labels that the template has";
        causes.push(Cause::invalid("spec.selector", &json!({}), why));
    }
    let labels = map(spec, "/template/metadata/labels");
    let missing = |(key, value): (&String, &Value)| labels.and_then(|labels| labels.get(key)) != Some(value);
    if wanted.into_iter().flatten().any(missing) {
        let why = "`selector` does not match template `labels`";
        let given = spec.pointer("/template/metadata/labels").cloned().unwrap_or_default();
        causes.push(Cause::invalid("spec.template.metadata.labels", &given, why));
    }
}

/// Numbers that are not below zero.
pub(super) fn check_counts(spec: &Value, path: &str, fields: &[&str], causes: &mut Vec<Cause>) {
    for field in fields {
        if spec[*field].as_i64().is_some_and(|count| count < 0) {
            let why = "must be greater than or equal to 0";
            causes.push(Cause::invalid(format!("{path}.{field}"), &spec[*field], why));
        }
    }
}

/// Checks that these fields are unchanged.
pub(super) fn check_fixed(new: &Value, old: &Value, fields: &[&str], causes: &mut Vec<Cause>) {
    for field in fields.iter().filter(|field| new["spec"].get(**field) != old["spec"].get(**field)) {
        causes.push(Cause::invalid(format!("spec.{field}"), &new["spec"][*field], "field is immutable"));
    }
}

#[cfg(test)]
mod tests {
    use super::{validate_selector, validate_template};
    use serde_json::json;

    #[test]
    fn what_is_wrong_is_named_where_it_is() {
        let mut causes = Vec::new();
        let bad = json!({"metadata": {"labels": {"a": "-"}}, "spec": {"containers": [{"name": "a"}]}});
        validate_template(&bad, "spec.template", &mut causes);
        let fields: Vec<&str> = causes.iter().map(|cause| cause.field.as_str()).collect();
        assert_eq!(fields, ["spec.template.metadata.labels", "spec.template.spec.containers[0].image"]);
    }

    #[test]
    fn a_selector_selects_the_templates_pods() {
        let template = json!({"metadata": {"labels": {"app": "a", "tier": "b"}}});
        for (selector, wrong) in [
            (json!({"matchLabels": {"app": "a"}}), 0),
            (json!({"matchLabels": {"app": "b"}}), 1),
            (json!({"matchLabels": {}}), 1),
            (json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]}), 1),
        ] {
            let mut causes = Vec::new();
            validate_selector(&json!({"selector": selector, "template": template}), &mut causes);
            assert_eq!(causes.len(), wrong, "{selector}: {causes:?}");
        }
    }
}
