//! Chooses the address of each LoadBalancer Service and the node that announces it. No I/O.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;

use crate::base::address_pool::Pool;
use crate::network::endpoints::service_of;

/// On a Service: the node that answers for its address.
pub(super) const ANSWERED_BY: &str = "cairn.dev/answered-by";

/// The cluster state that the decision is based on.
pub(super) struct ClusterState<'a> {
    pub(super) pool: Option<&'a Pool>,
    pub(super) nodes: &'a [Arc<Node>],
    pub(super) slices: &'a [Arc<EndpointSlice>],
}

/// A Service's external address and the node that announces it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) address: Option<Ipv4Addr>,
    pub(super) node: Option<String>,
}

/// A change to make to one Service.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) service: Arc<Service>,
    pub(super) should: Place,
    /// Why it has no address although it asks for one.
    pub(super) lacks: Option<String>,
}

/// The Service's current assignment.
pub(super) fn place(service: &Service) -> Place {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let mut given = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    Place {
        address: given.find_map(|ingress| ingress.ip.as_ref()?.parse().ok()),
        node: service.annotations().get(ANSWERED_BY).cloned(),
    }
}

/// What is to be done, the oldest Service first.
pub(super) fn steps(services: &[Arc<Service>], cluster_state: &ClusterState<'_>) -> Vec<Step> {
    let mut ours: Vec<&Arc<Service>> = services.iter().filter(|service| !has_other_controller(service)).collect();
    ours.sort_by_cached_key(|service| (service.creation_timestamp(), service.namespace(), service.name_any()));
    let mut taken: BTreeMap<Ipv4Addr, &Service> = BTreeMap::new();
    // A Service keeps its address. If two have the same one, the older keeps it.
    for service in ours.iter().copied().filter(|service| is_balanced(service)) {
        if let Some(address) = place(service).address.filter(|address| keeps(service, *address, cluster_state.pool)) {
            taken.entry(address).or_insert(service);
        }
    }
    let mut steps = Vec::new();
    for service in ours {
        let now = place(service);
        let (mut should, mut lacks) = (Place::default(), None);
        if is_balanced(service) {
            let kept = now.address.filter(|address| taken.get(address).is_some_and(|holder| same(holder, service)));
            match kept.map_or_else(|| choose(service, cluster_state.pool, &taken), Ok) {
                Ok(address) => {
                    taken.insert(address, service);
                    should = Place { address: Some(address), node: answering(service, address, &now, cluster_state) };
                }
                Err(why) => lacks = Some(why),
            }
        }
        if should != now || lacks.is_some() {
            steps.push(Step { service: Arc::clone(service), should, lacks });
        }
    }
    steps
}

/// Whether another load balancer controller is responsible for the Service.
fn has_other_controller(service: &Service) -> bool {
    spec(service).is_some_and(|spec| spec.load_balancer_class.is_some())
}

fn is_balanced(service: &Service) -> bool {
    spec(service).is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

fn spec(service: &Service) -> Option<&ServiceSpec> {
    service.spec.as_ref()
}

fn same(one: &Service, other: &Service) -> bool {
    one.metadata.namespace == other.metadata.namespace && one.metadata.name == other.metadata.name
}

/// The specific address that a Service requests, if any.
fn asked(service: &Service) -> Option<&str> {
    spec(service)?.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
}

fn keeps(service: &Service, address: Ipv4Addr, pool: Option<&Pool>) -> bool {
    pool.is_some_and(|pool| pool.has(address))
        && asked(service).is_none_or(|asked| asked.parse::<Ipv4Addr>() == Ok(address))
}

fn choose(service: &Service, pool: Option<&Pool>, taken: &BTreeMap<Ipv4Addr, &Service>) -> Result<Ipv4Addr, String> {
    let Some(pool) = pool else {
        return Err(
            "this cluster has no addresses for load balancers; assign unused addresses from the node network with \
            `cairn down` and `cairn up --load-balancer-pool FIRST-LAST`, or use type NodePort"
                .to_owned(),
        );
    };
    let Some(asked) = asked(service) else {
        return pool.addresses().find(|address| !taken.contains_key(address)).ok_or_else(|| {
            format!("every address of {pool} belongs to a Service; delete one, or enlarge the pool with --load-balancer-pool")
        });
    };
    match asked.parse::<Ipv4Addr>() {
        Ok(address) if pool.has(address) => match taken.get(&address) {
            None => Ok(address),
            Some(holder) => {
                let holder = format!("{}/{}", holder.namespace().unwrap_or_default(), holder.name_any());
                Err(format!(
                    "spec.loadBalancerIP: {asked} belongs to Service {holder}; request another address or remove the field"
                ))
            }
        },
        _ => Err(format!("spec.loadBalancerIP: {asked} is not one of this cluster's addresses, {pool}")),
    }
}

/// The node that announces an address: the current one while it is eligible, otherwise one derived from the address, to
/// spread the load. With `externalTrafficPolicy: Local` the node must have endpoints.
fn answering(service: &Service, address: Ipv4Addr, now: &Place, cluster_state: &ClusterState<'_>) -> Option<String> {
    let mut ready: Vec<String> =
        cluster_state.nodes.iter().filter(|node| is_ready(node)).map(|node| node.name_any()).collect();
    ready.sort();
    if spec(service).is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local")) {
        let name = service.name_any();
        let own = cluster_state.slices.iter().filter(|slice| {
            slice.metadata.namespace == service.metadata.namespace && service_of(slice) == Some(name.as_str())
        });
        let endpoints = own
            .flat_map(|slice| &slice.endpoints)
            .filter(|endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true));
        let with_pods: Vec<&str> = endpoints.filter_map(|endpoint| endpoint.node_name.as_deref()).collect();
        if ready.iter().any(|node| with_pods.contains(&node.as_str())) {
            ready.retain(|node| with_pods.contains(&node.as_str()));
        }
    }
    match &now.node {
        // While no node is ready, keep the current one.
        Some(node) if ready.is_empty() || ready.contains(node) => Some(node.clone()),
        _ if ready.is_empty() => None,
        _ => ready.get(u32::from(address) as usize % ready.len()).cloned(),
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::reconcile::given::object;

    /// `number` is its age too: 1 is the oldest.
    fn service(number: u8, spec: Value, address: &str, node: &str) -> Arc<Service> {
        let ingress = if address.is_empty() { json!([]) } else { json!([{"ip": address}]) };
        let annotations = if node.is_empty() { json!({}) } else { json!({ANSWERED_BY: node}) };
        object(json!({
            "metadata": {"name": format!("s{number}"), "namespace": "n", "annotations": annotations,
                "creationTimestamp": format!("2026-01-01T00:00:0{number}Z")},
            "spec": spec, "status": {"loadBalancer": {"ingress": ingress}},
        }))
    }

    fn balanced() -> Value {
        json!({"type": "LoadBalancer"})
    }

    fn nodes(all: &[(&str, &str)]) -> Vec<Arc<Node>> {
        let node = |(name, ready): &(&str, &str)| {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            object(json!({"metadata": {"name": name}, "status": {"conditions": conditions}}))
        };
        all.iter().map(node).collect()
    }

    /// `service address node`, or `service: why not`.
    fn scenario(services: &[Arc<Service>], pool: Option<&str>, all: &[(&str, &str)]) -> Vec<String> {
        let pool = pool.map(|text| text.parse::<Pool>().unwrap());
        let cluster_state = ClusterState { pool: pool.as_ref(), nodes: &nodes(all), slices: &[] };
        let told = |step: Step| match step.lacks {
            Some(why) => format!("{}: {why}", step.service.name_any()),
            None => {
                let address = step.should.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
                format!("{} {address} {}", step.service.name_any(), step.should.node.as_deref().unwrap_or("-"))
            }
        };
        steps(services, &cluster_state).into_iter().map(told).collect()
    }

    #[test]
    fn each_service_gets_an_address_of_its_own_and_keeps_it() {
        let one = [("k", "True")];
        let pool = Some("192.0.2.8-192.0.2.9");
        let new = [service(2, balanced(), "", ""), service(1, balanced(), "192.0.2.8", "k")];
        assert_eq!(scenario(&new, pool, &one), ["s2 192.0.2.9 k"]);
        let twice = [service(2, balanced(), "192.0.2.9", "k"), service(1, balanced(), "192.0.2.9", "k")];
        assert_eq!(scenario(&twice, pool, &one), ["s2 192.0.2.8 k"], "the older one keeps it");
        let full = [
            service(1, balanced(), "192.0.2.8", "k"),
            service(2, balanced(), "192.0.2.9", "k"),
            service(3, balanced(), "", ""),
        ];
        let told = scenario(&full, pool, &one);
        assert!(told.len() == 1 && told[0].starts_with("s3: every address of 192.0.2.8-192.0.2.9"), "{told:?}");
        let told = scenario(&new[..1], None, &one);
        assert!(told[0].contains("--load-balancer-pool"), "{told:?}");
    }

    #[test]
    fn an_address_is_given_back() {
        let one = [("k", "True")];
        let inside = [service(1, json!({"type": "ClusterIP"}), "192.0.2.8", "k")];
        assert_eq!(scenario(&inside, Some("192.0.2.8/31"), &one), ["s1 - -"]);
        let moved = [service(1, balanced(), "192.0.2.8", "k")];
        assert_eq!(scenario(&moved, Some("198.51.100.0/31"), &one), ["s1 198.51.100.0 k"], "the pool is another one");
        let foreign = json!({"type": "LoadBalancer", "loadBalancerClass": "example.org/other"});
        assert!(scenario(&[service(1, foreign, "203.0.113.1", "")], None, &one).is_empty());
    }

    #[test]
    fn an_address_may_be_asked_for() {
        let asks = |address: &str| json!({"type": "LoadBalancer", "loadBalancerIP": address});
        let all = [
            service(1, balanced(), "192.0.2.8", "k"),
            service(2, asks("192.0.2.9"), "", ""),
            service(3, asks("192.0.2.8"), "", ""),
            service(4, asks("192.0.2.1"), "", ""),
        ];
        let told = scenario(&all, Some("192.0.2.8/31"), &[("k", "True")]);
        assert_eq!(told[0], "s2 192.0.2.9 k");
        assert!(told[1].contains("192.0.2.8 belongs to Service n/s1"), "{told:?}");
        assert!(told[2].contains("192.0.2.1 is not one of this cluster's addresses"), "{told:?}");
    }

    #[test]
    fn a_node_answers_until_it_is_silent() {
        let here = [service(1, balanced(), "192.0.2.8", "b")];
        let pool = Some("192.0.2.8/31");
        assert!(scenario(&here, pool, &[("a", "True"), ("b", "True")]).is_empty());
        assert_eq!(scenario(&here, pool, &[("a", "True"), ("b", "Unknown")]), ["s1 192.0.2.8 a"]);
        assert!(scenario(&here, pool, &[("b", "Unknown")]).is_empty(), "nobody is better");
    }

    #[test]
    fn where_only_pods_of_the_node_are_called_it_has_some() {
        let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
        let slice = |node: &str| -> Arc<EndpointSlice> {
            let labels = json!({"kubernetes.io/service-name": "s1"});
            object(json!({"metadata": {"name": "x", "namespace": "n", "labels": labels}, "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.0.0.1"], "nodeName": node}]}))
        };
        let pool: Pool = "192.0.2.8/31".parse().unwrap();
        let nodes = nodes(&[("a", "True"), ("b", "True")]);
        let service = [service(1, spec, "192.0.2.8", "a")];
        for (node, expected) in [("a", None), ("b", Some("b")), ("gone", None)] {
            let slices = [slice(node)];
            let steps = steps(&service, &ClusterState { pool: Some(&pool), nodes: &nodes, slices: &slices });
            assert_eq!(steps.first().and_then(|step| step.should.node.as_deref()), expected, "{node}");
        }
    }
}
