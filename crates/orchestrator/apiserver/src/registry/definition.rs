//! Defaults and validation for CustomResourceDefinitions. Their status is in `established`, and their kinds in `custom`.

use super::snapshot::without_status;
use super::storage::add_finalizer;
use super::table::PLAIN;
use super::{Resource, TABLE, columns};
use crate::error::Cause;
use crate::jsonpath::Path;
use crate::names;
use crate::object::{child, default, is_deleting, list, name, text};
use crate::structure;
use serde_json::{Value, json};
use std::collections::HashSet;

/// Holds a definition until its objects are gone.
pub(crate) const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];

pub(super) const DEFINITION: Resource = Resource {
    group: "apiextensions.k8s.io",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    status: true,
    generation: true,
    selectable: &[("metadata.deletionTimestamp", "/metadata/deletionTimestamp")],
    columns: columns::CREATED,
    row: columns::created,
    on_create: without_status,
    defaults: default_definition,
    validate: validate_definition,
    validate_update: validate_definition_update,
    warn: warn_of_definition,
    ..PLAIN
};

/// Whether the server has the kind itself. Then that row goes on serving it, whatever the definition says.
pub(super) fn is_built_in(definition: &Value) -> bool {
    let (group, names) = (text(definition, "/spec/group"), &definition["spec"]["names"]);
    TABLE
        .iter()
        .any(|row| row.group == group && row.plural == text(names, "/plural") && row.kind == text(names, "/kind"))
}

fn default_definition(definition: &mut Value) {
    if !is_deleting(definition) && !is_built_in(definition) {
        add_finalizer(definition, CLEANUP);
    }
    let spec = child(definition, "spec");
    default(spec, "conversion", json!({"strategy": "None"}));
    let Some(names) = spec.get_mut("names").and_then(Value::as_object_mut) else { return };
    if let Some(kind) = names.get("kind").and_then(Value::as_str).map(str::to_owned) {
        default(names, "singular", kind.to_lowercase());
        default(names, "listKind", format!("{kind}List"));
    }
}

/// Names, scope, versions and their schemas.
fn validate_definition(definition: &Value, causes: &mut Vec<Cause>) {
    let spec = &definition["spec"];
    let group = text(spec, "/group");
    match names::subdomain(group) {
        _ if group.is_empty() => causes.push(Cause::required("spec.group", "")),
        Err(why) => causes.push(Cause::invalid("spec.group", &spec["group"], why)),
        Ok(()) if !group.contains('.') => {
            causes.push(Cause::invalid("spec.group", &spec["group"], "should be a domain with at least one dot"));
        }
        Ok(()) => {}
    }
    validate_names(&spec["names"], causes);
    if name(definition) != format!("{}.{group}", text(spec, "/names/plural")) {
        let why = "must be spec.names.plural+\".\"+spec.group";
        causes.push(Cause::invalid("metadata.name", &json!(name(definition)), why));
    }
    match text(spec, "/scope") {
        "Cluster" | "Namespaced" => {}
        "" => causes.push(Cause::required("spec.scope", "")),
        _ => causes.push(Cause::not_supported("spec.scope", &spec["scope"], &["Cluster", "Namespaced"])),
    }
    if spec["preserveUnknownFields"] == true {
        let why = "must be false: set x-kubernetes-preserve-unknown-fields in the schema instead";
        causes.push(Cause::invalid("spec.preserveUnknownFields", &spec["preserveUnknownFields"], why));
    }
    if text(spec, "/conversion/strategy") != "None" {
        let strategy = &spec["conversion"]["strategy"];
        causes.push(Cause::not_supported("spec.conversion.strategy", strategy, &["None"]));
    }
    let versions = list(spec, "/versions");
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        let why = "must have exactly one version marked as storage version";
        causes.push(Cause::invalid("spec.versions", &json!(versions.len()), why));
    }
    let mut seen = HashSet::new();
    for (at, version) in versions.iter().enumerate() {
        let path = format!("spec.versions[{at}]");
        if !seen.insert(&version["name"]) {
            causes.push(Cause::duplicate(format!("{path}.name"), &version["name"]));
        }
        validate_version(version, &path, causes);
    }
}

fn validate_names(names: &Value, causes: &mut Vec<Cause>) {
    let mut check = |path: String, value: &Value| {
        let text = value.as_str().unwrap_or_default();
        if text.is_empty() {
            causes.push(Cause::required(path, ""));
        } else if let Err(why) = names::label(&text.to_lowercase()) {
            causes.push(Cause::invalid(path, value, why));
        }
    };
    for field in ["plural", "singular", "kind", "listKind"] {
        check(format!("spec.names.{field}"), &names[field]);
    }
    for field in ["shortNames", "categories"] {
        for (at, one) in list(names, &format!("/{field}")).iter().enumerate() {
            check(format!("spec.names.{field}[{at}]"), one);
        }
    }
}

fn validate_version(version: &Value, path: &str, causes: &mut Vec<Cause>) {
    if let Err(why) = names::label(text(version, "/name")) {
        causes.push(Cause::invalid(format!("{path}.name"), &version["name"], why));
    }
    let at = format!("{path}.schema.openAPIV3Schema");
    match version.pointer("/schema/openAPIV3Schema") {
        Some(schema) => structure::review(schema, &at, causes),
        None => causes
            .push(Cause::required(at, "each version needs a schema (schemas are not read from protobuf: send JSON)")),
    }
    for (at, column) in list(version, "/additionalPrinterColumns").iter().enumerate() {
        let path = format!("{path}.additionalPrinterColumns[{at}]");
        if text(column, "/name").is_empty() {
            causes.push(Cause::required(format!("{path}.name"), ""));
        }
        if !COLUMN_TYPES.contains(&text(column, "/type")) {
            causes.push(Cause::not_supported(format!("{path}.type"), &column["type"], &COLUMN_TYPES));
        }
        if let Err(why) = Path::parse(text(column, "/jsonPath")) {
            causes.push(Cause::invalid(format!("{path}.jsonPath"), &column["jsonPath"], why));
        }
    }
    let mut simple = |path: String, value: &Value, below: &str| {
        let text = value.as_str().unwrap_or_default();
        if !text.starts_with(below) || Path::parse(text).ok().and_then(|path| path.pointer()).is_none() {
            let why = format!("must be a JSONPath that has only field names and begins with {below}");
            causes.push(Cause::invalid(path, value, why));
        }
    };
    if let Some(scale) = version.pointer("/subresources/scale") {
        let path = format!("{path}.subresources.scale");
        simple(format!("{path}.specReplicasPath"), &scale["specReplicasPath"], ".spec.");
        simple(format!("{path}.statusReplicasPath"), &scale["statusReplicasPath"], ".status.");
        if !text(scale, "/labelSelectorPath").is_empty() {
            simple(format!("{path}.labelSelectorPath"), &scale["labelSelectorPath"], ".");
        }
    }
    for (at, field) in list(version, "/selectableFields").iter().enumerate() {
        simple(format!("{path}.selectableFields[{at}].jsonPath"), &field["jsonPath"], ".");
    }
}

/// The fields that determine how objects are stored are immutable.
fn validate_definition_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    let served = |condition: &Value| condition["type"] == "Established" && condition["status"] == "True";
    if !list(old, "/status/conditions").iter().any(served) {
        return;
    }
    for (field, pointer) in [("spec.scope", "/spec/scope"), ("spec.names.kind", "/spec/names/kind")] {
        if text(new, pointer) != text(old, pointer) {
            causes.push(Cause::invalid(field, &json!(text(new, pointer)), "field is immutable"));
        }
    }
}

/// Warns about the parts of a definition that this server does not enforce.
fn warn_of_definition(definition: &Value) -> Vec<String> {
    if is_built_in(definition) {
        let kind = text(definition, "/spec/names/kind");
        return vec![format!("{kind} is served by this server itself: the definition is kept, its schema is not used")];
    }
    let schema = |version: &&Value| version.pointer("/schema/openAPIV3Schema").is_some_and(structure::has_cel_rules);
    let versions: Vec<&str> =
        list(definition, "/spec/versions").iter().filter(schema).map(|version| text(version, "/name")).collect();
    if versions.is_empty() {
        return Vec::new();
    }
    let versions = versions.join(", ");
    vec![format!(
        "x-kubernetes-validations of {versions}: rules in CEL are kept, but this server does not evaluate them"
    )]
}

#[cfg(test)]
#[path = "definition_tests.rs"]
mod tests;
