//! Joins Services and EndpointSlices into one view of which endpoints are behind each address, port and name. No I/O.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::ResourceExt as _;

use crate::names::annotation::ANSWERED_BY;

/// The label that names the Service of a slice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Every Service, by namespace and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceView {
    pub(super) services: Vec<Served>,
}

/// How a Service is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// By an address of its own.
    Address(Ipv4Addr),
    /// By the addresses of its pods.
    Headless,
    /// An ExternalName alias for this name.
    Elsewhere(String),
}

/// One Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Served {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) reach: Reach,
    /// Session affinity: a client always reaches the same pod.
    pub(super) sticky: bool,
    /// Its load balancer's addresses, at the same ports.
    pub(super) balanced: BTreeSet<Ipv4Addr>,
    /// Whether this node answers for them.
    pub(super) answers: bool,
    /// Allowed source networks. Empty allows all.
    pub(super) callers: Vec<String>,
    pub(super) ports: Vec<Port>,
    /// Those that are ready, each once.
    pub(super) members: BTreeSet<Member>,
}

/// A pod, or whatever else a slice names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) address: Ipv4Addr,
    /// Its name below the Service's, if it has one.
    pub(super) hostname: Option<String>,
}

/// One port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Port {
    pub(super) name: String,
    /// tcp, udp or sctp.
    pub(super) protocol: String,
    pub(super) port: u16,
    /// The node port, or 0 for none.
    pub(super) node_port: u16,
    /// The backends for the Service's cluster IP.
    pub(super) inside: BTreeSet<SocketAddrV4>,
    /// The backends for the node port and load balancer addresses.
    pub(super) outside: BTreeSet<SocketAddrV4>,
}

impl ServiceView {
    /// As seen from `node`, which pods reach at `gateway`.
    pub(super) fn new(
        services: &[Arc<Service>],
        slices: &[Arc<EndpointSlice>],
        node: &str,
        gateway: Ipv4Addr,
    ) -> ServiceView {
        let view = View { slices, node, gateway };
        let mut services: Vec<Served> = services.iter().filter_map(|service| view.served(service)).collect();
        services.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        ServiceView { services }
    }

    /// Routes the `kubernetes` Service to this node's API server address, unless the Service has endpoints.
    pub(super) fn route_api_service(&mut self, server: Option<SocketAddrV4>) {
        let api =
            self.services.iter_mut().filter(|service| service.namespace == "default" && service.name == "kubernetes");
        for port in api.flat_map(|service| &mut service.ports).filter(|port| port.inside.is_empty()) {
            port.inside.extend(server);
        }
    }

    /// The addresses that this node answers for.
    pub(super) fn answered(&self) -> BTreeSet<Ipv4Addr> {
        let ours = self.services.iter().filter(|service| service.answers);
        ours.flat_map(|service| service.balanced.iter().copied()).collect()
    }
}

struct View<'a> {
    slices: &'a [Arc<EndpointSlice>],
    node: &'a str,
    gateway: Ipv4Addr,
}

impl View<'_> {
    /// `None`: it has no address yet.
    fn served(&self, service: &Service) -> Option<Served> {
        let spec = service.spec.as_ref()?;
        let reach = match (spec.type_.as_deref(), spec.cluster_ip.as_deref()) {
            (Some("ExternalName"), _) => Reach::Elsewhere(spec.external_name.clone()?),
            (_, Some("None")) => Reach::Headless,
            (_, address) => Reach::Address(address?.parse().ok()?),
        };
        let (namespace, name) = (service.namespace().unwrap_or_default(), service.name_any());
        let own: Vec<&EndpointSlice> = self
            .slices
            .iter()
            .map(|slice| &**slice)
            .filter(|slice| {
                slice.metadata.namespace.as_ref() == Some(&namespace) && slice.labels().get(SERVICE_NAME) == Some(&name)
            })
            .collect();
        let is_local = |policy: &Option<String>| policy.as_deref() == Some("Local");
        let port = |port: &ServicePort| Port {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
            port: u16::try_from(port.port).unwrap_or(0),
            node_port: port.node_port.and_then(|number| u16::try_from(number).ok()).unwrap_or(0),
            inside: self.targets(&own, port, is_local(&spec.internal_traffic_policy)),
            outside: self.targets(&own, port, is_local(&spec.external_traffic_policy)),
        };
        let ready = own.iter().flat_map(|slice| &slice.endpoints).filter(|endpoint| is_ready(endpoint));
        let members = ready.flat_map(|endpoint| {
            let hostname = endpoint.hostname.as_ref().filter(|hostname| !hostname.is_empty());
            self.addresses(endpoint).map(move |address| Member { address, hostname: hostname.cloned() })
        });
        let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let places = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
        // What comes from a proxy has the node's own address already.
        let led = places.filter(|place| place.ip_mode.as_deref() != Some("Proxy"));
        Some(Served {
            reach,
            balanced: led.filter_map(|place| place.ip.as_ref()?.parse().ok()).collect(),
            answers: service.annotations().get(ANSWERED_BY).is_some_and(|node| node == self.node),
            callers: spec.load_balancer_source_ranges.iter().flatten().map(|range| network(range)).collect(),
            sticky: spec.session_affinity.as_deref() == Some("ClientIP"),
            ports: spec.ports.iter().flatten().map(port).collect(),
            members: members.collect(),
            namespace,
            name,
        })
    }

    /// A port's backends. `local` restricts them to this node.
    fn targets(&self, slices: &[&EndpointSlice], port: &ServicePort, local: bool) -> BTreeSet<SocketAddrV4> {
        let mut targets = BTreeSet::new();
        for slice in slices {
            let same = slice.ports.iter().flatten().find(|one| {
                one.name.as_deref().unwrap_or_default() == port.name.as_deref().unwrap_or_default()
                    && one.protocol.as_deref().unwrap_or("TCP") == port.protocol.as_deref().unwrap_or("TCP")
            });
            let number = same.and_then(|port| port.port).and_then(|number| u16::try_from(number).ok());
            let Some(number) = number else { continue };
            let here = |endpoint: &&Endpoint| !local || endpoint.node_name.as_deref() == Some(self.node);
            for endpoint in slice.endpoints.iter().filter(|endpoint| is_ready(endpoint)).filter(here) {
                targets.extend(self.addresses(endpoint).map(|address| SocketAddrV4::new(address, number)));
            }
        }
        targets
    }

    /// A pod in the node's own network may be known by the node's loopback address, which means another host to each pod.
    fn addresses(&self, endpoint: &Endpoint) -> impl Iterator<Item = Ipv4Addr> {
        let gateway = self.gateway;
        let addresses: Vec<Ipv4Addr> = endpoint.addresses.iter().filter_map(|address| address.parse().ok()).collect();
        addresses.into_iter().map(move |address| if address.is_loopback() { gateway } else { address })
    }
}

/// Normalizes a source range. An invalid one becomes a network that matches no client.
fn network(text: &str) -> String {
    let parts = text.trim().split_once('/');
    let parsed = parts.and_then(|(address, bits)| {
        Some((address.parse::<Ipv4Addr>().ok()?, bits.parse::<u8>().ok().filter(|bits| *bits <= 32)?))
    });
    parsed.map_or_else(|| "0.0.0.0/32".to_owned(), |(address, bits)| format!("{address}/{bits}"))
}

/// An endpoint without a ready condition counts as ready.
fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
}

/// What the tests of rules and names share.
#[cfg(test)]
pub(super) mod given {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::{ANSWERED_BY, EndpointSlice, Service, ServiceView};

    /// An endpoint: address, hostname, node, whether it is ready.
    pub(in crate::services) type Place<'a> = (&'a str, &'a str, &'a str, bool);

    /// Node `k`'s view of Services given as name, spec and endpoints. The endpoints listen on 8080.
    pub(in crate::services) fn service_view(services: &[(&str, Value, &[Place<'_>])]) -> ServiceView {
        let (mut all, mut slices): (Vec<Arc<Service>>, Vec<Arc<EndpointSlice>>) = (Vec::new(), Vec::new());
        for (name, spec, endpoints) in services {
            // What the controllers write of a load balancer, for those that have one.
            let address = &spec["loadBalancerIP"];
            let ingress = if address.is_null() { json!([]) } else { json!([{"ip": address}]) };
            let service = json!({"metadata": {"name": name, "namespace": "n", "annotations": {ANSWERED_BY: "k"}},
                "spec": spec, "status": {"loadBalancer": {"ingress": ingress}}});
            all.push(Arc::new(serde_json::from_value(service).expect("a Service")));
            let endpoints = endpoints.iter().map(|(address, hostname, node, ready)| {
                json!({"addresses": [address], "hostname": hostname, "nodeName": node, "conditions": {"ready": ready}})
            });
            let port = json!({"name": spec["ports"][0]["name"], "port": 8080, "protocol": "TCP"});
            let labels = json!({"kubernetes.io/service-name": name});
            let slice = json!({"metadata": {"name": name, "namespace": "n", "labels": labels}, "addressType": "IPv4",
                "endpoints": endpoints.collect::<Vec<_>>(), "ports": [port]});
            slices.push(Arc::new(serde_json::from_value(slice).expect("an EndpointSlice")));
        }
        ServiceView::new(&all, &slices, "k", [10, 88, 3, 1].into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::given::service_view;
    use super::{Reach, ServiceView};

    fn targets(service_view: &ServiceView) -> (Vec<String>, Vec<String>) {
        let port = &service_view.services[0].ports[0];
        (port.inside.iter().map(ToString::to_string).collect(), port.outside.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn callers_are_led_to_what_is_ready_and_where_the_policy_says() {
        let endpoints = [
            ("10.88.3.2", "", "k", true),
            ("10.88.3.3", "", "k", false),
            ("10.88.4.2", "", "other", true),
            ("127.0.0.1", "", "k", true),
        ];
        let spec = json!({"clusterIP": "10.96.0.7", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]});
        let service_view = service_view(&[("hello", spec, &endpoints)]);
        let (inside, outside) = targets(&service_view);
        assert_eq!(inside, ["10.88.3.1:8080", "10.88.3.2:8080", "10.88.4.2:8080"]);
        assert_eq!(outside, ["10.88.3.1:8080", "10.88.3.2:8080"]);
        assert_eq!(service_view.services[0].members.len(), 3);
    }

    #[test]
    fn a_service_without_an_address_is_not_there_yet() {
        let all = service_view(&[
            ("new", json!({"ports": [{"port": 80}]}), &[]),
            ("none", json!({"clusterIP": "None"}), &[]),
            ("away", json!({"type": "ExternalName", "externalName": "example.org"}), &[]),
        ]);
        let reaches: Vec<&Reach> = all.services.iter().map(|service| &service.reach).collect();
        assert_eq!(reaches, [&Reach::Elsewhere("example.org".into()), &Reach::Headless]);
    }
}
