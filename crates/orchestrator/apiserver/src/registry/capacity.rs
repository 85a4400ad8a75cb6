//! CSIStorageCapacity and VolumeAttributesClass, which the stock CSI sidecars use.

use super::metadata::check_labels;
use super::table::PLAIN;
use super::{Column, Resource, columns};
use crate::error::Cause;
use crate::names;
use crate::object::{map, name, text};
use crate::quantity::Quantity;
use jiff::Timestamp;
use serde_json::{Value, json};

const GROUP: &str = "storage.k8s.io";
/// Parameters of one class, and their text together.
const PARAMETERS: (usize, usize) = (512, 256 << 10);

pub(super) const CAPACITY: Resource = Resource {
    group: GROUP,
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    field_owners: false,
    columns: columns::CREATED,
    row: columns::created,
    validate: validate_capacity,
    validate_update: validate_capacity_update,
    ..PLAIN
};

pub(super) const ATTRIBUTES_CLASS: Resource = Resource {
    group: GROUP,
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    namespaced: false,
    columns: CLASS_COLUMNS,
    row: class_row,
    validate: validate_class,
    validate_update: validate_class_update,
    ..PLAIN
};

const CLASS_COLUMNS: &[Column] = &[columns::column("Name"), columns::column("DriverName"), columns::column("Age")];
fn class_row(class: &Value, now: Timestamp) -> Vec<Value> {
    vec![json!(name(class)), json!(text(class, "/driverName")), columns::age(class, now)]
}

fn validate_capacity(capacity: &Value, causes: &mut Vec<Cause>) {
    let class = text(capacity, "/storageClassName");
    if class.is_empty() {
        causes.push(Cause::required("storageClassName", ""));
    } else if let Err(why) = names::subdomain(class) {
        causes.push(Cause::invalid("storageClassName", &json!(class), why));
    }
    check_labels(capacity, "nodeTopology.matchLabels", "/nodeTopology/matchLabels", causes);
    for field in ["capacity", "maximumVolumeSize"] {
        if Quantity::parse(text(capacity, &format!("/{field}"))).is_some_and(|size| size.is_negative()) {
            causes.push(Cause::invalid(field, &capacity[field], "must be greater than or equal to 0"));
        }
    }
}

/// Class and topology are immutable; the capacity may change.
fn validate_capacity_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    immutable(new, old, &["nodeTopology", "storageClassName"], causes);
}

fn validate_class(class: &Value, causes: &mut Vec<Cause>) {
    let driver = text(class, "/driverName");
    if driver.is_empty() {
        causes.push(Cause::required("driverName", ""));
    } else if let Err(why) = names::csi_driver(driver) {
        causes.push(Cause::invalid("driverName", &json!(driver), why));
    }
    let parameters = map(class, "/parameters");
    let size = |(key, value): (&String, &Value)| key.len() + value.as_str().map_or(0, str::len);
    let sum: usize = parameters.into_iter().flatten().map(size).sum();
    match parameters.map_or(0, serde_json::Map::len) {
        0 => causes.push(Cause::required("parameters", "must contain at least one key/value pair")),
        count if count > PARAMETERS.0 || sum > PARAMETERS.1 => {
            let message =
                format!("Too long: may not be more than {} parameters of {} bytes", PARAMETERS.0, PARAMETERS.1);
            causes.push(Cause { reason: "FieldValueTooLong", message, field: "parameters".to_owned() });
        }
        _ => {}
    }
}

/// A class is immutable, because it may already have been applied to volumes.
fn validate_class_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    immutable(new, old, &["driverName", "parameters"], causes);
}

fn immutable(new: &Value, old: &Value, fields: &[&str], causes: &mut Vec<Cause>) {
    for field in fields.iter().filter(|field| new.get(**field) != old.get(**field)) {
        causes.push(Cause::invalid(*field, &new[*field], "field is immutable"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(check: impl FnOnce(&mut Vec<Cause>)) -> Vec<String> {
        let mut causes = Vec::new();
        check(&mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn room_is_told_of_a_class_somewhere() {
        let good =
            json!({"storageClassName": "fast", "capacity": "10Gi", "nodeTopology": {"matchLabels": {"a/b": "c"}}});
        assert_eq!(fields(|causes| validate_capacity(&good, causes)), [""; 0]);
        let bad = json!({"capacity": "-1", "nodeTopology": {"matchLabels": {"a b": "c"}}});
        assert_eq!(
            fields(|causes| validate_capacity(&bad, causes)),
            ["storageClassName", "nodeTopology.matchLabels", "capacity"]
        );
        let mut less = good.clone();
        less["capacity"] = json!("1Gi");
        assert_eq!(fields(|causes| validate_capacity_update(&less, &good, causes)), [""; 0]);
        less["storageClassName"] = json!("slow");
        assert_eq!(fields(|causes| validate_capacity_update(&less, &good, causes)), ["storageClassName"]);
    }

    #[test]
    fn a_class_changes_something_and_stays_as_it_is() {
        let good = json!({"driverName": "csi.example.com", "parameters": {"iops": "100"}});
        assert_eq!(fields(|causes| validate_class(&good, causes)), [""; 0]);
        assert_eq!(fields(|causes| validate_class(&json!({}), causes)), ["driverName", "parameters"]);
        let other = json!({"driverName": "csi.example.com", "parameters": {"iops": "200"}});
        assert_eq!(fields(|causes| validate_class_update(&other, &good, causes)), ["parameters"]);
    }
}
