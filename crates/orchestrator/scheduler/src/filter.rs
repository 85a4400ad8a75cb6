//! Per-node filters: state, taints, labels, host ports and free resources.

use k8s_openapi::api::core::v1::{ContainerPort, Node, Pod, Taint, Toleration};

use crate::affinity;
use crate::reason::Reason;
use crate::snapshot::{NodeInfo, requests};

/// The first reason, or none.
pub(crate) fn rejects(pod: &Pod, facts: &NodeInfo) -> Option<Reason> {
    let node = facts.node.as_ref();
    if node.metadata.deletion_timestamp.is_some() {
        return Some(Reason::Leaving);
    }
    if is_cordoned(node) && !tolerates_cordon(tolerations(pod)) {
        return Some(Reason::Unschedulable);
    }
    if !is_ready(node) {
        return Some(Reason::NotReady);
    }
    if let Some(taint) = untolerated(pod, node) {
        return Some(Reason::Taint(taint.key.clone(), taint.value.clone().unwrap_or_default()));
    }
    if !affinity::satisfied(pod, node) {
        return Some(Reason::Labels);
    }
    let taken = || facts.pods.iter().flat_map(|other| host_ports(other));
    if host_ports(pod).any(|wanted| taken().any(|other| collide(wanted, other))) {
        return Some(Reason::PortTaken);
    }
    lacks(pod, facts)
}

/// The ports of its node that a pod listens on, each with its number there.
fn host_ports(pod: &Pod) -> impl Iterator<Item = (i32, &ContainerPort)> {
    pod.spec.iter().flat_map(|spec| {
        let ports = spec.containers.iter().flat_map(|container| container.ports.iter().flatten());
        ports.filter_map(|port| {
            let number = if spec.host_network == Some(true) { port.container_port } else { port.host_port? };
            (number > 0).then_some((number, port))
        })
    })
}

fn collide((number, one): (i32, &ContainerPort), (others, other): (i32, &ContainerPort)) -> bool {
    let everywhere = |port: &ContainerPort| matches!(port.host_ip.as_deref(), None | Some("" | "0.0.0.0"));
    number == others
        && one.protocol.as_deref().unwrap_or("TCP") == other.protocol.as_deref().unwrap_or("TCP")
        && (everywhere(one) || everywhere(other) || one.host_ip == other.host_ip)
}

/// A resource of which too little is left.
fn lacks(pod: &Pod, facts: &NodeInfo) -> Option<Reason> {
    let pods = facts.allocatable("pods") / 1000;
    if pods > 0 && facts.pods.len() as i128 >= pods {
        return Some(Reason::ManyPods);
    }
    requests(pod).into_iter().filter(|(_, wanted)| *wanted > 0).find_map(|(name, wanted)| {
        let used = facts.requested.get(&name).copied().unwrap_or(0);
        (used + wanted > facts.allocatable(&name)).then_some(Reason::Lacks(name))
    })
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false)
}

fn tolerates_cordon(tolerations: &[Toleration]) -> bool {
    let cordon =
        Taint { key: "node.kubernetes.io/unschedulable".into(), effect: "NoSchedule".into(), ..Taint::default() };
    tolerations.iter().any(|toleration| tolerates(toleration, &cordon))
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
}

/// The first taint that keeps the pod away.
pub(crate) fn untolerated<'a>(pod: &Pod, node: &'a Node) -> Option<&'a Taint> {
    repelling(pod, node).find(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
}

/// The number of untolerated PreferNoSchedule taints.
pub(crate) fn discouraging(pod: &Pod, node: &Node) -> usize {
    repelling(pod, node).filter(|taint| taint.effect == "PreferNoSchedule").count()
}

/// The taints that the pod does not tolerate.
fn repelling<'a>(pod: &Pod, node: &'a Node) -> impl Iterator<Item = &'a Taint> {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = tolerations(pod);
    taints.iter().filter(move |taint| !tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

/// A toleration without key tolerates everything, one without effect every effect (Kubernetes: taints and tolerations).
fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().filter(|effect| !effect.is_empty());
    let key = toleration.key.as_deref().filter(|key| !key.is_empty());
    let exists = toleration.operator.as_deref() == Some("Exists");
    let value = toleration.value.as_deref().unwrap_or("") == taint.value.as_deref().unwrap_or("");
    effect.is_none_or(|effect| effect == taint.effect)
        && key.map_or(exists, |key| key == taint.key)
        && (exists || value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn toleration(key: Option<&str>, operator: &str, value: Option<&str>) -> Toleration {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        Toleration { key: owned(key), operator: Some(operator.into()), value: owned(value), ..Toleration::default() }
    }

    #[test]
    fn tolerations_mean_what_kubernetes_says() {
        let taint =
            Taint { key: "gpu".into(), value: Some("yes".into()), effect: "NoSchedule".into(), ..Taint::default() };
        assert!(tolerates(&toleration(Some("gpu"), "Equal", Some("yes")), &taint));
        assert!(!tolerates(&toleration(Some("gpu"), "Equal", Some("no")), &taint));
        assert!(tolerates(&toleration(Some("gpu"), "Exists", None), &taint));
        assert!(tolerates(&toleration(None, "Exists", None), &taint));
        assert!(!tolerates(&toleration(None, "Equal", None), &taint));
    }
}
