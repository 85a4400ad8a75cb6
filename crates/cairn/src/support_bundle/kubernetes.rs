//! The items of a cluster that the chart installed, read through the user's kubectl.
//!
//! Of API objects only the listed fields are kept. Environments and annotations are not among them.

use std::collections::BTreeSet;
use std::process::Stdio;

use serde_json::{Map, Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::archive::Collector;
use super::item::{self, Content, DOCUMENT, Fetched, Item, LOG, Limit};
use super::{cluster, metrics};
use crate::failure::{Code, Failure, Outcome};
use crate::pod_identity::loan::Loan;

/// Pods whose logs and metrics are collected. Those that are not ready come first.
const MAX_PODS: usize = 300;
/// A list of objects before its fields are selected.
const LIST: Limit = Limit::First(256 << 20);

/// Paths of the fields that are kept. A path leads through every element of a list.
const POD_FIELDS: &str = "metadata.name metadata.namespace metadata.labels metadata.creationTimestamp \
    metadata.deletionTimestamp spec.nodeName spec.schedulingGates spec.containers.name spec.containers.image \
    spec.containers.args spec.containers.resources spec.initContainers.name spec.initContainers.image status";
const EVENT_FIELDS: &str =
    "type reason message count firstTimestamp lastTimestamp eventTime involvedObject.kind involvedObject.name";
const NODE_FIELDS: &str = "metadata.name metadata.labels spec.taints spec.unschedulable status.conditions status.addresses \
    status.allocatable status.nodeInfo.kernelVersion status.nodeInfo.osImage status.nodeInfo.architecture \
    status.nodeInfo.kubeletVersion status.nodeInfo.containerRuntimeVersion";

/// The user's choice of cluster.
pub(crate) struct Kubectl {
    /// For every call, such as `--context=prod`.
    pub(crate) flags: Vec<String>,
    /// Cairn's namespace; `None` searches for it.
    pub(crate) namespace: Option<String>,
}

impl Kubectl {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.args(&self.flags).args(args).kill_on_drop(true);
        command
    }

    /// `rest` follows the pod's name.
    fn on_pod(&self, verb: &str, pod: &Value, rest: &[&str]) -> Command {
        let namespace = format!("--namespace={}", text(pod, "/metadata/namespace"));
        self.command(&[&[verb, &namespace, name(pod)], rest].concat())
    }

    fn cairn(&self, pod: &Value, container: &str, args: &[&str]) -> Command {
        self.on_pod("exec", pod, &[&["--container", container, "--", "cairn"], args].concat())
    }

    /// Cairn's pods, which are in one namespace. kubectl's errors and login prompts go to the user.
    async fn pods(&self) -> Result<Vec<Value>, Failure> {
        let scope = self.namespace.as_ref().map_or("--all-namespaces".to_owned(), |name| format!("--namespace={name}"));
        let mut get =
            self.command(&["get", "pods", "--output=json", "--selector=app.kubernetes.io/part-of=cairn", &scope]);
        let unreachable = |message: String| Failure::new(Code::Unreachable, message);
        let child =
            get.stdout(Stdio::piped()).spawn().map_err(|error| unreachable(format!("cannot run kubectl: {error}")))?;
        let output = child.wait_with_output().await.ok().filter(|output| output.status.success());
        let pods = output.and_then(|output| objects(&output.stdout, POD_FIELDS).ok());
        let remedy = "check --context, and name Cairn's namespace with -n";
        let pods = pods.ok_or_else(|| unreachable(format!("cannot list Cairn's pods; {remedy}")))?;
        match Vec::from_iter(pods.iter().map(|pod| text(pod, "/metadata/namespace")).collect::<BTreeSet<_>>())[..] {
            [] => Err(Failure::new(Code::NotFound, format!("there are no pods of Cairn; {remedy}"))),
            [_] => Ok(pods),
            ref all => Err(unreachable(format!(
                "Cairn's pods are in several namespaces ({}); choose one with -n",
                all.join(", ")
            ))),
        }
    }
}

pub(super) async fn collect(collector: &Collector, kubectl: &Kubectl) -> Outcome {
    let silent = |_| {
        Failure::new(Code::Unreachable, "kubectl did not list the pods in time; check --context, or raise --timeout")
    };
    let mut pods = tokio::time::timeout(collector.timeout, kubectl.pods()).await.map_err(silent)??;
    pods.sort_by_key(is_ready);
    let list = |name: &str, args: &[&str], fields: &'static str| {
        let command = kubectl.command(&[&["get", name, "--output=json"], args].concat());
        Item::new(format!("kubernetes/{name}.json"), async move {
            Ok(Content::json(&objects(&item::output(command, LIST).await?.bytes, fields)?.into()))
        })
    };
    let mut items = vec![
        Item::ready("kubernetes/pods.json", Ok(Content::json(&json!(pods)))),
        list("events", &[&format!("--namespace={}", text(&pods[0], "/metadata/namespace"))], EVENT_FIELDS),
        list("nodes", &[], NODE_FIELDS),
        Item::new("kubernetes/version.json", item::output(kubectl.command(&["version", "--output=json"]), DOCUMENT)),
    ];
    if pods.len() > MAX_PODS {
        let reason = format!("the logs and metrics of only {MAX_PODS} of {} pods were collected", pods.len());
        items.push(Item::ready("pods", Err(reason)));
    }
    collector.collect(items).await;

    let member = choose_member(collector, kubectl, &pods).await;
    let no_member = "no metadata pod is running; see kubernetes/pods.json";
    cluster::collect(collector, |args| Ok(kubectl.cairn(member.ok_or(no_member)?, "meta", args))).await;
    collector.collect(pods.iter().take(MAX_PODS).flat_map(|pod| pod_items(kubectl, pod)).collect()).await;
    Ok(())
}

/// The first running member that answers, ready ones first: a pod on a lost node still shows its containers as running.
/// It lends the credential for the metrics pages, which stays in this process.
async fn choose_member<'a>(collector: &Collector, kubectl: &Kubectl, pods: &'a [Value]) -> Option<&'a Value> {
    let members: Vec<&Value> = pods.iter().rev().filter(|pod| is_running(pod, "meta")).collect();
    for member in &members {
        let lend = item::output(kubectl.cairn(member, "meta", &["pod-identity", "lend", "kubectl"]), DOCUMENT);
        if let Ok(Ok(line)) = tokio::time::timeout(collector.timeout, lend).await {
            // Without the credential, each page's own error is in the manifest.
            let _ = Loan::from_line(&line.bytes).map(|loan| loan.install());
            return Some(member);
        }
    }
    // Members of release 0.1.0 lend nothing.
    members.first().copied()
}

fn pod_items(kubectl: &Kubectl, pod: &Value) -> Vec<Item> {
    let (dir, mut items) = (format!("pods/{}", name(pod)), Vec::new());
    for status in elements(pod, "/status/initContainerStatuses").chain(elements(pod, "/status/containerStatuses")) {
        let container = text(status, "/name");
        let logs = |more: &[&str]| {
            item::output(
                kubectl.on_pod("logs", pod, &[&["--container", container, "--tail=50000"], more].concat()),
                LOG,
            )
        };
        items.push(Item::new(format!("{dir}/{container}.log"), logs(&[])));
        if status["restartCount"].as_u64().is_some_and(|count| count > 0) {
            items.push(Item::new(format!("{dir}/{container}.previous.log"), logs(&["--previous"])));
        }
    }
    for container in elements(pod, "/spec/containers").filter(|container| is_running(pod, text(container, "/name"))) {
        let address = elements(container, "/args").find_map(|arg| arg.as_str()?.strip_prefix("--metrics="));
        if let Some(port) = address.and_then(|address| address.rsplit(':').next()?.parse::<u16>().ok()) {
            let forward = kubectl.on_pod("port-forward", pod, &["--address=127.0.0.1", &format!(":{port}")]);
            items.push(Item::new(format!("{dir}/{}.metrics.txt", text(container, "/name")), forwarded_page(forward)));
        }
    }
    if is_running(pod, "attach") {
        let doctor = kubectl.cairn(pod, "attach", &["doctor", "--output=json"]);
        items.push(Item::new(format!("{dir}/doctor.json"), item::output(doctor, DOCUMENT)));
    }
    items
}

async fn forwarded_page(mut forward: Command) -> Fetched {
    forward.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = forward.spawn().map_err(|error| format!("cannot run kubectl: {error}"))?;
    // It stays open, because kubectl prints a line for each connection.
    let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    let line = lines.next_line().await.ok().flatten().unwrap_or_default();
    let address = line.split_whitespace().find_map(|word| word.parse().ok());
    metrics::from_port(address.ok_or("cannot forward the port; this needs the permission pods/portforward")?).await
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn elements<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}

fn name(pod: &Value) -> &str {
    text(pod, "/metadata/name")
}

fn is_ready(pod: &Value) -> bool {
    elements(pod, "/status/conditions").any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

fn is_running(pod: &Value, container: &str) -> bool {
    elements(pod, "/status/containerStatuses")
        .any(|one| one["name"] == container && one["state"]["running"].is_object())
}

/// The objects of kubectl's list, with only these fields.
fn objects(list: &[u8], fields: &str) -> Result<Vec<Value>, String> {
    let list: Value = serde_json::from_slice(list).map_err(|error| format!("cannot read kubectl's list: {error}"))?;
    let paths: Vec<&str> = fields.split_whitespace().collect();
    Ok(elements(&list, "/items").map(|object| select(object, &paths)).collect())
}

fn select(value: &Value, paths: &[&str]) -> Value {
    let field = |(key, value): (&String, &Value)| {
        let below: Vec<&str> =
            paths.iter().filter_map(|path| path.strip_prefix(key.as_str())?.strip_prefix('.')).collect();
        match paths.contains(&key.as_str()) {
            true => Some((key.clone(), value.clone())),
            false => (!below.is_empty()).then(|| (key.clone(), select(value, &below))),
        }
    };
    match value {
        Value::Array(elements) => elements.iter().map(|element| select(element, paths)).collect(),
        Value::Object(fields) => fields.iter().filter_map(field).collect::<Map<_, _>>().into(),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_loses_its_environment_and_annotations_and_gives_the_logs_of_each_run() {
        let status = json!({
            "initContainerStatuses": [{"name": "locate", "state": {"terminated": {}}}],
            "containerStatuses": [
                {"name": "attach", "restartCount": 2, "state": {"running": {}}},
                {"name": "crashed", "state": {"waiting": {}}},
            ],
        });
        let pod = json!({
            "metadata": {"name": "p", "annotations": {"applied": "hidden"}},
            "spec": {"volumes": ["hidden"], "containers": [
                {"name": "attach", "args": ["--metrics=[::]:7490"], "env": [{"name": "A", "value": "hidden"}]},
                {"name": "crashed", "args": ["--metrics=127.0.0.1:7491"], "command": ["hidden"]},
            ]},
            "status": status,
        });
        let pods = objects(json!({"items": [pod]}).to_string().as_bytes(), POD_FIELDS).unwrap();
        assert!(!pods[0].to_string().contains("hidden") && pods[0]["status"] == status, "{}", pods[0]);
        let items = pod_items(&Kubectl { flags: Vec::new(), namespace: None }, &pods[0]);
        let names: Vec<&str> = items.iter().filter_map(|item| item.name.strip_prefix("pods/p/")).collect();
        assert_eq!(
            names.join(" "),
            "locate.log attach.log attach.previous.log crashed.log attach.metrics.txt doctor.json"
        );
    }
}
