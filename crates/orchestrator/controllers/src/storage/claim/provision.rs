//! Provisions a volume for a claim: CSI `CreateVolume`, then the PersistentVolume.
//!
//! Both names contain the claim's UID, which makes retries idempotent. If the claim is deleted in between, the volume
//! controller finds a volume without a claim and removes it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cairn_events::{Severity, reference};
use cairn_proto::claim::{NAME_LABEL, NAMESPACE_LABEL};
use cairn_proto::csi;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use kube::ResourceExt;
use kube::api::PostParams;
use kube::runtime::reflector::ObjectRef;
use serde_json::{Value, json};
use tonic::Code;

use super::names::SELECTED_NODE;
use super::{attributes, class, source};
use crate::base::csi::{CsiError, Driver};
use crate::base::reconcile::{Context, ReconcileError, patch};
use crate::storage::access::{Shape, is_block};
use crate::storage::consistency::{self, CRASH_CONSISTENT};
use crate::storage::matching::requested;
use crate::storage::quantity;
use crate::storage::volume::names::{PROTECTION, PROVISIONED_BY, PROVISIONER_FINALIZER};

/// Parameters with this prefix are for the provisioner and not for the driver.
const RESERVED: &str = "csi.storage.k8s.io/";
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
const PV_NAME: &str = "csi.storage.k8s.io/pv/name";
const DEFAULT_FS_TYPE: &str = "ext4";

/// Makes the volume and its object.
pub(crate) async fn provision(
    context: &Context,
    claim: &Arc<PersistentVolumeClaim>,
    class: &StorageClass,
) -> Result<PersistentVolume, ReconcileError> {
    let driver = context.csi.driver().await?;
    let filled = request(context, claim, class, driver).await?;
    let result = match filled {
        Ok(mut wanted) => {
            wanted.accessibility_requirements = reach(context, claim, class, driver);
            create(context, claim, wanted).await
        }
        Err(message) => Err(CsiError { call: "CreateVolume", code: Code::InvalidArgument, message }),
    };
    let made = match result {
        Ok(made) => made,
        Err(error) => {
            complain(context, claim, class, &error).await?;
            return Err(error.into());
        }
    };
    if let Some(cause) = made.volume_context.get(CRASH_CONSISTENT) {
        consistency::warn(context, &reference(claim.as_ref()), cause).await;
    }
    let volume: PersistentVolume = serde_json::from_value(described(claim, class, &driver.name, &made))
        .expect("the manifest is written below, field by field");
    let volumes = context.cluster::<PersistentVolume>();
    Ok(match volumes.create(&PostParams::default(), &volume).await {
        Err(kube::Error::Api(status)) if status.code == 409 => volumes.get(&volume.name_any()).await?,
        other => other?,
    })
}

/// Cleans up for a deleted claim whose volume may exist without a PersistentVolume. Repeats `CreateVolume` to get the ID,
/// then deletes the volume. If the class is gone the call cannot be repeated, and the volume is left to the administrator.
pub(super) async fn abandon(context: &Context, claim: &PersistentVolumeClaim) -> Result<(), ReconcileError> {
    let classes = context.cache.classes.state();
    let Some(class) = class::provisioning_class(claim, &classes) else { return Ok(()) };
    let driver = context.csi.driver().await?;
    let volumes = context.cluster::<PersistentVolume>();
    if class.provisioner != driver.name || volumes.get_opt(&name_of(claim)).await?.is_some() {
        return Ok(());
    }
    let filled = request(context, claim, class, driver).await?;
    let Ok(wanted) = filled else { return Ok(()) };
    match create(context, claim, wanted).await {
        Ok(made) => Ok(context.csi.delete(&made.volume_id).await?),
        Err(error) if error.is_final() || error.code == Code::ResourceExhausted => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The request with its source, or why the claim cannot have a volume now. The outer error is the driver's.
async fn request(
    context: &Context,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    driver: &Driver,
) -> Result<Result<csi::CreateVolumeRequest, String>, CsiError> {
    let restore_size = source::current_restore_size(context, claim, driver).await?;
    let with_content_source =
        |wanted| source::with_content_source(&context.cache, claim, class, driver, restore_size, wanted);
    Ok(wanted(claim, class, driver).and_then(with_content_source))
}

/// Calls `CreateVolume` and checks the content source: a driver that ignores it would return an empty volume.
async fn create(
    context: &Context,
    claim: &PersistentVolumeClaim,
    mut wanted: csi::CreateVolumeRequest,
) -> Result<csi::Volume, CsiError> {
    wanted.mutable_parameters = attributes::parameters(context, claim).await?;
    let filled = wanted.volume_content_source.is_some();
    let made = context.csi.create(wanted).await?;
    if filled && made.content_source.is_none() {
        context.csi.delete(&made.volume_id).await?;
        let message = "volume content source missing".to_owned();
        return Err(CsiError { call: "CreateVolume", code: Code::Internal, message });
    }
    Ok(made)
}

async fn complain(
    context: &Context,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    error: &CsiError,
) -> Result<(), ReconcileError> {
    let message = format!("failed to provision volume with StorageClass \"{}\": {}", class.name_any(), error.message);
    context.record_event(claim, Severity::Warning, "ProvisioningFailed", &message).await;
    // No capacity where the pod would run: let the scheduler try another node.
    if error.code == Code::ResourceExhausted && claim.annotations().contains_key(SELECTED_NODE) {
        let claims = context.within::<PersistentVolumeClaim>(&claim.namespace().unwrap_or_default());
        patch(&claims, claim, json!({"metadata": {"annotations": {SELECTED_NODE: null}}})).await?;
    }
    Ok(())
}

fn name_of(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

fn shape(claim: &PersistentVolumeClaim, class: &StorageClass) -> Shape {
    let spec = claim.spec.clone().unwrap_or_default();
    let fs_type = class.parameters.as_ref().and_then(|parameters| parameters.get(FS_TYPE));
    Shape {
        modes: spec.access_modes.unwrap_or_default(),
        block: is_block(spec.volume_mode.as_deref()),
        fs_type: fs_type.map_or(DEFAULT_FS_TYPE, String::as_str).to_owned(),
        mount_flags: class.mount_options.clone().unwrap_or_default(),
    }
}

/// The `CreateVolume` request, or why it cannot be built.
fn wanted(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    driver: &Driver,
) -> Result<csi::CreateVolumeRequest, String> {
    let parameters = class.parameters.clone().unwrap_or_default();
    if let Some(unknown) = parameters.keys().find(|name| name.starts_with(RESERVED) && *name != FS_TYPE) {
        return Err(format!("the parameter {unknown} is not supported; remove it from the class"));
    }
    // As external-provisioner with `--extra-create-metadata`. The driver labels the volume with these.
    let names = [
        (NAMESPACE_LABEL, claim.namespace().unwrap_or_default()),
        (NAME_LABEL, claim.name_any()),
        (PV_NAME, name_of(claim)),
    ];
    let names = names.map(|(key, value)| (key.to_owned(), value));
    let too_large = |_| "the size does not fit in 63 bits".to_owned();
    Ok(csi::CreateVolumeRequest {
        name: name_of(claim),
        capacity_range: Some(csi::CapacityRange {
            required_bytes: i64::try_from(requested(claim)).map_err(too_large)?,
            // Like external-provisioner: `limits.storage` bounds the request, and the driver may still round up.
            limit_bytes: 0,
        }),
        volume_capabilities: shape(claim, class).all(driver.fine_modes),
        parameters: parameters.into_iter().filter(|(name, _)| !name.starts_with(RESERVED)).chain(names).collect(),
        ..csi::CreateVolumeRequest::default()
    })
}

/// The CSI topology requirement: the topologies that the class allows or, if it allows all and a node was selected, those of
/// the driver's nodes. The selected node's topology is preferred. This matches external-provisioner without
/// `--strict-topology`: a driver that replicates across topologies must be given more than one.
fn reach(
    context: &Context,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    driver: &Driver,
) -> Option<csi::TopologyRequirement> {
    if !driver.topology {
        return None;
    }
    let allowed = allowed(class);
    let Some(name) = claim.annotations().get(SELECTED_NODE) else { return requirement(allowed, None) };
    let (node, csi_node) = (context.cache.node(name)?, context.cache.csi_nodes.get(&ObjectRef::<CSINode>::new(name))?);
    let own = csi_node.spec.drivers.iter().find(|one| one.name == driver.name)?;
    let keys = own.topology_keys.as_deref().unwrap_or_default();
    let places = if allowed.is_empty() { places(&context.cache.nodes.state(), keys) } else { allowed };
    requirement(places, Some(&node))
}

/// Requires all topologies, and prefers them in order, starting with the node's.
fn requirement(places: Vec<csi::Topology>, node: Option<&Arc<Node>>) -> Option<csi::TopologyRequirement> {
    let first = node.and_then(|node| places.iter().position(|place| stands_in(node, place)));
    let mut preferred = places.clone();
    preferred.rotate_left(first.unwrap_or(0));
    (!places.is_empty()).then_some(csi::TopologyRequirement { requisite: places, preferred })
}

fn stands_in(node: &Node, place: &csi::Topology) -> bool {
    place.segments.iter().all(|(key, value)| node.labels().get(key) == Some(value))
}

/// The distinct topologies of the nodes that have all these labels.
fn places(nodes: &[Arc<Node>], keys: &[String]) -> Vec<csi::Topology> {
    let place = |node: &Arc<Node>| {
        let segments = keys.iter().map(|key| Some((key.clone(), node.labels().get(key)?.clone())));
        segments.collect::<Option<BTreeMap<String, String>>>()
    };
    let places: BTreeSet<BTreeMap<String, String>> = nodes.iter().filter_map(place).collect();
    let some = places.into_iter().filter(|segments| !segments.is_empty());
    some.map(|segments| csi::Topology { segments: segments.into_iter().collect() }).collect()
}

/// Expands the class's `allowedTopologies`. A term needs one value for each of its keys; a term without keys allows nothing.
fn allowed(class: &StorageClass) -> Vec<csi::Topology> {
    let mut places = Vec::new();
    for term in class.allowed_topologies.iter().flatten() {
        let mut of_term: Vec<HashMap<String, String>> = vec![HashMap::new()];
        for wanted in term.match_label_expressions.iter().flatten() {
            let mut longer = Vec::new();
            for value in &wanted.values {
                for mut place in of_term.iter().cloned() {
                    place.insert(wanted.key.clone(), value.clone());
                    longer.push(place);
                }
            }
            of_term = longer;
        }
        places.extend(of_term);
    }
    let some = places.into_iter().filter(|segments| !segments.is_empty());
    some.map(|segments| csi::Topology { segments }).collect()
}

/// The PersistentVolume for a provisioned volume, pre-bound to the claim.
fn described(claim: &PersistentVolumeClaim, class: &StorageClass, driver: &str, made: &csi::Volume) -> Value {
    let spec = claim.spec.clone().unwrap_or_default();
    let shape = shape(claim, class);
    let size = u64::try_from(made.capacity_bytes).ok().filter(|size| *size > 0).unwrap_or_else(|| requested(claim));
    let attributes: BTreeMap<&String, &String> = made.volume_context.iter().collect();
    let mut source = json!({"driver": driver, "volumeHandle": made.volume_id, "volumeAttributes": attributes});
    if !shape.block {
        source["fsType"] = json!(shape.fs_type);
    }
    let mut manifest = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": name_of(claim),
            "annotations": {PROVISIONED_BY: driver},
            "finalizers": [PROTECTION, PROVISIONER_FINALIZER],
        },
        "spec": {
            "capacity": {"storage": quantity::quantity(size)},
            "accessModes": spec.access_modes,
            "volumeMode": spec.volume_mode,
            "claimRef": reference(claim),
            "csi": source,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.name_any(),
            "mountOptions": class.mount_options,
        },
    });
    let terms: Vec<Value> = made.accessible_topology.iter().map(term).collect();
    if !terms.is_empty() {
        manifest["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": terms}});
    }
    manifest
}

fn term(topology: &csi::Topology) -> Value {
    let segments: BTreeMap<&String, &String> = topology.segments.iter().collect();
    let one = |(key, value)| json!({"key": key, "operator": "In", "values": [value]});
    json!({"matchExpressions": segments.into_iter().map(one).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reconcile::given::object;

    fn claim() -> Arc<PersistentVolumeClaim> {
        object(json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "1234"},
            "spec": {"accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}, "limits": {"storage": "1Gi"}}},
        }))
    }

    fn class(parameters: Value) -> Arc<StorageClass> {
        object(json!({"metadata": {"name": "fast"}, "provisioner": "d", "parameters": parameters,
            "mountOptions": ["noatime"], "reclaimPolicy": "Retain"}))
    }

    #[test]
    fn a_claim_becomes_a_request() {
        let class = class(json!({"pool": "p", "csi.storage.k8s.io/fstype": "xfs"}));
        let wanted = wanted(&claim(), &class, &Driver::default()).unwrap();
        assert_eq!(wanted.name, "pvc-1234");
        assert_eq!(wanted.capacity_range, Some(csi::CapacityRange { required_bytes: 1 << 30, limit_bytes: 0 }));
        let parameters = [("pool", "p"), (NAMESPACE_LABEL, "ns"), (NAME_LABEL, "data"), (PV_NAME, "pvc-1234")];
        assert_eq!(wanted.parameters, parameters.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        let Some(csi::volume_capability::AccessType::Mount(mount)) = &wanted.volume_capabilities[0].access_type else {
            panic!("a filesystem was asked for")
        };
        assert_eq!((mount.fs_type.as_str(), mount.mount_flags.as_slice()), ("xfs", &["noatime".to_owned()][..]));
    }

    #[test]
    fn parameters_of_the_provisioner_that_are_unknown_are_refused() {
        let class = class(json!({"csi.storage.k8s.io/provisioner-secret-name": "s"}));
        let error = wanted(&claim(), &class, &Driver::default()).unwrap_err();
        assert!(error.contains("provisioner-secret-name is not supported"), "{error}");
    }

    fn place(segments: &[(&str, &str)]) -> csi::Topology {
        let segments = segments.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        csi::Topology { segments: segments.collect() }
    }

    #[test]
    fn the_place_of_the_chosen_node_is_preferred() {
        let node =
            |name: &str, labels: Value| -> Arc<Node> { object(json!({"metadata": {"name": name, "labels": labels}})) };
        let nodes = [
            node("n1", json!({"zone": "c", "rack": "1"})),
            node("n2", json!({"zone": "b", "rack": "1"})),
            node("n3", json!({"zone": "a", "rack": "1"})),
            node("n4", json!({"zone": "b", "rack": "1", "disk": "fast"})),
            node("without the driver", json!({"zone": "d"})),
        ];
        let [a, b, c] = ["a", "b", "c"].map(|zone| place(&[("rack", "1"), ("zone", zone)]));
        let there = places(&nodes, &["rack".to_owned(), "zone".to_owned()]);
        assert_eq!(there, [a.clone(), b.clone(), c.clone()]);
        assert_eq!(places(&nodes, &[]), []);
        let asked = requirement(there.clone(), Some(&nodes[1])).unwrap();
        assert_eq!((asked.requisite, asked.preferred), (there, vec![b, c, a]));
        // A class names fewer keys than a driver has.
        let allowed = vec![place(&[("zone", "a")]), place(&[("zone", "b")])];
        let asked = requirement(allowed.clone(), Some(&nodes[1])).unwrap();
        assert_eq!((asked.requisite, asked.preferred), (allowed.clone(), vec![allowed[1].clone(), allowed[0].clone()]));
        let asked = requirement(allowed.clone(), None).unwrap();
        assert_eq!((asked.requisite, asked.preferred), (allowed.clone(), allowed));
        assert_eq!(requirement(vec![], None), None);
    }

    #[test]
    fn a_class_allows_every_combination_of_its_values() {
        let terms = json!([
            {"matchLabelExpressions": [{"key": "zone", "values": ["a", "b"]}, {"key": "rack", "values": ["1"]}]},
            {},
            {"matchLabelExpressions": [{"key": "zone", "values": ["c"]}]},
        ]);
        let near: Arc<StorageClass> =
            object(json!({"metadata": {"name": "near"}, "provisioner": "d", "allowedTopologies": terms}));
        let expected =
            [place(&[("zone", "a"), ("rack", "1")]), place(&[("zone", "b"), ("rack", "1")]), place(&[("zone", "c")])];
        assert_eq!(allowed(&near), expected);
        assert_eq!(allowed(&class(json!({}))), []);
    }

    #[test]
    fn a_made_volume_becomes_an_object() {
        let made = csi::Volume {
            volume_id: "7".into(),
            capacity_bytes: 2 << 30,
            accessible_topology: vec![csi::Topology { segments: [("zone".to_owned(), "a".to_owned())].into() }],
            ..Default::default()
        };
        let manifest = described(&claim(), &class(json!({})), "d", &made);
        let volume: PersistentVolume = serde_json::from_value(manifest).unwrap();
        let spec = volume.spec.unwrap();
        assert_eq!(volume.metadata.name.as_deref(), Some("pvc-1234"));
        assert_eq!(spec.capacity.unwrap()["storage"].0, "2Gi");
        assert_eq!(spec.claim_ref.unwrap().uid.as_deref(), Some("1234"));
        assert_eq!(spec.persistent_volume_reclaim_policy.as_deref(), Some("Retain"));
        let csi = spec.csi.unwrap();
        assert_eq!((csi.volume_handle.as_str(), csi.fs_type.as_deref()), ("7", Some("ext4")));
        let terms = spec.node_affinity.unwrap().required.unwrap().node_selector_terms;
        assert_eq!(terms[0].match_expressions.as_ref().unwrap()[0].key, "zone");
    }
}
