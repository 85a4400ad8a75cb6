//! Cells of Deployments, ReplicaSets, StatefulSets and their revisions.

use super::{age, column, pods_of, typed, wide};
use crate::object::{list, name, text};
use crate::registry::Column;
use jiff::Timestamp;
use serde_json::{Value, json};

fn number(object: &Value, pointer: &str) -> i64 {
    object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
}

/// How many of the pods that are asked for are ready.
fn ready(object: &Value) -> Value {
    json!(format!("{}/{}", number(object, "/status/readyReplicas"), number(object, "/spec/replicas")))
}

fn template(object: &Value) -> [Value; 3] {
    pods_of(&object["spec"]["template"], &object["spec"]["selector"])
}

pub(in crate::registry) const DEPLOYMENT: &[Column] = &[
    column("Name"),
    column("Ready"),
    column("Up-to-date"),
    column("Available"),
    column("Age"),
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub(in crate::registry) fn deployment(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut cells = vec![
        json!(name(object)),
        ready(object),
        json!(number(object, "/status/updatedReplicas")),
        json!(number(object, "/status/availableReplicas")),
        age(object, now),
    ];
    cells.extend(template(object));
    cells
}

pub(in crate::registry) const REPLICA_SET: &[Column] = &[
    column("Name"),
    typed("Desired", "integer"),
    typed("Current", "integer"),
    typed("Ready", "integer"),
    column("Age"),
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub(in crate::registry) fn replica_set(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut cells = vec![
        json!(name(object)),
        json!(number(object, "/spec/replicas")),
        json!(number(object, "/status/replicas")),
        json!(number(object, "/status/readyReplicas")),
        age(object, now),
    ];
    cells.extend(template(object));
    cells
}

pub(in crate::registry) const STATEFUL_SET: &[Column] =
    &[column("Name"), column("Ready"), column("Age"), wide("Containers"), wide("Images")];
pub(in crate::registry) fn stateful_set(object: &Value, now: Timestamp) -> Vec<Value> {
    let [containers, images, _] = template(object);
    vec![json!(name(object)), ready(object), age(object, now), containers, images]
}

pub(in crate::registry) const REVISION: &[Column] =
    &[column("Name"), column("Controller"), typed("Revision", "integer"), column("Age")];
pub(in crate::registry) fn revision(object: &Value, now: Timestamp) -> Vec<Value> {
    let owner = list(object, "/metadata/ownerReferences").iter().find(|owner| owner["controller"] == true);
    let controller = owner.map_or_else(
        || "<none>".to_owned(),
        |owner| {
            let group = text(owner, "/apiVersion").split_once('/').map_or("", |(group, _)| group);
            let kind = text(owner, "/kind").to_lowercase();
            let separator = if group.is_empty() { "" } else { "." };
            format!("{kind}{separator}{group}/{}", text(owner, "/name"))
        },
    );
    vec![json!(name(object)), json!(controller), json!(number(object, "/revision")), age(object, now)]
}

#[cfg(test)]
mod tests {
    use super::{deployment, replica_set, revision, stateful_set};
    use jiff::Timestamp;
    use serde_json::json;

    #[test]
    fn numbers_as_kubectl_prints_them() {
        let now: Timestamp = "2026-11-23T00:10:00Z".parse().expect("a time");
        let object = json!({"metadata": {"name": "web", "creationTimestamp": "2026-11-23T00:08:30Z"},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}},
                "template": {"spec": {"containers": [{"name": "a", "image": "i:1"}, {"name": "b", "image": "j"}]}}},
            "status": {"replicas": 4, "readyReplicas": 2, "updatedReplicas": 1, "availableReplicas": 2}});
        assert_eq!(json!(deployment(&object, now)), json!(["web", "2/3", 1, 2, "90s", "a,b", "i:1,j", "app=web"]));
        assert_eq!(json!(replica_set(&object, now)), json!(["web", 3, 4, 2, "90s", "a,b", "i:1,j", "app=web"]));
        assert_eq!(json!(stateful_set(&object, now)), json!(["web", "2/3", "90s", "a,b", "i:1,j"]));
    }

    #[test]
    fn a_revision_names_its_controller() {
        let now: Timestamp = "2026-11-23T00:10:00Z".parse().expect("a time");
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": "u", "controller": true});
        let kept = json!({"metadata": {"name": "web-1", "ownerReferences": [owner]}, "revision": 3});
        assert_eq!(revision(&kept, now)[..3], [json!("web-1"), json!("statefulset.apps/web"), json!(3)]);
    }
}
