//! Compares a node's desired and actual attachments. No I/O.
//!
//! A single-node volume is attached to a new node only after the old attachment is gone. A volume is detached when no pod on
//! the node needs it and the node no longer reports it in use. A deleted or unreachable node is not waited for: detaching
//! fences it, so the storage rejects its writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::ResourceExt;

use crate::storage::access::is_shared;

/// Requeue delay while the node still reports a volume in use.
const IN_USE: Duration = Duration::from_secs(5);

/// A pod on the node and a volume it needs.
#[derive(Clone, Debug)]
pub(super) struct VolumeRequest {
    pub(super) pod: Arc<Pod>,
    pub(super) volume: Arc<PersistentVolume>,
}

/// The input state for the plan.
pub(super) struct Inputs<'a> {
    pub(super) name: &'a str,
    pub(super) node: Option<&'a Node>,
    pub(super) wanted: &'a [VolumeRequest],
    /// The attachments of all nodes.
    pub(super) attachments: &'a [Arc<VolumeAttachment>],
    pub(super) volumes: &'a [Arc<PersistentVolume>],
    /// Drivers whose volumes need no attaching.
    pub(super) optional: &'a BTreeSet<String>,
}

/// An attachment to be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct New {
    pub(super) volume: String,
    pub(super) driver: String,
    pub(super) handle: String,
}

/// What is to be done.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) attach: Vec<New>,
    /// Names of attachments.
    pub(super) detach: Vec<String>,
    /// Pods that must wait, and why.
    pub(super) blocked: Vec<(Arc<Pod>, String)>,
    /// What the node's status should list, if it lists something else.
    pub(super) report: Option<Vec<String>>,
    pub(super) requeue_after: Option<Duration>,
}

fn volume_name(attachment: &VolumeAttachment) -> &str {
    attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default()
}

/// Whether the node is still reachable.
fn is_responsive(node: Option<&Node>) -> bool {
    let conditions = node.and_then(|node| node.status.as_ref()?.conditions.as_ref());
    let ready = conditions.and_then(|conditions| conditions.iter().find(|one| one.type_ == "Ready"));
    node.is_some() && ready.is_none_or(|ready| ready.status != "Unknown")
}

/// Makes the plan.
pub(super) fn plan(inputs: &Inputs<'_>) -> Plan {
    let mut plan = Plan::default();
    let mut seen = BTreeSet::new();
    let leaving = inputs.node.is_none_or(|node| node.metadata.deletion_timestamp.is_some());
    for request in inputs.wanted.iter().filter(|_| !leaving) {
        let Some(csi) = request.volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()) else { continue };
        let volume = request.volume.name_any();
        if inputs.optional.contains(&csi.driver) || !seen.insert(volume.clone()) {
            continue;
        }
        let mut holders = inputs.attachments.iter().filter(|one| volume_name(one) == volume);
        if holders.clone().any(|one| one.spec.node_name == inputs.name) {
            continue;
        }
        let modes = request.volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
        match holders.next().filter(|_| !is_shared(modes)) {
            Some(holder) => plan.blocked.push((
                Arc::clone(&request.pod),
                format!(
                    "Multi-Attach error for volume \"{volume}\": it is attached to node {} and can be attached to one node at \
                     a time; it will move once no pod uses it there",
                    holder.spec.node_name
                ),
            )),
            None => plan.attach.push(New {
                volume,
                driver: csi.driver.clone(),
                handle: csi.volume_handle.clone(),
            }),
        }
    }
    detach(inputs, &seen, &mut plan);
    plan.report = report(inputs);
    plan
}

fn detach(inputs: &Inputs<'_>, wanted: &BTreeSet<String>, plan: &mut Plan) {
    let handles: BTreeMap<String, String> =
        inputs.volumes.iter().filter_map(|v| Some((v.name_any(), unique(v)?))).collect();
    let in_use = inputs.node.and_then(|node| node.status.as_ref()?.volumes_in_use.clone()).unwrap_or_default();
    for attachment in inputs.attachments.iter().filter(|one| one.spec.node_name == inputs.name) {
        let unwanted = !wanted.contains(volume_name(attachment));
        if !unwanted || attachment.metadata.deletion_timestamp.is_some() {
            continue;
        }
        let used = handles.get(volume_name(attachment)).is_some_and(|name| in_use.contains(name));
        if used && is_responsive(inputs.node) {
            plan.requeue_after = Some(IN_USE);
        } else {
            plan.detach.push(attachment.name_any());
        }
    }
}

fn unique(volume: &PersistentVolume) -> Option<String> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    Some(unique_name(&csi.driver, &csi.volume_handle))
}

/// The volumes attached to the node, if its status differs.
fn report(inputs: &Inputs<'_>) -> Option<Vec<String>> {
    let attached = |one: &&Arc<VolumeAttachment>| {
        one.spec.node_name == inputs.name && one.status.as_ref().is_some_and(|status| status.attached)
    };
    let volume = |one: &Arc<VolumeAttachment>| {
        inputs.volumes.iter().find(|volume| volume.name_any() == volume_name(one)).and_then(|volume| unique(volume))
    };
    let mut is: Vec<String> = inputs.attachments.iter().filter(attached).filter_map(volume).collect();
    is.sort();
    let status = inputs.node?.status.as_ref();
    let mut says: Vec<String> =
        status.and_then(|s| s.volumes_attached.as_ref()).into_iter().flatten().map(|one| one.name.clone()).collect();
    says.sort();
    (is != says).then_some(is)
}

/// How a volume is known to node status and kubelets.
fn unique_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    fn node(status: Value) -> Arc<Node> {
        object(json!({"metadata": {"name": "n1"}, "status": status}))
    }

    fn volume(name: &str, mode: &str) -> Arc<PersistentVolume> {
        object(json!({"metadata": {"name": name}, "spec": {"accessModes": [mode],
            "csi": {"driver": "d", "volumeHandle": format!("h-{name}")}}}))
    }

    fn attachment(name: &str, volume: &str, node: &str, attached: bool) -> Arc<VolumeAttachment> {
        object(json!({"metadata": {"name": name}, "status": {"attached": attached},
            "spec": {"attacher": "d", "nodeName": node, "source": {"persistentVolumeName": volume}}}))
    }

    struct Case {
        node: Option<Arc<Node>>,
        wanted: Vec<VolumeRequest>,
        attachments: Vec<Arc<VolumeAttachment>>,
        volumes: Vec<Arc<PersistentVolume>>,
        optional: BTreeSet<String>,
    }

    impl Case {
        fn new(modes: &[(&str, &str)]) -> Self {
            let pod: Arc<Pod> = object(json!({"metadata": {"name": "p", "namespace": "ns"}}));
            let volumes: Vec<_> = modes.iter().map(|(name, mode)| volume(name, mode)).collect();
            let wanted =
                volumes.iter().map(|volume| VolumeRequest { pod: Arc::clone(&pod), volume: Arc::clone(volume) });
            Self {
                node: Some(node(json!({}))),
                wanted: wanted.collect(),
                attachments: vec![],
                volumes,
                optional: BTreeSet::new(),
            }
        }

        fn plan(&self) -> Plan {
            plan(&Inputs {
                name: "n1",
                node: self.node.as_deref(),
                wanted: &self.wanted,
                attachments: &self.attachments,
                volumes: &self.volumes,
                optional: &self.optional,
            })
        }
    }

    #[test]
    fn what_pods_want_is_attached_once() {
        let mut case = Case::new(&[("a", "ReadWriteOnce"), ("a", "ReadWriteOnce")]);
        let new = New { volume: "a".into(), driver: "d".into(), handle: "h-a".into() };
        assert_eq!(case.plan().attach, [new]);
        case.attachments.push(attachment("x", "a", "n1", false));
        assert_eq!(case.plan().attach, []);
        case.optional.insert("d".into());
        case.attachments.clear();
        assert_eq!(case.plan().attach, [], "its driver needs no attaching");
    }

    #[test]
    fn one_node_at_a_time_unless_it_is_shared() {
        let mut case = Case::new(&[("a", "ReadWriteOnce"), ("b", "ReadWriteMany")]);
        case.attachments = vec![attachment("x", "a", "n2", true), attachment("y", "b", "n2", true)];
        let plan = case.plan();
        assert_eq!(plan.attach.iter().map(|new| new.volume.as_str()).collect::<Vec<_>>(), ["b"]);
        assert!(plan.blocked[0].1.starts_with("Multi-Attach error for volume \"a\": it is attached to node n2"));
    }

    #[test]
    fn what_no_pod_wants_is_detached_when_the_node_lets_go() {
        let mut case = Case::new(&[("a", "ReadWriteOnce")]);
        case.wanted.clear();
        case.attachments = vec![attachment("x", "a", "n1", true)];
        assert_eq!(case.plan().detach, ["x"]);
        let in_use = json!({"volumesInUse": ["kubernetes.io/csi/d^h-a"]});
        case.node = Some(node(in_use.clone()));
        let plan = case.plan();
        assert!(plan.detach.is_empty() && plan.requeue_after.is_some());
        let mut silent = in_use;
        silent["conditions"] = json!([{"type": "Ready", "status": "Unknown"}]);
        case.node = Some(node(silent));
        assert_eq!(case.plan().detach, ["x"], "a silent node is fenced, not waited for");
        case.node = None;
        assert_eq!(case.plan().detach, ["x"]);
    }

    #[test]
    fn the_node_is_told_what_is_attached() {
        let mut case = Case::new(&[("a", "ReadWriteOnce")]);
        case.attachments = vec![attachment("x", "a", "n1", true)];
        assert_eq!(case.plan().report, Some(vec!["kubernetes.io/csi/d^h-a".to_owned()]));
        let told = json!({"volumesAttached": [{"name": "kubernetes.io/csi/d^h-a", "devicePath": ""}]});
        case.node = Some(node(told));
        assert_eq!(case.plan().report, None);
    }
}
