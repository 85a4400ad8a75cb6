//! What the controllers `members` and `osds` share: the chart's pod templates, their records, and reading Nodes and pods.

use std::collections::BTreeMap;

use cairn_events::{Severity, reference};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::api::{DeleteParams, ObjectMeta, PostParams, Preconditions};
use kube::{Api, Resource, ResourceExt};

use crate::Error;
use crate::context::Context;

/// The chart's ConfigMap with the pod templates. It owns the pods and the budget, so they are deleted with the release.
const TEMPLATES: &str = "cairn-maintenance";
const COMPONENT: &str = "app.kubernetes.io/component";
/// Taints that autoscalers set instead of cordoning a node.
const DRAIN_TAINTS: [&str; 3] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", "karpenter.sh/disruption"];

/// Objects of one kind in Cairn's namespace.
pub(crate) fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(context: &Context) -> Api<K> {
    Api::namespaced(context.client.clone(), &context.namespace)
}

/// A pod that the chart describes, and the operator starts on single nodes.
pub(crate) struct Template {
    pod: Pod,
    text: String,
}

impl Template {
    /// `None`: the chart has turned this pod off, or is being removed.
    pub(crate) async fn load(context: &Context, key: &str) -> Result<Option<Self>, Error> {
        let Some(owner) = api::<ConfigMap>(context).get_opt(TEMPLATES).await? else {
            return Ok(None);
        };
        let Some(text) = owner.data.as_ref().and_then(|data| data.get(key)).cloned() else {
            return Ok(None);
        };
        let mut pod: Pod = serde_json::from_str(&text).map_err(|error| Error::Template(key.to_owned(), error))?;
        // `kubectl drain` refuses a pod without a controller.
        pod.metadata.owner_references = Some(owner.controller_owner_ref(&()).into_iter().collect());
        Ok(Some(Self { pod, text }))
    }

    /// The name of the pod on `node`: at most 63 bytes, and different for each template.
    pub(crate) fn name_on(&self, node: &str) -> String {
        let readable: String = node.chars().take(36).map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
        let hash = crc32c::crc32c_append(crc32c::crc32c(self.text.as_bytes()), node.as_bytes());
        format!("cairn-{}-{readable}-{hash:08x}", component(&self.pod))
    }

    /// Metadata for another object that is to be deleted with the release.
    pub(crate) fn owned_metadata(&self, name: &str) -> ObjectMeta {
        let ObjectMeta { labels, owner_references, .. } = self.pod.metadata.clone();
        ObjectMeta { name: Some(name.to_owned()), labels, owner_references, ..ObjectMeta::default() }
    }

    /// Starts the pod on `node`. `None`: it exists already.
    pub(crate) async fn start_on(&self, context: &Context, node: &str) -> Result<Option<Pod>, Error> {
        let mut pod = self.pod.clone();
        pod.metadata.name = Some(self.name_on(node));
        pod.spec.get_or_insert_default().node_name = Some(node.to_owned());
        unless_outdated(api(context).create(&PostParams::default(), &pod).await)
    }
}

/// A ConfigMap in which a controller keeps what must outlive the operator and the release.
pub(crate) struct Record(ConfigMap);

impl Record {
    pub(crate) async fn load(context: &Context, name: &str) -> Result<Self, Error> {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        Ok(Self(api(context).get_opt(name).await?.unwrap_or(ConfigMap { metadata, ..ConfigMap::default() })))
    }

    pub(crate) fn data(&self) -> BTreeMap<String, String> {
        self.0.data.clone().unwrap_or_default()
    }

    /// Fails if the ConfigMap has changed since it was loaded.
    pub(crate) async fn save(mut self, context: &Context, data: BTreeMap<String, String>) -> Result<(), Error> {
        if data == self.data() {
            return Ok(());
        }
        self.0.data = Some(data);
        match self.0.resource_version() {
            Some(_) => api(context).replace(&self.0.name_any(), &PostParams::default(), &self.0).await?,
            None => api(context).create(&PostParams::default(), &self.0).await?,
        };
        Ok(())
    }
}

/// Records an event about a lasting state once, not in every reconcile. Holds one entry per topic.
#[derive(Default)]
pub(crate) struct Reporter(BTreeMap<String, String>);

impl Reporter {
    pub(crate) async fn report<K: Resource<DynamicType = ()>>(
        &mut self,
        context: &Context,
        about: &K,
        (severity, reason): (Severity, &str),
        message: &str,
    ) {
        let (name, state) = (about.name_any(), format!("{:?} {message}", about.uid()));
        if self.0.insert(format!("{reason} {name}"), state.clone()) != Some(state) {
            tracing::info!(object = name, reason, "{message}");
            context.events.record(&reference(about), severity, reason, message).await;
        }
    }
}

/// Deletes a pod, unless it has changed since it was read. `force` does not wait for the kubelet.
pub(crate) async fn delete_pod(context: &Context, pod: &Pod, force: bool) -> Result<(), Error> {
    let preconditions = Preconditions { uid: pod.uid(), resource_version: pod.resource_version().filter(|_| !force) };
    let params = DeleteParams {
        preconditions: Some(preconditions),
        grace_period_seconds: force.then_some(0),
        ..DeleteParams::default()
    };
    unless_outdated(api::<Pod>(context).delete(&pod.name_any(), &params).await).map(drop)
}

/// `None` if the call was based on outdated state. The next reconcile decides again.
pub(crate) fn unless_outdated<T>(result: Result<T, kube::Error>) -> Result<Option<T>, Error> {
    match result {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(None),
        other => Ok(Some(other?)),
    }
}

pub(crate) fn node_is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Whether the node is cordoned, or an autoscaler is removing it.
pub(crate) fn node_is_cordoned(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    node.metadata.deletion_timestamp.is_some()
        || node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
        || taints.any(|taint| DRAIN_TAINTS.contains(&taint.key.as_str()))
}

/// The part of Cairn that the pod runs; empty for other pods.
pub(crate) fn component(pod: &Pod) -> &str {
    let is_ours = pod.labels().get("app.kubernetes.io/part-of").is_some_and(|name| name == "cairn");
    pod.labels().get(COMPONENT).filter(|_| is_ours).map_or("", String::as_str)
}

pub(crate) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

pub(crate) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

pub(crate) fn has_condition(pod: &Pod, kind: &str, status: &str) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == status)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_pod_name_is_valid_and_depends_on_node_and_template() {
        let labels = json!({"app.kubernetes.io/part-of": "cairn", COMPONENT: "guard"});
        let pod: Pod = from_value(json!({"metadata": {"labels": labels}})).unwrap();
        let [old, new] = ["1", "2"].map(|text| Template { pod: pod.clone(), text: text.to_owned() });
        let long = "ip-10-0-0-1.a-region-with-a-long-name.compute.internal".repeat(4);
        let name = old.name_on(&long);
        assert!(name.starts_with("cairn-guard-ip-10-0-0-1-a-") && name.len() <= 63, "{name}");
        assert_ne!(name, old.name_on(&format!("{long}2")));
        assert_ne!(name, new.name_on(&long));
    }

    #[test]
    fn an_autoscalers_taint_counts_as_a_cordon() {
        let cordoned = |spec| node_is_cordoned(&from_value(json!({"spec": spec})).unwrap());
        let taint = |key: &str| json!({"taints": [{"key": key, "effect": "NoSchedule"}]});
        assert!(cordoned(json!({"unschedulable": true})) && cordoned(taint("ToBeDeletedByClusterAutoscaler")));
        assert!(!cordoned(json!({})) && !cordoned(taint("dedicated")));
    }
}
