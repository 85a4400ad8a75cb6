//! Ownership rules: which objects a controller adopts, keeps and releases.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::core::{Selector, SelectorExt};
use kube::{Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::base::reconcile::{Context, ReconcileError, patch};

/// The object's controlling owner reference.
pub(crate) fn controller(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Whether `owner` controls the object.
pub(crate) fn is_of(meta: &ObjectMeta, owner: &ObjectMeta) -> bool {
    owner.uid.is_some() && controller(meta).map(|one| &one.uid) == owner.uid.as_ref()
}

/// A controlling owner reference to `owner`.
pub(crate) fn reference<K: Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: owner.meta().name.clone().unwrap_or_default(),
        uid: owner.meta().uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Parses a selector. An empty one would match everything, so it yields `None`.
pub(crate) fn selector(given: &LabelSelector) -> Option<Selector> {
    Selector::try_from(given.clone()).ok().filter(|selector| !selector.selects_all())
}

/// Whether the object's labels match the selector.
pub(crate) fn matches(selector: &Selector, meta: &ObjectMeta) -> bool {
    match &meta.labels {
        Some(labels) => selector.matches(labels),
        None => selector.matches(&BTreeMap::new()),
    }
}

/// How an object relates to a controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Ours,
    /// Has no controller and matches the selector.
    Adopt,
    /// Owned, but no longer matches the selector.
    Release,
    /// Unrelated to this controller.
    None,
}

fn relation(owner: &ObjectMeta, selector: &Selector, object: &ObjectMeta) -> Relation {
    let ending = owner.deletion_timestamp.is_some();
    match (is_of(object, owner), matches(selector, object)) {
        (true, true) => Relation::Ours,
        (true, false) if ending => Relation::Ours,
        (true, false) => Relation::Release,
        (false, true) if !ending && controller(object).is_none() && object.deletion_timestamp.is_none() => {
            Relation::Adopt
        }
        (false, _) => Relation::None,
    }
}

/// Adopts and releases objects as needed, then returns those of `all` that `owner` controls.
pub(crate) async fn claim<O, K>(
    context: &Context,
    owner: &O,
    selector: &Selector,
    all: Vec<Arc<K>>,
) -> Result<Vec<Arc<K>>, ReconcileError>
where
    O: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
{
    let namespace = owner.meta().namespace.clone().unwrap_or_default();
    let mut ours = Vec::new();
    let mut is_there = None;
    for object in all.into_iter().filter(|object| object.meta().namespace == owner.meta().namespace) {
        match relation(owner.meta(), selector, object.meta()) {
            Relation::Ours => ours.push(object),
            Relation::None => {}
            Relation::Release => {
                let others = object.owner_references().iter().filter(|one| Some(&one.uid) != owner.meta().uid.as_ref());
                let others: Vec<&OwnerReference> = others.collect();
                let change = json!({"metadata": {"ownerReferences": others}});
                patch(&context.within::<K>(&namespace), object.as_ref(), change).await?;
            }
            Relation::Adopt => {
                // An owner that was just deleted must not adopt anything.
                if is_there.is_none() {
                    let live = context.within::<O>(&namespace).get_opt(&owner.name_any()).await?;
                    let same =
                        |live: O| live.meta().uid == owner.meta().uid && live.meta().deletion_timestamp.is_none();
                    is_there = Some(live.is_some_and(same));
                }
                if is_there == Some(true) {
                    let mut owners = object.owner_references().to_vec();
                    owners.push(reference(owner));
                    let change = json!({"metadata": {"ownerReferences": owners}});
                    ours.push(Arc::new(patch(&context.within::<K>(&namespace), object.as_ref(), change).await?));
                }
            }
        }
    }
    Ok(ours)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn meta(value: Value) -> ObjectMeta {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn taken_in_kept_and_let_go() {
        let web: LabelSelector = serde_json::from_value(json!({"matchLabels": {"app": "web"}})).unwrap();
        let web = selector(&web).unwrap();
        assert!(selector(&LabelSelector::default()).is_none());
        let owner = |uid: &str| json!([{"apiVersion": "v1", "kind": "K", "name": "n", "uid": uid, "controller": true}]);
        let (label, other) = (json!({"app": "web"}), json!({"app": "db"}));
        let us = meta(json!({"uid": "1"}));
        let relation = |object: Value| relation(&us, &web, &meta(object));
        assert_eq!(relation(json!({"labels": label, "ownerReferences": owner("1")})), Relation::Ours);
        assert_eq!(relation(json!({"labels": other, "ownerReferences": owner("1")})), Relation::Release);
        assert_eq!(relation(json!({"labels": label, "ownerReferences": owner("2")})), Relation::None);
        assert_eq!(relation(json!({"labels": label})), Relation::Adopt);
        assert_eq!(relation(json!({"labels": label, "deletionTimestamp": "2026-01-01T00:00:00Z"})), Relation::None);
        assert_eq!(relation(json!({"labels": other})), Relation::None);
        let ending = meta(json!({"uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z"}));
        assert_eq!(super::relation(&ending, &web, &meta(json!({"labels": label}))), Relation::None);
    }
}
