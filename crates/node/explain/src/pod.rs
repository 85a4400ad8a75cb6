//! Links of a pod: its claims, its scheduling, its attachments and mounts, and its containers.

use serde_json::Value;

use crate::chain::Link;
use crate::input::{Input, Kind};
use crate::object::{claims_of, condition, full_name, has_ended, list, text};
use crate::start::{Part, start};
use crate::terminating::terminating;
use crate::{claim, container, node, unmount, volume};

/// A pod and everything that it depends on.
pub(crate) fn links(input: &Input, namespace: &str, name: &str) -> Vec<Link> {
    let Some(pod) = input.objects.within(Kind::Pod, namespace, name) else { return Vec::new() };
    let claims = claims_of(pod);
    let mut links: Vec<Link> = claims.iter().flat_map(|claim| claim::links(input, namespace, claim)).collect();
    links.extend(scheduling_and_mounts(input, pod));
    links.extend(container::links(input, pod));
    links.push(own(input, pod));
    links
}

/// The links from scheduling to the mounts on the node. A pod that has stopped has only those of a pending unmount.
pub(crate) fn scheduling_and_mounts(input: &Input, pod: &Value) -> Vec<Link> {
    if let Some(links) = unmount::links(input, pod).or_else(|| has_ended(pod).then(Vec::new)) {
        return links;
    }
    let what = format!("place of pod {}", full_name(pod));
    let place = text(pod, "/spec/nodeName");
    if place.is_empty() {
        return vec![unscheduled(input, what, pod)];
    }
    let mut links = vec![Link::healthy(what, format!("node {place}"))];
    let namespace = text(pod, "/metadata/namespace");
    let claims = claims_of(pod);
    let claims = claims.iter().filter_map(|claim| input.objects.within(Kind::Claim, namespace, claim));
    let volumes = claims.filter_map(|claim| input.objects.named(Kind::Volume, text(claim, "/spec/volumeName")));
    let stored: Vec<&Value> = volumes.filter(|one| volume::handle(input, one).is_some()).collect();
    match stored.is_empty() {
        true => links.extend(node::own(input, place)),
        false => links.extend(node::links(input, place)),
    }
    let started = has_started(pod);
    for one in stored {
        links.extend(node::attachment(input, one, place));
        links.extend(node::device(input, one, place, pod, started));
    }
    links.extend(mounts(input, pod, started));
    links
}

/// Whether any container has ever run, which proves that the volumes were mounted.
fn has_started(pod: &Value) -> bool {
    let all = list(pod, "/status/initContainerStatuses").iter().chain(list(pod, "/status/containerStatuses"));
    let ran = ["/state/running", "/state/terminated", "/lastState/terminated"];
    all.into_iter().any(|status| ran.iter().any(|path| status.pointer(path).is_some()))
}

fn mounts(input: &Input, pod: &Value, started: bool) -> Option<Link> {
    let what = format!("volumes of pod {}", full_name(pod));
    if started {
        return Some(Link::healthy(what, "mounted"));
    }
    let reasons = ["FailedMount", "FailedMapVolume", "FailedAttachVolume", "FailedCreatePodSandBox"];
    let message = text(input.objects.newest(pod, &reasons)?, "/message");
    Some(Link::broken(what, message, container::missing_object_remedy(pod, message)))
}

/// The link of a pod that has no node.
fn unscheduled(input: &Input, what: String, pod: &Value) -> Link {
    let said = condition(pod, "PodScheduled").map_or("", |condition| text(condition, "/message"));
    if said.is_empty() {
        let scheduler = Some(text(pod, "/spec/schedulerName")).filter(|name| !name.is_empty());
        let cause = format!("{} has not scheduled it yet", scheduler.unwrap_or("the scheduler"));
        let remedy = input.up.clone().unwrap_or_else(|| "kubectl -n kube-system get pods".to_owned());
        return Link::broken(what, cause, remedy);
    }
    Link::broken(what, said, scheduling_remedy(input, pod, said))
}

/// The command that makes a node available to the pod, chosen from the scheduler's message.
fn scheduling_remedy(input: &Input, pod: &Value, said: &str) -> String {
    let nodes = input.objects.of(Kind::Node);
    let name = |node: &Value| text(node, "/metadata/name").to_owned();
    let first = |test: &dyn Fn(&Value) -> bool| nodes.iter().find(|node| test(node)).map(name);
    let cordoned = || Some(format!("kubectl uncordon {}", first(&|node| node["spec"]["unschedulable"] == true)?));
    let unready = || {
        let is_unready = |node: &Value| condition(node, "Ready").is_none_or(|ready| text(ready, "/status") != "True");
        Some(start(input, Part::Agent, &first(&is_unready)?))
    };
    // Newer schedulers do not say which taint it is.
    let mut taints = nodes.iter().flat_map(|node| list(node, "/spec/taints")).map(|taint| text(taint, "/key"));
    let taint = said.split_once("untolerated taint").and_then(|(_, rest)| match rest.strip_prefix(" {") {
        Some(named) => named.split([':', '}']).next(),
        None => taints.next(),
    });
    let remedy = match taint {
        Some("node.kubernetes.io/unschedulable") => cordoned(),
        Some("node.kubernetes.io/not-ready" | "node.kubernetes.io/unreachable") => unready(),
        Some(key) => {
            let has = |node: &Value| list(node, "/spec/taints").iter().any(|taint| text(taint, "/key") == key);
            first(&has).map(|node| format!("kubectl taint nodes {node} {key}-"))
        }
        None if said.contains("were unschedulable") => cordoned(),
        None if said.contains("were not ready") => unready(),
        None if said.contains("node affinity/selector") => {
            let wanted = pod.pointer("/spec/nodeSelector").and_then(Value::as_object);
            let label = wanted.and_then(|wanted| wanted.iter().next());
            let label = label.and_then(|(key, value)| Some(format!("{key}={}", value.as_str()?)));
            label.zip(first(&|_| true)).map(|(label, node)| format!("kubectl label nodes {node} {label}"))
        }
        // A volume with node affinity needs one of those nodes. A lack of resources needs another host.
        None if said.contains("volume node affinity") => cordoned().or_else(unready),
        None if said.contains("Insufficient") || said.contains("Too many pods") => {
            input.up.is_some().then(|| "cairn token create".to_owned())
        }
        None => None,
    };
    let describe = || format!("kubectl -n {} describe pod {}", text(pod, "/metadata/namespace"), name(pod));
    remedy.unwrap_or_else(describe)
}

/// The link of the pod itself, for what its containers' links do not show.
fn own(input: &Input, pod: &Value) -> Link {
    let what = format!("pod {}", full_name(pod));
    if let Some(terminating) = terminating(input, &what, "pod", pod) {
        return terminating;
    }
    let (namespace, name) = (text(pod, "/metadata/namespace"), text(pod, "/metadata/name"));
    let is_ready = condition(pod, "Ready").is_some_and(|ready| text(ready, "/status") == "True");
    match text(pod, "/status/phase") {
        "Succeeded" => Link::healthy(what, "completed successfully"),
        "Failed" => {
            let said = [text(pod, "/status/reason"), text(pod, "/status/message")];
            let said: Vec<&str> = said.into_iter().filter(|word| !word.is_empty()).collect();
            let said = if said.is_empty() { String::new() } else { format!(": {}", said.join(", ")) };
            Link::broken(what, format!("it has failed{said}"), format!("kubectl -n {namespace} delete pod {name}"))
        }
        "Running" if is_ready => Link::healthy(what, "runs, and is ready"),
        phase => {
            let remedy = format!("kubectl -n {namespace} wait --for=condition=Ready pod {name}");
            Link::broken(what, format!("it is {phase}, and not ready yet"), remedy)
        }
    }
}
