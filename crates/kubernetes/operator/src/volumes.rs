//! Which volumes of a pod are Cairn's, from the cached PersistentVolumes and VolumeAttachments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, Pod, Volume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use crate::Error;

const DRIVER: &str = "csi.cairn.dev";

/// A PersistentVolume of Cairn's driver.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CairnVolume {
    pub(crate) handle: String,
    /// The claim that it is bound to.
    pub(crate) claim: Option<ObjectReference>,
}

impl CairnVolume {
    /// Its name in a Node's `status.volumesInUse`.
    pub(crate) fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{DRIVER}^{}", self.handle)
    }
}

/// What a pod mounts, apart from what exists only on its node.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PodVolumes {
    /// Names of Cairn's PersistentVolumes.
    pub(crate) cairn: BTreeSet<String>,
    /// Names in the pod's spec of volumes that Cairn cannot fence.
    pub(crate) foreign: Vec<String>,
}

/// Cairn's PersistentVolumes.
#[derive(Default)]
pub(crate) struct Volumes {
    by_name: BTreeMap<String, CairnVolume>,
    /// PersistentVolume names by the namespace and name of their claim.
    by_claim: BTreeMap<(String, String), String>,
}

impl Volumes {
    pub(crate) fn new(all: &[Arc<PersistentVolume>]) -> Self {
        let mut volumes = Self::default();
        for volume in all {
            let Some(spec) = &volume.spec else { continue };
            let Some(csi) = spec.csi.as_ref().filter(|csi| csi.driver == DRIVER) else { continue };
            // A released volume still names its former claim, and another claim may have that name now.
            let bound = volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
            let claim = spec.claim_ref.clone().filter(|_| bound);
            if let Some(key) = claim.clone().and_then(|claim| claim.namespace.zip(claim.name)) {
                volumes.by_claim.insert(key, volume.name_any());
            }
            volumes.by_name.insert(volume.name_any(), CairnVolume { handle: csi.volume_handle.clone(), claim });
        }
        volumes
    }

    pub(crate) fn get(&self, name: &str) -> Option<&CairnVolume> {
        self.by_name.get(name)
    }

    pub(crate) fn of(&self, pod: &Pod) -> PodVolumes {
        let mut found = PodVolumes::default();
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let claim = match &volume.persistent_volume_claim {
                Some(source) => Some(source.claim_name.clone()),
                None => volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name_any(), volume.name)),
            };
            match claim.and_then(|claim| self.by_claim.get(&(pod.namespace().unwrap_or_default(), claim))) {
                Some(name) => drop(found.cairn.insert(name.clone())),
                None if needs_no_fence(volume) => {}
                None => found.foreign.push(volume.name.clone()),
            }
        }
        found
    }
}

/// Whether a pod on one node cannot change what a pod on another node sees through this volume. Unknown kinds can.
fn needs_no_fence(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
        || volume.host_path.is_some()
        || volume.image.is_some()
        || volume.csi.as_ref().is_some_and(|inline| inline.read_only == Some(true))
}

/// The PersistentVolume of an attachment that Cairn's driver handles.
pub(crate) fn attached_volume(attachment: &VolumeAttachment) -> Option<&str> {
    attachment.spec.source.persistent_volume_name.as_deref().filter(|_| attachment.spec.attacher == DRIVER)
}

/// Whether the volume is in a Node's `status.volumesInUse` for Cairn's driver.
pub(crate) fn is_cairn_name(unique_name: &str) -> bool {
    unique_name
        .strip_prefix("kubernetes.io/csi/")
        .and_then(|name| name.split_once('^'))
        .is_some_and(|(driver, _)| driver == DRIVER)
}

/// The pods of all namespaces on one node, from the API server's cache. The list may be slightly out of date.
pub(crate) async fn pods_on(client: &Client, node: &str) -> Result<Vec<Pod>, Error> {
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}")).match_any();
    Ok(Api::<Pod>::all(client.clone()).list(&on_node).await?.items)
}

/// Whether the pod is in a final phase. Kubernetes detaches its volumes then.
pub(crate) fn has_ended(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
}

/// Objects for the tests of the controllers.
#[cfg(test)]
pub(crate) mod fixtures {
    use serde_json::{Value, json};

    use super::*;

    pub(crate) fn object<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    /// Claim `X` is bound to `pv-X` with the handle `h-X`. `a`, `b` and `p-scratch` are Cairn's; `nfs` is another driver's;
    /// `old` is the former claim of a released volume of Cairn.
    pub(crate) fn volumes() -> Volumes {
        let volume = |(claim, driver, phase): (&str, &str, &str)| {
            Arc::new(object(json!({"metadata": {"name": format!("pv-{claim}")}, "status": {"phase": phase}, "spec": {
                "csi": {"driver": driver, "volumeHandle": format!("h-{claim}")},
                "claimRef": {"namespace": "default", "name": claim}}})))
        };
        let bound = ["a", "b", "p-scratch"].map(|claim| (claim, DRIVER, "Bound"));
        let others = [("nfs", "nfs.csi.k8s.io", "Bound"), ("old", DRIVER, "Released")];
        Volumes::new(&bound.into_iter().chain(others).map(volume).collect::<Vec<_>>())
    }

    /// A running pod of a StatefulSet with these claims. `change` edits its JSON.
    pub(crate) fn pod(name: &str, claims: &[&str], change: impl FnOnce(&mut Value)) -> Pod {
        let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "s", "controller": true});
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "default", "uid": name, "ownerReferences": [owner],
                "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [], "volumes": claims.iter().map(volume).collect::<Vec<_>>()},
            "status": {"phase": "Running"}});
        change(&mut pod);
        object(pod)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::fixtures::{pod, volumes};
    use super::*;

    #[test]
    fn only_bound_claims_of_cairn_and_node_local_volumes_are_not_foreign() {
        let inline = [
            json!({"name": "scratch", "ephemeral": {}}),
            json!({"name": "token", "projected": {}}),
            json!({"name": "tmp", "emptyDir": {}}),
            json!({"name": "secrets", "csi": {"driver": "secrets-store.csi.k8s.io", "readOnly": true}}),
            json!({"name": "smb", "csi": {"driver": "smb.csi.k8s.io"}}),
            json!({"name": "share", "nfs": {"server": "s", "path": "/"}}),
            json!({"name": "future", "kindOfTomorrow": {}}),
        ];
        let claims = ["a", "nfs", "old", "unbound"];
        let found =
            volumes().of(&pod("p", &claims, |pod| pod["spec"]["volumes"].as_array_mut().unwrap().extend(inline)));
        assert_eq!(Vec::from_iter(found.cairn), ["pv-a", "pv-p-scratch"]);
        assert_eq!(found.foreign, ["nfs", "old", "unbound", "smb", "share", "future"]);
    }

    #[test]
    fn a_claim_of_the_same_name_in_another_namespace_is_another_claim() {
        let found = volumes().of(&pod("p", &["a"], |pod| pod["metadata"]["namespace"] = json!("other")));
        assert_eq!((found.cairn.len(), found.foreign.len()), (0, 1));
    }

    #[test]
    fn unique_names_tell_the_driver() {
        assert!(is_cairn_name(&volumes().get("pv-a").unwrap().unique_name()));
        assert!(!is_cairn_name("kubernetes.io/csi/csi.cairn.dev.example^7") && !is_cairn_name("kubernetes.io/iscsi/x"));
    }
}
