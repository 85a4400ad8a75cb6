//! `cairn replace-classes`: the Helm hook that lets an upgrade or a rollback change immutable fields of classes.
//!
//! It deletes each class of the chart whose immutable fields differ from the wanted ones. Helm then creates it again under
//! the same name. Existing volumes keep the parameters that they were given.

use std::time::Duration;

use clap::Args;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::failure::{Code, Failure, Outcome};
use crate::wait::{require, wait};

/// Kubernetes keeps a VolumeAttributesClass with this finalizer while a claim or volume names it.
const IN_USE_FINALIZER: &str = "kubernetes.io/vac-protection";
const PART_OF_LABEL: &str = "app.kubernetes.io/part-of";
/// For all requests about one class.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Flags of `cairn replace-classes`.
#[derive(Args)]
pub(crate) struct ReplaceClasses {
    /// A wanted class of storage.k8s.io/v1 as JSON: {"kind": ..., "name": ..., "fields": {its immutable fields}}.
    #[arg(required = true, value_name = "CLASS", value_parser = |text: &str| serde_json::from_str::<Class>(text))]
    classes: Vec<Class>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Class {
    kind: Kind,
    name: String,
    fields: Map<String, Value>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
enum Kind {
    StorageClass,
    VolumeAttributesClass,
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Keep,
    Delete,
    /// Another controller's finalizer would leave the class terminating.
    Blocked(String),
}

fn decide(wanted: &Class, live: &DynamicObject) -> Action {
    let ours = live.labels().get(PART_OF_LABEL).is_some_and(|name| name == "cairn");
    let differs = wanted.fields.iter().any(|(field, value)| live.data[field] != *value);
    if !ours || !(differs || live.metadata.deletion_timestamp.is_some()) {
        return Action::Keep;
    }
    let foreign = live.finalizers().iter().find(|finalizer| *finalizer != IN_USE_FINALIZER);
    foreign.map_or(Action::Delete, |finalizer| Action::Blocked(finalizer.clone()))
}

pub(crate) async fn run(flags: ReplaceClasses) -> Outcome {
    let client = Client::try_default().await?;
    // Decide about all classes first, so that a refusal deletes none.
    let mut outdated = Vec::new();
    for class in &flags.classes {
        let kind = GroupVersionKind::gvk("storage.k8s.io", "v1", &format!("{:?}", class.kind));
        let title = format!("{} {}", kind.kind, class.name);
        let api = Api::<DynamicObject>::all_with(client.clone(), &ApiResource::from_gvk(&kind));
        let Some(live) = api.get_opt(&class.name).await? else { continue };
        match decide(class, &live) {
            Action::Keep => println!("{title} stays"),
            Action::Delete => outdated.push((title, api, live)),
            Action::Blocked(finalizer) => {
                let remedy = "remove that finalizer, or give the changed class another name";
                let message = format!("cannot replace {title}: it has the finalizer {finalizer}; {remedy}");
                return Err(Failure::new(Code::Failed, message));
            }
        }
    }
    for (title, api, live) in outdated {
        let deleted = tokio::time::timeout(TIMEOUT, delete(&api, &live)).await;
        deleted.map_err(Failure::while_(format!("deleting {title}")))??;
        println!("{title} deleted; Helm creates it again");
    }
    Ok(())
}

async fn delete(api: &Api<DynamicObject>, class: &DynamicObject) -> Outcome {
    let name = class.name_any();
    let preconditions = Some(Preconditions { uid: class.uid(), resource_version: None });
    api.delete(&name, &DeleteParams { preconditions, ..DeleteParams::default() }).await?;
    wait(&format!("the deletion of class {name}"), async || {
        let Some(live) = api.get_opt(&name).await?.filter(|live| live.uid() == class.uid()) else { return Ok(()) };
        // Only now: Kubernetes would put the finalizer back on a class that is not being deleted.
        let others: Vec<_> = live.finalizers().iter().filter(|finalizer| *finalizer != IN_USE_FINALIZER).collect();
        let patch = json!({"metadata": {"resourceVersion": live.resource_version(), "finalizers": others}});
        api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        require(false, || format!("finalizers {:?}", live.finalizers()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(change: impl FnOnce(&mut Value)) -> Action {
        let wanted = json!({"kind": "StorageClass", "name": "c", "fields": {"parameters": {"pool": "default"}}});
        let metadata = json!({"name": "c", "labels": {PART_OF_LABEL: "cairn"}, "finalizers": [IN_USE_FINALIZER]});
        let mut live = json!({"metadata": metadata, "parameters": {"pool": "default"}});
        change(&mut live);
        decide(&serde_json::from_value(wanted).unwrap(), &serde_json::from_value(live).unwrap())
    }

    #[test]
    fn only_a_change_of_an_immutable_field_deletes_a_class() {
        assert_eq!(action(|_| {}), Action::Keep);
        assert_eq!(action(|live| live["allowVolumeExpansion"] = json!(false)), Action::Keep);
        assert_eq!(action(|live| live["parameters"]["pool"] = json!("other")), Action::Delete);
        assert_eq!(action(|live| live["parameters"]["sectorSize"] = json!("512")), Action::Delete);
        assert_eq!(
            action(|live| live["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z")),
            Action::Delete
        );
    }

    #[test]
    fn foreign_classes_and_finalizers_are_respected() {
        let changed = |field: &'static str, value: Value| {
            action(|live| (live["parameters"], live["metadata"][field]) = (json!({}), value))
        };
        assert_eq!(changed("labels", json!({})), Action::Keep);
        assert_eq!(changed("finalizers", json!(["example.com/keep"])), Action::Blocked("example.com/keep".into()));
    }
}
