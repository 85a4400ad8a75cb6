//! Defaults and validation for StatefulSets and ControllerRevisions.

use super::apps::{validate_selector, validate_template};
use super::pod::default_template;
use super::storage;
use super::template::beneath;
use crate::error::Cause;
use crate::names;
use crate::object::{child, default, list, map, name, text};
use serde_json::{Value, json};
use std::collections::HashSet;

/// A set's name is in the host names of its pods and in the label of their revision, which have 63 characters.
const NAME_LIMIT: usize = 52;

/// A name from which those of pods can be made.
pub(super) fn set_name(text: &str) -> Result<(), String> {
    names::label(text)?;
    match text.len() {
        0..=NAME_LIMIT => Ok(()),
        _ => {
            Err(format!("must be no more than {NAME_LIMIT} characters: the host names of its pods are derived from it"))
        }
    }
}

/// A new set has no pods.
pub(super) fn new_set(set: &mut Value) {
    set["status"] = json!({"replicas": 0, "availableReplicas": 0});
}

/// One pod after the other, each with the defaults that pods have; claims are kept.
pub(super) fn default_set(set: &mut Value) {
    let fields = child(set, "spec");
    for (field, value) in
        [("replicas", json!(1)), ("podManagementPolicy", json!("OrderedReady")), ("revisionHistoryLimit", json!(10))]
    {
        default(fields, field, value);
    }
    let spec = &mut set["spec"];
    let retention = child(spec, "persistentVolumeClaimRetentionPolicy");
    default(retention, "whenDeleted", "Retain");
    default(retention, "whenScaled", "Retain");
    let strategy = child(spec, "updateStrategy");
    default(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        let rolling = strategy.entry("rollingUpdate").or_insert_with(|| json!({}));
        if let Some(rolling) = rolling.as_object_mut() {
            default(rolling, "partition", 0);
        }
    } else if strategy.get("rollingUpdate") == Some(&json!({"partition": 0})) {
        // Left from the default when the type was changed.
        strategy.shift_remove("rollingUpdate");
    }
    default_template(&mut spec["template"]);
    for claim in spec.get_mut("volumeClaimTemplates").and_then(Value::as_array_mut).into_iter().flatten() {
        storage::default_claim(claim);
        if let Some(claim) = claim.as_object_mut() {
            for field in ["apiVersion", "kind", "status"] {
                claim.shift_remove(field);
            }
        }
    }
}

/// What the controller can act on: every pod of the template is one that could be made, every claim too.
pub(super) fn validate_set(set: &Value, causes: &mut Vec<Cause>) {
    let spec = &set["spec"];
    for pointer in [
        "/replicas",
        "/minReadySeconds",
        "/revisionHistoryLimit",
        "/ordinals/start",
        "/updateStrategy/rollingUpdate/partition",
    ] {
        if let Some(number) = spec.pointer(pointer).filter(|number| number.as_i64().is_some_and(|n| n < 0)) {
            let field = format!("spec{}", pointer.replace('/', "."));
            causes.push(Cause::invalid(field, number, "must be greater than or equal to 0"));
        }
    }
    for (pointer, allowed) in [
        ("/podManagementPolicy", ["OrderedReady", "Parallel"]),
        ("/updateStrategy/type", ["OnDelete", "RollingUpdate"]),
        ("/persistentVolumeClaimRetentionPolicy/whenDeleted", ["Delete", "Retain"]),
        ("/persistentVolumeClaimRetentionPolicy/whenScaled", ["Delete", "Retain"]),
    ] {
        if let Some(value) = spec.pointer(pointer).filter(|value| !allowed.iter().any(|one| *value == one)) {
            causes.push(Cause::not_supported(format!("spec{}", pointer.replace('/', ".")), value, &allowed));
        }
    }
    validate_strategy(spec, causes);
    validate_selector(spec, causes);
    validate_claims(spec, causes);
    validate_template(&with_claims(spec), causes);
}

fn validate_strategy(spec: &Value, causes: &mut Vec<Cause>) {
    let path = "spec.updateStrategy.rollingUpdate";
    let Some(rolling) = spec.pointer("/updateStrategy/rollingUpdate") else { return };
    if text(spec, "/updateStrategy/type") == "OnDelete" {
        causes.push(Cause::invalid(path, rolling, "only allowed for updateStrategy 'RollingUpdate'"));
    }
    if let Some(most) = rolling.get("maxUnavailable").filter(|most| **most != 1) {
        let why = "only one pod at a time can be updated; remove the field, or set it to 1";
        causes.push(Cause::invalid(format!("{path}.maxUnavailable"), most, why));
    }
}

fn validate_claims(spec: &Value, causes: &mut Vec<Cause>) {
    let claims = list(spec, "/volumeClaimTemplates");
    let mut seen = HashSet::new();
    for (at, claim) in claims.iter().enumerate() {
        let path = format!("spec.volumeClaimTemplates[{at}]");
        if let Err(why) = names::label(name(claim)) {
            causes.push(Cause::invalid(format!("{path}.metadata.name"), &json!(name(claim)), why));
        } else if !seen.insert(name(claim)) {
            causes.push(Cause::duplicate(format!("{path}.metadata.name"), &json!(name(claim))));
        }
        beneath(&path, causes, |causes| storage::validate_claim(claim, causes));
    }
}

/// The template with the volumes that the claims become, which containers may mount.
fn with_claims(spec: &Value) -> Value {
    let mut template = spec["template"].clone();
    let mut volumes = list(&template, "/spec/volumes").to_vec();
    let mut named: HashSet<&str> = list(spec, "/template/spec/volumes").iter().map(|one| text(one, "/name")).collect();
    for claim in list(spec, "/volumeClaimTemplates").iter().map(name) {
        if named.insert(claim) {
            volumes.push(json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
        }
    }
    template["spec"]["volumes"] = json!(volumes);
    template
}

/// Only the listed fields may change: existing pods and claims depend on the others.
pub(super) fn validate_set_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    const FREE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    let fixed = |set: &Value| {
        let mut spec = map(set, "/spec").cloned().unwrap_or_default();
        spec.retain(|field, _| !FREE.contains(&field.as_str()));
        spec
    };
    if fixed(new) != fixed(old) {
        let why = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
            'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are \
            forbidden";
        causes.push(Cause::forbidden("spec", why));
    }
}

/// Revisions are counted from 1.
pub(super) fn validate_revision(revision: &Value, causes: &mut Vec<Cause>) {
    if revision["revision"].as_i64().is_some_and(|number| number < 0) {
        causes.push(Cause::invalid("revision", &revision["revision"], "must be greater than or equal to 0"));
    }
}

/// A revision's data is immutable.
pub(super) fn validate_revision_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    if new["data"] != old["data"] {
        causes.push(Cause::invalid("data", &json!("..."), "field is immutable"));
    }
}

#[cfg(test)]
#[path = "stateful_tests.rs"]
mod tests;
