//! Computes a Service's desired EndpointSlices from the pods in its namespace. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use sha2::{Digest, Sha256};

use crate::base::cache::{has_ended, node_of};

/// The label that names the Service of a slice.
pub(super) const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label that names the controller of a slice.
pub(super) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// This controller's value for `MANAGED_BY`.
pub(super) const MANAGER: &str = "endpoints.cairn.dev";

/// The API's limit on endpoints per slice.
const MAX_ENDPOINTS_PER_SLICE: usize = 1000;

/// A port as a slice has it: name, protocol, number, application protocol.
type Port = (String, String, i32, Option<String>);

/// Whether a Service selects a pod. One without a selector selects none.
pub(super) fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| {
        !selector.is_empty() && selector.iter().all(|(key, value)| pod.labels().get(key) == Some(value))
    })
}

/// The desired slices of a Service; `None` if it has none or they are managed elsewhere.
pub(super) fn slices(service: &Service, pods: &[Arc<Pod>]) -> Option<Vec<EndpointSlice>> {
    let spec = service.spec.as_ref()?;
    if spec.selector.as_ref().is_none_or(BTreeMap::is_empty) || spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    // A named port may resolve to a different number in each pod.
    let mut groups: BTreeMap<Vec<Port>, Vec<Endpoint>> = BTreeMap::new();
    let mut selected: Vec<&Arc<Pod>> = pods.iter().filter(|pod| selects(service, pod) && !has_ended(pod)).collect();
    selected.sort_by_key(|pod| pod.name_any());
    for pod in selected {
        if let Some(endpoint) = endpoint(service, pod) {
            let ports = spec.ports.iter().flatten().filter_map(|port| resolved(port, pod)).collect();
            groups.entry(ports).or_default().push(endpoint);
        }
    }
    let mut slices = Vec::new();
    for (ports, endpoints) in groups {
        for (part, endpoints) in endpoints.chunks(MAX_ENDPOINTS_PER_SLICE).enumerate() {
            slices.push(slice(service, &ports, part, endpoints.to_vec()));
        }
    }
    Some(slices)
}

fn endpoint(service: &Service, pod: &Pod) -> Option<Endpoint> {
    let status = pod.status.as_ref()?;
    let address = status.pod_ip.clone().filter(|address| !address.is_empty())?;
    let ready = status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True");
    let terminating = pod.metadata.deletion_timestamp.is_some();
    let always = service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses).unwrap_or(false);
    let spec = pod.spec.as_ref()?;
    // Such a pod gets its own DNS name under the Service's.
    let named = spec.subdomain.as_deref() == Some(service.name_any().as_str());
    Some(Endpoint {
        addresses: vec![address],
        conditions: Some(EndpointConditions {
            ready: Some(always || (ready && !terminating)),
            serving: Some(ready),
            terminating: Some(terminating),
        }),
        hostname: spec.hostname.clone().filter(|hostname| named && !hostname.is_empty()),
        node_name: node_of(pod).map(str::to_owned),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..ObjectReference::default()
        }),
        ..Endpoint::default()
    })
}

/// The number that a Service's port has in a pod; `None`: the pod has no port of that name.
fn resolved(port: &ServicePort, pod: &Pod) -> Option<Port> {
    let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
    let number = match &port.target_port {
        None => port.port,
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => {
            let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
            let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
            let same = ports.find(|one| {
                one.name.as_ref() == Some(name) && one.protocol.as_deref().unwrap_or("TCP") == protocol.as_str()
            });
            same?.container_port
        }
    };
    Some((port.name.clone().unwrap_or_default(), protocol, number, port.app_protocol.clone()))
}

fn slice(service: &Service, ports: &[Port], part: usize, endpoints: Vec<Endpoint>) -> EndpointSlice {
    let (name, uid) = (service.name_any(), service.uid().unwrap_or_default());
    let digest = Sha256::digest(format!("{uid} {ports:?} {part}"));
    let digest: String = digest.iter().take(5).map(|byte| format!("{byte:02x}")).collect();
    let port = |(name, protocol, number, app_protocol): &Port| EndpointPort {
        name: Some(name.clone()),
        protocol: Some(protocol.clone()),
        port: Some(*number),
        app_protocol: app_protocol.clone(),
    };
    let labels = [(SERVICE_NAME, name.as_str()), (MANAGED_BY, MANAGER)];
    EndpointSlice {
        metadata: ObjectMeta {
            name: Some(format!("{name}-{digest}")),
            namespace: service.namespace(),
            labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Service".to_owned(),
                name,
                uid,
                controller: Some(true),
                block_owner_deletion: Some(true),
            }]),
            ..ObjectMeta::default()
        },
        address_type: "IPv4".to_owned(),
        endpoints,
        ports: Some(ports.iter().map(port).collect()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    fn service(spec: Value) -> Arc<Service> {
        object(json!({"metadata": {"name": "hello", "namespace": "n", "uid": "s"}, "spec": spec}))
    }

    fn pod(name: &str, address: &str, ready: &str, port: u16) -> Arc<Pod> {
        object(json!({"metadata": {"name": name, "namespace": "n", "uid": name, "labels": {"app": "hello"}},
            "spec": {"nodeName": "k", "hostname": name, "subdomain": "hello",
                "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": port}]}]},
            "status": {"podIP": address, "conditions": [{"type": "Ready", "status": ready}]}}))
    }

    /// `port: address[!]..` of each slice; `!` where it is not ready.
    fn scenario(service: &Service, pods: &[Arc<Pod>]) -> Vec<String> {
        let told = |slice: &EndpointSlice| {
            let ports = slice.ports.iter().flatten().map(|port| port.port.unwrap_or(0).to_string());
            let endpoints = slice.endpoints.iter().map(|endpoint| {
                let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) == Some(true);
                format!("{}{}", endpoint.addresses[0], if ready { "" } else { "!" })
            });
            format!("{}: {}", ports.collect::<Vec<_>>().join(","), endpoints.collect::<Vec<_>>().join(" "))
        };
        slices(service, pods).unwrap().iter().map(told).collect()
    }

    #[test]
    fn endpoints_are_the_selected_pods_that_have_an_address() {
        let hello = service(json!({"selector": {"app": "hello"}, "ports": [{"port": 80, "targetPort": 8080}]}));
        let stranger = object(json!({"metadata": {"name": "x", "namespace": "n"}, "status": {"podIP": "10.0.0.9"}}));
        let pods =
            [pod("b", "10.0.0.2", "False", 1), pod("a", "10.0.0.1", "True", 1), pod("c", "", "True", 1), stranger];
        assert_eq!(scenario(&hello, &pods), ["8080: 10.0.0.1 10.0.0.2!"]);
        let all = json!({"selector": {"app": "hello"}, "publishNotReadyAddresses": true, "ports": [{"port": 80}]});
        assert_eq!(scenario(&service(all), &pods), ["80: 10.0.0.1 10.0.0.2"]);
        let endpoint = slices(&hello, &pods).unwrap().remove(0).endpoints.remove(0);
        assert_eq!((endpoint.hostname.as_deref(), endpoint.node_name.as_deref()), (Some("a"), Some("k")));
    }

    #[test]
    fn a_pod_that_ends_or_is_going_is_not_ready() {
        let hello = service(json!({"selector": {"app": "hello"}, "ports": [{"port": 80}]}));
        let mut deleting = pod("a", "10.0.0.1", "True", 1);
        let at = "2026-01-01T00:00:00Z".parse().unwrap();
        let time = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at);
        Arc::make_mut(&mut deleting).metadata.deletion_timestamp = Some(time);
        let mut ended = pod("b", "10.0.0.2", "True", 1);
        Arc::make_mut(&mut ended).status.as_mut().unwrap().phase = Some("Succeeded".into());
        assert_eq!(scenario(&hello, &[deleting, ended]), ["80: 10.0.0.1!"]);
    }

    #[test]
    fn ports_known_by_name_may_differ_between_pods() {
        let hello = service(json!({"selector": {"app": "hello"}, "ports": [{"port": 80, "targetPort": "http"}]}));
        let pods = [pod("a", "10.0.0.1", "True", 8080), pod("b", "10.0.0.2", "True", 9090)];
        assert_eq!(scenario(&hello, &pods), ["8080: 10.0.0.1", "9090: 10.0.0.2"]);
        let names: Vec<String> = slices(&hello, &pods).unwrap().iter().map(ResourceExt::name_any).collect();
        assert!(names[0] != names[1] && names.iter().all(|name| name.starts_with("hello-")), "{names:?}");
    }

    #[test]
    fn a_service_without_a_selector_is_left_to_others() {
        assert!(slices(&service(json!({"ports": [{"port": 80}]})), &[]).is_none());
        let elsewhere = json!({"type": "ExternalName", "externalName": "x.org", "selector": {"app": "hello"}});
        assert!(slices(&service(elsewhere), &[]).is_none());
        assert!(slices(&service(json!({"selector": {"app": "hello"}})), &[]).unwrap().is_empty());
    }
}
