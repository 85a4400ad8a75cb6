//! `metrics.k8s.io/v1beta1`, which `kubectl top` reads: what nodes and pods use now.
//!
//! The agents measure it when they are asked, which takes them a second. Nothing is stored, and nothing can be watched.

use super::list::Selection;
use super::{Api, Call, Served};
use crate::error::{ApiError, Subject};
use crate::http::respond::{self, Body};
use crate::http::target::Objects;
use crate::object::{list, name, namespace, text, uid};
use crate::time;
use futures::future::join_all;
use http::{Method, Response};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The group, and its only version.
pub(super) const GROUP: &str = "metrics.k8s.io";
pub(super) const VERSION: &str = "v1beta1";
/// Plural, kind, and whether it is namespaced.
pub(super) const KINDS: [(&str, &str, bool); 2] = [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)];

/// The time between an agent's two samples.
const WINDOW: &str = "1s";
/// Nodes asked at the same time.
const MAX_CONCURRENT_NODES: usize = 64;

impl Api {
    /// GET of what one object uses, or each of many.
    pub(super) async fn usage(
        &self,
        method: &Method,
        objects: &Objects,
        call: &Call,
    ) -> Result<Response<Body>, ApiError> {
        let kind = KINDS.iter().find(|(plural, _, namespaced)| {
            *plural == objects.plural && (*namespaced || objects.namespace.is_none()) && objects.version == VERSION
        });
        let (Some((plural, kind, _)), None) = (kind, &objects.subresource) else { return Err(ApiError::NoSuchPath) };
        if *method != Method::GET || call.query.flag("watch") {
            return Err(ApiError::MethodNotAllowed);
        }
        let served = self.core(plural);
        let selection = Selection::of(served.resource, objects.namespace.as_deref(), call)?;
        let about: Vec<Value> = match &objects.name {
            Some(name) => {
                let key = served.resource.key(objects.namespace.as_deref().unwrap_or_default(), name);
                vec![self.load(served, &key).await?.object()]
            }
            None => self.newest(served, &selection).await?.items.iter().map(|stored| stored.object()).collect(),
        };
        let mut items = match *plural {
            "nodes" => of_nodes(&about, &self.summaries(&about).await?),
            _ => of_pods(&about, &self.summaries(&self.nodes_of(&about).await?).await?),
        };
        let api_version = format!("{GROUP}/{VERSION}");
        let Some(name) = &objects.name else {
            let all = json!({"kind": format!("{kind}List"), "apiVersion": api_version, "metadata": {}, "items": items});
            return Ok(respond::json(200, &all));
        };
        let subject = Subject { group: GROUP.to_owned(), kind: (*plural).to_owned(), name: name.clone() };
        let mut one = items.pop().ok_or(ApiError::NotFound { subject })?;
        one["kind"] = json!(kind);
        one["apiVersion"] = json!(api_version);
        Ok(respond::json(200, &one))
    }

    /// GET of `nodes/NAME/proxy/stats/summary`: all that the node's agent measures, how full claims are too.
    pub(super) async fn node_summary(&self, nodes: &Served, name: &str) -> Result<Response<Body>, ApiError> {
        let node = self.load(nodes, name).await?.object();
        Ok(respond::json(200, &self.fetch_from_node(&node, "/stats/summary").await?))
    }

    /// The nodes on which these pods are.
    async fn nodes_of(&self, pods: &[Value]) -> Result<Vec<Value>, ApiError> {
        let names: BTreeSet<&str> = pods.iter().map(|pod| text(pod, "/spec/nodeName")).collect();
        let listed = self.newest(self.core("nodes"), &Selection::everything()).await?;
        let nodes = listed.items.iter().map(|stored| stored.object());
        Ok(nodes.filter(|node| names.contains(name(node))).collect())
    }

    /// What the nodes say. One that does not answer is left out, unless none does.
    async fn summaries(&self, nodes: &[Value]) -> Result<Vec<Value>, ApiError> {
        let (mut told, mut silent) = (Vec::new(), None);
        for some in nodes.chunks(MAX_CONCURRENT_NODES) {
            let asked: Vec<_> =
                some.iter().map(|node| self.fetch_from_node(node, "/stats/summary?only_cpu_and_memory=true")).collect();
            for answer in join_all(asked).await {
                match answer {
                    Ok(summary) => told.push(summary),
                    Err(error) => {
                        tracing::debug!(%error, "cannot get usage metrics from a node");
                        silent = Some(error);
                    }
                }
            }
        }
        match silent {
            Some(error) if told.is_empty() => Err(error),
            _ => Ok(told),
        }
    }
}

fn of_nodes(nodes: &[Value], summaries: &[Value]) -> Vec<Value> {
    let used = |node: &Value| {
        let summary = summaries.iter().find(|summary| text(summary, "/node/nodeName") == name(node))?;
        let mut item = item(node);
        item["usage"] = amounts(&summary["node"])?;
        Some(item)
    };
    nodes.iter().filter_map(used).collect()
}

fn of_pods(pods: &[Value], summaries: &[Value]) -> Vec<Value> {
    let used = |pod: &Value| {
        let mut all = summaries.iter().flat_map(|summary| list(summary, "/pods"));
        // A static pod runs under a uid of its own, which its mirror names.
        let running = pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].as_str().unwrap_or(uid(pod));
        let summary = all.find(|summary| text(summary, "/podRef/uid") == running)?;
        let container = |one: &Value| Some(json!({"name": one["name"], "usage": amounts(one)?}));
        let mut item = item(pod);
        item["containers"] = list(summary, "/containers").iter().filter_map(container).collect();
        Some(item)
    };
    pods.iter().filter_map(used).collect()
}

/// What every item has.
fn item(about: &Value) -> Value {
    let now = time::now();
    let mut metadata = json!({"name": name(about), "creationTimestamp": now});
    if !namespace(about).is_empty() {
        metadata["namespace"] = json!(namespace(about));
    }
    if let Some(labels) = about.pointer("/metadata/labels") {
        metadata["labels"] = labels.clone();
    }
    json!({"metadata": metadata, "timestamp": now, "window": WINDOW})
}

fn amounts(of: &Value) -> Option<Value> {
    let cpu = of.pointer("/cpu/usageNanoCores")?.as_u64()?;
    let memory = of.pointer("/memory/workingSetBytes")?.as_u64()?;
    Some(json!({"cpu": format!("{cpu}n"), "memory": format!("{}Ki", memory >> 10)}))
}

#[cfg(test)]
mod tests {
    use super::{of_nodes, of_pods};
    use serde_json::json;

    #[test]
    fn nodes_and_pods_find_what_was_measured_of_them() {
        let metrics = json!({"cpu": {"usageNanoCores": 250_000_000}, "memory": {"workingSetBytes": 2 << 20}});
        let mut node = metrics.clone();
        node["nodeName"] = json!("k");
        let mut container = metrics;
        container["name"] = json!("c");
        let summaries = [json!({"node": node, "pods": [{"podRef": {"uid": "u"}, "containers": [container]}]})];
        let object = |name: &str, uid: &str| json!({"metadata": {"name": name, "namespace": "n", "uid": uid}});

        let used = json!({"cpu": "250000000n", "memory": "2048Ki"});
        let nodes = of_nodes(&[json!({"metadata": {"name": "k"}}), json!({"metadata": {"name": "mute"}})], &summaries);
        assert_eq!((nodes.len(), &nodes[0]["usage"]), (1, &used));
        let pods = of_pods(&[object("old", "gone"), object("web", "u")], &summaries);
        assert_eq!((pods.len(), &pods[0]["metadata"]["name"]), (1, &json!("web")));
        assert_eq!(pods[0]["containers"], json!([{"name": "c", "usage": used}]));
    }
}
