//! Finds, creates and deletes the objects (mostly pods) that a controller owns. The ownership rules are in `owned`.
//!
//! Child names are deterministic. If a stale cache causes a decision to be repeated, the second create uses the same name and
//! has no effect.

use std::fmt::Debug;
use std::sync::Arc;

use cairn_events::Severity;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use crate::base::key::Key;
use crate::base::owned;
use crate::base::reconcile::{Context, ReconcileError};

/// The key of the owner to reconcile when this object changes.
pub(crate) fn owner_key(meta: &ObjectMeta) -> Option<Key> {
    let owner = owned::controller(meta)?;
    let (namespace, name) = (meta.namespace.clone().unwrap_or_default(), owner.name.clone());
    match owner.kind.as_str() {
        "Job" => Some(Key::Job(namespace, name)),
        "CronJob" => Some(Key::CronJob(namespace, name)),
        "DaemonSet" => Some(Key::DaemonSet(namespace, name)),
        _ => None,
    }
}

/// Those of `all` that `owner` controls, by name.
pub(crate) fn of<K: Resource>(owner: &ObjectMeta, all: Vec<Arc<K>>) -> Vec<Arc<K>> {
    let mut children: Vec<Arc<K>> = all.into_iter().filter(|one| owned::is_of(one.meta(), owner)).collect();
    children.sort_by_key(|one| one.meta().name.clone());
    children
}

/// A ten-digit hash of `text`.
pub(crate) fn digest(text: &str) -> String {
    Sha256::digest(text).iter().take(5).map(|byte| format!("{byte:02x}")).collect()
}

/// Builds a pod from a template, controlled by `owner`.
pub(crate) fn pod<O: Resource<DynamicType = ()>>(owner: &O, template: &PodTemplateSpec, name: String) -> Pod {
    let given = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(name),
        namespace: owner.meta().namespace.clone(),
        labels: given.labels,
        annotations: given.annotations,
        finalizers: given.finalizers,
        owner_references: Some(vec![owned::reference(owner)]),
        ..ObjectMeta::default()
    };
    Pod { metadata, spec: template.spec.clone(), status: None }
}

/// Creates a child of `owner` and records an event. Returns false if the name is taken.
pub(crate) async fn make<O, K>(context: &Context, owner: &O, new: &K) -> Result<bool, ReconcileError>
where
    O: Resource<DynamicType = ()>,
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned,
{
    let what = format!("{} {}", K::kind(&()).to_lowercase(), new.name_any());
    let api = context.within::<K>(new.meta().namespace.as_deref().unwrap_or_default());
    match api.create(&PostParams::default(), new).await {
        Ok(_) => {
            context.record_event(owner, Severity::Normal, "SuccessfulCreate", &format!("Created {what}")).await;
            Ok(true)
        }
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        Err(error) => {
            let why = match &error {
                kube::Error::Api(status) => status.message.clone(),
                other => other.to_string(),
            };
            context
                .record_event(owner, Severity::Warning, "FailedCreate", &format!("Error creating {what}: {why}"))
                .await;
            Err(error.into())
        }
    }
}

/// Deletes this exact object (by UID). `grace` overrides its grace period; 0 does not wait for a pod's node. Returns false if
/// the object is already gone, even if another one now has its name.
pub(crate) async fn remove<K>(context: &Context, old: &K, grace: Option<u32>) -> Result<bool, ReconcileError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let exactly = Preconditions { uid: old.uid(), resource_version: None };
    let params =
        DeleteParams { grace_period_seconds: grace, preconditions: Some(exactly), ..DeleteParams::background() };
    let api = context.within::<K>(old.meta().namespace.as_deref().unwrap_or_default());
    match api.delete(&old.name_any(), &params).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(false),
        Err(error) => Err(error.into()),
        Ok(_) => Ok(true),
    }
}

/// Deletes children of `owner` and records events.
pub(crate) async fn remove_all<O, K>(context: &Context, owner: &O, old: &[Arc<K>]) -> Result<(), ReconcileError>
where
    O: Resource<DynamicType = ()>,
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    for one in old {
        if remove(context, one.as_ref(), None).await? {
            let message = format!("Deleted {} {}", K::kind(&()).to_lowercase(), one.name_any());
            context.record_event(owner, Severity::Normal, "SuccessfulDelete", &message).await;
        }
    }
    Ok(())
}

/// Writes an object's status. Fails with a conflict if the object changed since it was read.
pub(crate) async fn write_status<K>(context: &Context, object: &K) -> Result<(), ReconcileError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned,
{
    let api = context.within::<K>(object.meta().namespace.as_deref().unwrap_or_default());
    api.replace_status(&object.name_any(), &PostParams::default(), object).await?;
    Ok(())
}

/// Whether the object is unchanged on the API server. Check this before an irreversible action.
pub(crate) async fn is_current<K>(context: &Context, object: &K) -> Result<bool, ReconcileError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let api = context.within::<K>(object.meta().namespace.as_deref().unwrap_or_default());
    Ok(api.get(&object.name_any()).await?.meta().resource_version == object.meta().resource_version)
}
