//! The snapshot kinds of `snapshot.storage.k8s.io/v1`. Elsewhere they come as CustomResourceDefinitions; here they are rows
//! like all others, with the fields, columns and rules of those definitions.

use super::table::PLAIN;
use super::{Column, Resource};
use crate::error::Cause;
use crate::object::{name, text};
use crate::time;
use jiff::Timestamp;
use serde_json::{Value, json};

const GROUP: &str = "snapshot.storage.k8s.io";
const POLICIES: [&str; 2] = ["Delete", "Retain"];

pub(super) const SNAPSHOT: Resource = Resource {
    group: GROUP,
    kind: "VolumeSnapshot",
    plural: "volumesnapshots",
    singular: "volumesnapshot",
    short_names: &["vs"],
    status: true,
    generation: true,
    columns: SNAPSHOT_COLUMNS,
    row: snapshot_row,
    on_create: without_status,
    validate: validate_snapshot,
    validate_update: validate_snapshot_update,
    ..PLAIN
};

pub(super) const CONTENT: Resource = Resource {
    group: GROUP,
    kind: "VolumeSnapshotContent",
    plural: "volumesnapshotcontents",
    singular: "volumesnapshotcontent",
    short_names: &["vsc", "vscs"],
    namespaced: false,
    status: true,
    generation: true,
    columns: CONTENT_COLUMNS,
    row: content_row,
    on_create: without_status,
    validate: validate_content,
    validate_update: validate_content_update,
    ..PLAIN
};

pub(super) const CLASS: Resource = Resource {
    group: GROUP,
    kind: "VolumeSnapshotClass",
    plural: "volumesnapshotclasses",
    singular: "volumesnapshotclass",
    short_names: &["vsclass", "vsclasses"],
    namespaced: false,
    generation: true,
    columns: CLASS_COLUMNS,
    row: class_row,
    validate: validate_class,
    ..PLAIN
};

const fn column(name: &'static str, of: &'static str) -> Column {
    Column { name, of, wide: false }
}

/// The value at `pointer` as it is; an empty cell where there is none.
fn cell(object: &Value, pointer: &str) -> Value {
    object.pointer(pointer).cloned().unwrap_or_else(|| json!(""))
}

fn age(object: &Value, pointer: &str, now: Timestamp) -> Value {
    match text(object, pointer) {
        "" => json!(""),
        then => json!(time::age(Some(then), now)),
    }
}

const SNAPSHOT_COLUMNS: &[Column] = &[
    column("Name", "string"),
    column("ReadyToUse", "boolean"),
    column("SourcePVC", "string"),
    column("SourceSnapshotContent", "string"),
    column("RestoreSize", "string"),
    column("SnapshotClass", "string"),
    column("SnapshotContent", "string"),
    column("CreationTime", "date"),
    column("Age", "date"),
];
fn snapshot_row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        json!(name(object)),
        cell(object, "/status/readyToUse"),
        cell(object, "/spec/source/persistentVolumeClaimName"),
        cell(object, "/spec/source/volumeSnapshotContentName"),
        cell(object, "/status/restoreSize"),
        cell(object, "/spec/volumeSnapshotClassName"),
        cell(object, "/status/boundVolumeSnapshotContentName"),
        age(object, "/status/creationTime", now),
        age(object, "/metadata/creationTimestamp", now),
    ]
}

const CONTENT_COLUMNS: &[Column] = &[
    column("Name", "string"),
    column("ReadyToUse", "boolean"),
    column("RestoreSize", "integer"),
    column("DeletionPolicy", "string"),
    column("Driver", "string"),
    column("VolumeSnapshotClass", "string"),
    column("VolumeSnapshot", "string"),
    column("VolumeSnapshotNamespace", "string"),
    column("Age", "date"),
];
fn content_row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        json!(name(object)),
        cell(object, "/status/readyToUse"),
        cell(object, "/status/restoreSize"),
        cell(object, "/spec/deletionPolicy"),
        cell(object, "/spec/driver"),
        cell(object, "/spec/volumeSnapshotClassName"),
        cell(object, "/spec/volumeSnapshotRef/name"),
        cell(object, "/spec/volumeSnapshotRef/namespace"),
        age(object, "/metadata/creationTimestamp", now),
    ]
}

const CLASS_COLUMNS: &[Column] =
    &[column("Name", "string"), column("Driver", "string"), column("DeletionPolicy", "string"), column("Age", "date")];
fn class_row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        json!(name(object)),
        cell(object, "/driver"),
        cell(object, "/deletionPolicy"),
        age(object, "/metadata/creationTimestamp", now),
    ]
}

/// The status is a subresource, so it is dropped on creation too.
pub(super) fn without_status(object: &mut Value) {
    if let Some(object) = object.as_object_mut() {
        object.shift_remove("status");
    }
}

/// Of two fields exactly one, in the order in which the definitions' sentence names them.
fn one_source(object: &Value, fields: [&str; 2], causes: &mut Vec<Cause>) {
    let Some(source) = object.pointer("/spec/source") else {
        causes.push(Cause::required("spec.source", ""));
        return;
    };
    if fields.iter().filter(|field| source.get(**field).is_some()).count() != 1 {
        let [one, other] = fields;
        let why = format!("exactly one of {one} and {other} must be set");
        causes.push(Cause::invalid("spec.source", &json!("object"), why));
    }
}

/// A snapshot's source is immutable.
fn same_source(new: &Value, old: &Value, fields: [&str; 2], causes: &mut Vec<Cause>) {
    for field in fields {
        let (now, before) = (new["spec"]["source"].get(field), old["spec"]["source"].get(field));
        match (now, before) {
            (None, Some(_)) => {
                let why = format!("{field} is required once set");
                causes.push(Cause::invalid("spec.source", &json!("object"), why));
            }
            (Some(now), Some(before)) if now != before => {
                causes.push(Cause::invalid(format!("spec.source.{field}"), now, format!("{field} is immutable")));
            }
            _ => {}
        }
    }
}

fn policy(object: &Value, pointer: &str, path: &str, causes: &mut Vec<Cause>) {
    match object.pointer(pointer) {
        None => causes.push(Cause::required(path, "")),
        Some(value) if !POLICIES.contains(&value.as_str().unwrap_or_default()) => {
            causes.push(Cause::not_supported(path, value, &POLICIES));
        }
        Some(_) => {}
    }
}

fn driver(object: &Value, pointer: &str, path: &str, causes: &mut Vec<Cause>) {
    if text(object, pointer).is_empty() {
        causes.push(Cause::required(path, ""));
    }
}

const OF_SNAPSHOT: [&str; 2] = ["volumeSnapshotContentName", "persistentVolumeClaimName"];
const OF_CONTENT: [&str; 2] = ["volumeHandle", "snapshotHandle"];

fn validate_snapshot(snapshot: &Value, causes: &mut Vec<Cause>) {
    one_source(snapshot, OF_SNAPSHOT, causes);
    if let Some(class) = snapshot.pointer("/spec/volumeSnapshotClassName").filter(|class| **class == "") {
        let why = "volumeSnapshotClassName must not be the empty string when set";
        causes.push(Cause::invalid("spec.volumeSnapshotClassName", class, why));
    }
}

fn validate_snapshot_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    same_source(new, old, OF_SNAPSHOT, causes);
}

fn validate_content(content: &Value, causes: &mut Vec<Cause>) {
    policy(content, "/spec/deletionPolicy", "spec.deletionPolicy", causes);
    driver(content, "/spec/driver", "spec.driver", causes);
    one_source(content, OF_CONTENT, causes);
    match content.pointer("/spec/volumeSnapshotRef") {
        None => causes.push(Cause::required("spec.volumeSnapshotRef", "")),
        Some(reference) if text(reference, "/name").is_empty() || text(reference, "/namespace").is_empty() => {
            let why = "both spec.volumeSnapshotRef.name and spec.volumeSnapshotRef.namespace must be set";
            causes.push(Cause::invalid("spec.volumeSnapshotRef", &json!("object"), why));
        }
        Some(_) => {}
    }
}

fn validate_content_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    same_source(new, old, OF_CONTENT, causes);
    let mode = |content: &Value| content.pointer("/spec/sourceVolumeMode").cloned();
    if let Some(before) = mode(old)
        && mode(new).as_ref() != Some(&before)
    {
        causes.push(Cause::invalid("spec.sourceVolumeMode", &before, "sourceVolumeMode is immutable"));
    }
}

fn validate_class(class: &Value, causes: &mut Vec<Cause>) {
    driver(class, "/driver", "driver", causes);
    policy(class, "/deletionPolicy", "deletionPolicy", causes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(check: impl FnOnce(&mut Vec<Cause>)) -> Vec<String> {
        let mut causes = Vec::new();
        check(&mut causes);
        causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
    }

    #[test]
    fn a_snapshot_has_one_source_for_good() {
        let of = |source: Value| json!({"spec": {"source": source}});
        let claim = of(json!({"persistentVolumeClaimName": "data"}));
        assert!(found(|causes| validate_snapshot(&claim, causes)).is_empty());
        assert_eq!(found(|causes| validate_snapshot(&json!({"spec": {}}), causes)), ["spec.source: Required value"]);
        let both = of(json!({"persistentVolumeClaimName": "data", "volumeSnapshotContentName": "c"}));
        let refused = "spec.source: Invalid value: \"object\": exactly one of volumeSnapshotContentName and \
            persistentVolumeClaimName must be set";
        for wrong in [both, of(json!({}))] {
            assert_eq!(found(|causes| validate_snapshot(&wrong, causes)), [refused]);
        }
        let other = of(json!({"persistentVolumeClaimName": "other"}));
        assert_eq!(
            found(|causes| validate_snapshot_update(&other, &claim, causes)),
            ["spec.source.persistentVolumeClaimName: Invalid value: \"other\": persistentVolumeClaimName is immutable"]
        );
        let mut classless = claim;
        classless["spec"]["volumeSnapshotClassName"] = json!("");
        assert_eq!(found(|causes| validate_snapshot(&classless, causes)).len(), 1);
    }

    #[test]
    fn a_content_says_whose_it_is_and_what_becomes_of_it() {
        let good = json!({"spec": {"deletionPolicy": "Retain", "driver": "d", "source": {"snapshotHandle": "7"},
            "volumeSnapshotRef": {"name": "s", "namespace": "ns"}, "sourceVolumeMode": "Block"}});
        assert!(found(|causes| validate_content(&good, causes)).is_empty());
        let bad = json!({"spec": {"deletionPolicy": "Keep", "source": {}, "volumeSnapshotRef": {"name": "s"}}});
        assert_eq!(
            found(|causes| validate_content(&bad, causes)),
            [
                "spec.deletionPolicy: Unsupported value: \"Keep\": supported values: \"Delete\", \"Retain\"",
                "spec.driver: Required value",
                "spec.source: Invalid value: \"object\": exactly one of volumeHandle and snapshotHandle must be set",
                "spec.volumeSnapshotRef: Invalid value: \"object\": both spec.volumeSnapshotRef.name and \
                 spec.volumeSnapshotRef.namespace must be set",
            ]
        );
        let mut changed = good.clone();
        changed["spec"]["sourceVolumeMode"] = json!("Filesystem");
        changed["spec"]["source"] = json!({"volumeHandle": "1"});
        assert_eq!(found(|causes| validate_content_update(&changed, &good, causes)).len(), 2);
    }

    #[test]
    fn cells_are_those_of_the_definitions() {
        let now: Timestamp = "2026-11-23T00:10:00Z".parse().expect("a time");
        let snapshot = json!({
            "metadata": {"name": "s", "creationTimestamp": "2026-11-23T00:08:30Z"},
            "spec": {"source": {"persistentVolumeClaimName": "data"}, "volumeSnapshotClassName": "c"},
            "status": {"readyToUse": true, "restoreSize": "1Gi", "creationTime": "2026-11-23T00:09:00Z",
                "boundVolumeSnapshotContentName": "snapcontent-1"}});
        let expected = json!(["s", true, "data", "", "1Gi", "c", "snapcontent-1", "60s", "90s"]);
        assert_eq!(json!(snapshot_row(&snapshot, now)), expected);
        let new =
            json!({"metadata": {"name": "s", "creationTimestamp": "2026-11-23T00:10:00Z"}, "spec": {"source": {}}});
        assert_eq!(json!(snapshot_row(&new, now)), json!(["s", "", "", "", "", "", "", "", "0s"]));
    }
}
