//! Services and EndpointSlices: defaults, validation, and allocation of addresses and node ports.

use crate::error::Cause;
use crate::names;
use crate::object::{child, default, list, map, text};
use crate::subnet::Subnet;
use serde_json::{Map, Value, json};
use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// The ports of nodes that Services may have.
const NODE_PORTS: RangeInclusive<i64> = 30_000..=32_767;

/// A label that begins with a letter (RFC 1035), as Services' names are names in DNS.
pub(super) fn name_rule(text: &str) -> Result<(), String> {
    names::label(text)?;
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return Err("a DNS-1035 label must start with an alphabetic character (e.g. 'my-name',  or 'abc-123')".into());
    }
    Ok(())
}

/// A new Service has no load balancer address.
pub(super) fn new_service(service: &mut Value) {
    service["status"] = json!({"loadBalancer": {}});
}

/// The type defaults to ClusterIP, and `targetPort` to `port`.
pub(super) fn default_service(service: &mut Value) {
    let spec = child(service, "spec");
    default(spec, "type", "ClusterIP");
    default(spec, "sessionAffinity", "None");
    if spec["sessionAffinity"] == "ClientIP" && !spec.contains_key("sessionAffinityConfig") {
        spec.insert("sessionAffinityConfig".to_owned(), json!({"clientIP": {"timeoutSeconds": 10_800}}));
    }
    if spec["type"] != "ExternalName" {
        default(spec, "internalTrafficPolicy", "Cluster");
        default(spec, "ipFamilies", json!(["IPv4"]));
        default(spec, "ipFamilyPolicy", "SingleStack");
    }
    if spec["type"] == "NodePort" || spec["type"] == "LoadBalancer" {
        default(spec, "externalTrafficPolicy", "Cluster");
    }
    if spec["type"] == "LoadBalancer" {
        default(spec, "allocateLoadBalancerNodePorts", true);
    }
    for port in spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(port) = port.as_object_mut() else { continue };
        default(port, "protocol", "TCP");
        let own = port.get("port").cloned().unwrap_or(Value::Null);
        if port.get("targetPort").is_none_or(|target| *target == 0 || *target == "") {
            port.insert("targetPort".to_owned(), own);
        }
    }
}

/// What can be wrong with a Service by itself.
pub(super) fn validate_service(service: &Value, causes: &mut Vec<Cause>) {
    let spec = &service["spec"];
    let kind = text(spec, "/type");
    match kind {
        "ClusterIP" | "NodePort" | "LoadBalancer" => {}
        "ExternalName" => {
            if let Err(why) = names::subdomain(text(spec, "/externalName").trim_end_matches('.')) {
                causes.push(Cause::invalid("spec.externalName", &spec["externalName"], why));
            }
        }
        _ => {
            let types = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
            causes.push(Cause::not_supported("spec.type", &spec["type"], &types));
        }
    }
    validate_balancing(service, causes);
    if !list(spec, "/externalIPs").is_empty() {
        causes.push(Cause::forbidden("spec.externalIPs", "external IPs are not supported; use type LoadBalancer"));
    }
    let families = list(spec, "/ipFamilies");
    if families.iter().any(|family| family != "IPv4") || spec["ipFamilyPolicy"] == "RequireDualStack" {
        let why = "Services have IPv4 addresses only in this cluster";
        causes.push(Cause::invalid("spec.ipFamilies", &spec["ipFamilies"], why));
    }
    one_of(spec, "sessionAffinity", &["ClientIP", "None"], causes);
    one_of(spec, "internalTrafficPolicy", &["Cluster", "Local"], causes);
    one_of(spec, "externalTrafficPolicy", &["Cluster", "Local"], causes);
    for (key, value) in map(spec, "/selector").into_iter().flatten() {
        let wrong = names::qualified(key).and_then(|()| names::label_value(value.as_str().unwrap_or_default()));
        if let Err(why) = wrong {
            causes.push(Cause::invalid("spec.selector", &json!(key), why));
        }
    }
    let ports = list(spec, "/ports");
    if ports.is_empty() && kind != "ExternalName" && !is_headless(service) {
        causes.push(Cause::required("spec.ports", ""));
    }
    validate_ports(ports, causes);
}

/// Fields about the address that a Service has for callers from outside.
fn validate_balancing(service: &Value, causes: &mut Vec<Cause>) {
    let spec = &service["spec"];
    let balanced = text(spec, "/type") == "LoadBalancer";
    if balanced && is_headless(service) {
        let why = "may not be set to 'None' for LoadBalancer services";
        causes.push(Cause::invalid("spec.clusterIPs[0]", &json!("None"), why));
    }
    let ranges = list(spec, "/loadBalancerSourceRanges");
    if !balanced && !ranges.is_empty() {
        let why = "may only be used when `type` is 'LoadBalancer'";
        causes.push(Cause::forbidden("spec.loadBalancerSourceRanges", why));
    }
    for (at, range) in ranges.iter().enumerate().filter(|(_, range)| !is_network(range.as_str().unwrap_or_default())) {
        let why = "must be an IPv4 network, for example 10.9.8.0/24";
        causes.push(Cause::invalid(format!("spec.loadBalancerSourceRanges[{at}]"), range, why));
    }
    let asked = text(spec, "/loadBalancerIP");
    if !asked.is_empty() && asked.parse::<Ipv4Addr>().is_err() {
        causes.push(Cause::invalid("spec.loadBalancerIP", &spec["loadBalancerIP"], "must be an IPv4 address"));
    }
    if spec["healthCheckNodePort"].as_i64().is_some_and(|port| port != 0) {
        let why = "not supported: the load balancer address is always assigned to a node that has pods";
        causes.push(Cause::forbidden("spec.healthCheckNodePort", why));
    }
}

fn is_network(text: &str) -> bool {
    text.trim().split_once('/').is_some_and(|(address, bits)| {
        address.parse::<Ipv4Addr>().is_ok() && bits.parse::<u8>().is_ok_and(|bits| bits <= 32)
    })
}

fn one_of(spec: &Value, field: &str, values: &[&str], causes: &mut Vec<Cause>) {
    if let Some(given) = spec.get(field)
        && !values.iter().any(|value| given == value)
    {
        causes.push(Cause::not_supported(format!("spec.{field}"), given, values));
    }
}

fn validate_ports(ports: &[Value], causes: &mut Vec<Cause>) {
    let (mut named, mut numbered) = (BTreeSet::new(), BTreeSet::new());
    for (at, port) in ports.iter().enumerate() {
        let path = format!("spec.ports[{at}]");
        let name = text(port, "/name");
        if name.is_empty() && ports.len() > 1 {
            causes.push(Cause::required(format!("{path}.name"), ""));
        } else if !name.is_empty() {
            if let Err(why) = names::label(name) {
                causes.push(Cause::invalid(format!("{path}.name"), &port["name"], why));
            }
            if !named.insert(name) {
                causes.push(Cause::duplicate(format!("{path}.name"), &port["name"]));
            }
        }
        if !matches!(text(port, "/protocol"), "TCP" | "UDP" | "SCTP") {
            causes.push(Cause::not_supported(format!("{path}.protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]));
        }
        let number = port["port"].as_i64().unwrap_or(0);
        if !numbered.insert((number, text(port, "/protocol"))) {
            causes.push(Cause::duplicate(path.clone(), &json!({"port": number, "protocol": port["protocol"]})));
        }
        let why = "must be between 1 and 65535, inclusive";
        if !(1..=65_535).contains(&number) {
            causes.push(Cause::invalid(format!("{path}.port"), &port["port"], why));
        }
        if port["targetPort"].as_i64().is_some_and(|target| !(1..=65_535).contains(&target)) {
            causes.push(Cause::invalid(format!("{path}.targetPort"), &port["targetPort"], why));
        }
    }
}

/// The cluster IP is immutable, because clients may have cached it.
pub(super) fn validate_service_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    let (asked, has) = (asked_address(new), asked_address(old));
    let keeps_one = text(new, "/spec/type") != "ExternalName" && !has.is_empty();
    if keeps_one && !asked.is_empty() && asked != has {
        causes.push(Cause::invalid("spec.clusterIPs[0]", &json!(asked), "may not change once set"));
    }
}

/// Whether a Service is a name for its pods' own addresses.
fn is_headless(service: &Value) -> bool {
    asked_address(service) == "None"
}

fn asked_address(service: &Value) -> &str {
    match text(service, "/spec/clusterIP") {
        "" => text(service, "/spec/clusterIPs/0"),
        address => address,
    }
}

/// What is known when addresses and node ports are given.
pub(super) struct Pool<'a> {
    pub(super) services: &'a [Value],
    pub(super) network: Subnet,
    pub(super) seed: u64,
}

/// Gives a Service what it lacks of address and node ports, none of which another one has; `old` is what it was before.
pub(super) fn allocate(service: &mut Value, old: Option<&Value>, pool: &Pool<'_>) -> Vec<Cause> {
    let uid = text(service, "/metadata/uid").to_owned();
    let others: Vec<&Value> = pool.services.iter().filter(|other| text(other, "/metadata/uid") != uid).collect();
    let mut causes = Vec::new();
    if text(service, "/spec/type") == "ExternalName" {
        let spec = child(service, "spec");
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"] {
            spec.shift_remove(field);
        }
    } else {
        let asked = match (asked_address(service), old) {
            ("", Some(old)) => asked_address(old).to_owned(),
            (asked, _) => asked.to_owned(),
        };
        match address(&asked, &others, pool) {
            Ok(address) => {
                let spec = child(service, "spec");
                spec.insert("clusterIP".to_owned(), json!(address));
                spec.insert("clusterIPs".to_owned(), json!([address]));
            }
            Err(cause) => causes.push(cause),
        }
    }
    node_ports(service, old, &others, pool.seed, &mut causes);
    causes
}

fn address(asked: &str, others: &[&Value], pool: &Pool<'_>) -> Result<String, Cause> {
    if asked == "None" {
        return Ok(asked.to_owned());
    }
    let taken: BTreeSet<Ipv4Addr> = others.iter().filter_map(|other| asked_address(other).parse().ok()).collect();
    let refused = |why: String| Cause::invalid("spec.clusterIPs", &json!([asked]), why);
    if asked.is_empty() {
        let free = pool.network.hosts(pool.seed).find(|address| !taken.contains(address));
        let full = || refused(format!("every address of {} belongs to a Service", pool.network));
        return free.map(|address| address.to_string()).ok_or_else(full);
    }
    match asked.parse::<Ipv4Addr>() {
        Ok(address) if !pool.network.has(address) => Err(refused(format!(
            "the provided IP is not in the valid range. The range of valid IPs is {}",
            pool.network
        ))),
        Ok(address) if taken.contains(&address) => Err(refused("provided IP is already allocated".to_owned())),
        Ok(address) => Ok(address.to_string()),
        Err(_) => Err(refused("must be an IPv4 address, or None".to_owned())),
    }
}

fn may_have_node_ports(service: &Value) -> bool {
    matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer")
}

fn node_ports(service: &mut Value, old: Option<&Value>, others: &[&Value], seed: u64, causes: &mut Vec<Cause>) {
    let has_them = may_have_node_ports(service);
    let had_them = old.is_some_and(may_have_node_ports);
    if !has_them && had_them {
        child(service, "spec").shift_remove("externalTrafficPolicy");
    }
    if text(service, "/spec/type") != "LoadBalancer" {
        child(service, "spec").shift_remove("allocateLoadBalancerNodePorts");
    }
    let needs_them = service["spec"]["allocateLoadBalancerNodePorts"] != false;
    let of_others = others.iter().flat_map(|other| list(other, "/spec/ports"));
    let mut taken: BTreeSet<(i64, String)> = of_others.filter_map(node_port).collect();
    let before: &[Value] = old.map_or(&[], |old| list(old, "/spec/ports"));
    let before: HashMap<_, _> = before.iter().rev().map(|one| ((one.get("port"), one.get("protocol")), one)).collect();
    let ports = child(service, "spec").get_mut("ports").and_then(Value::as_array_mut);
    let mut lacking = Vec::new();
    for (at, port) in ports.into_iter().flatten().enumerate() {
        let Some(port) = port.as_object_mut() else { continue };
        let path = format!("spec.ports[{at}].nodePort");
        if !has_them {
            if port.shift_remove("nodePort").is_some_and(|given| given != 0) && !had_them {
                causes.push(Cause::forbidden(path, "may only be used when `type` is 'NodePort' or 'LoadBalancer'"));
            }
            continue;
        }
        let same = before.get(&(port.get("port"), port.get("protocol")));
        let kept = same.and_then(|one| node_port(one)).map(|(number, _)| number);
        let asked = port.get("nodePort").and_then(Value::as_i64).filter(|number| *number != 0).or(kept);
        let Some(number) = asked else {
            if needs_them {
                lacking.push(port);
            }
            continue;
        };
        port.insert("nodePort".to_owned(), json!(number));
        if !NODE_PORTS.contains(&number) {
            let why = "provided port is not in the valid range. The range of valid ports is 30000-32767";
            causes.push(Cause::invalid(path, &json!(number), why));
        } else if !taken.insert((number, protocol(port))) {
            causes.push(Cause::invalid(path, &json!(number), "provided port is already allocated"));
        }
    }
    // Last, so that none gets what a later one of the same Service asks for.
    for port in lacking {
        let count = NODE_PORTS.end() - NODE_PORTS.start() + 1;
        let begin = (seed % count.unsigned_abs()) as i64;
        let mut all = (0..count).map(|step| NODE_PORTS.start() + (begin + step) % count);
        match all.find(|number| taken.insert((*number, protocol(port)))) {
            Some(number) => drop(port.insert("nodePort".to_owned(), json!(number))),
            None => {
                return causes.push(Cause::invalid("spec.ports", &json!(null), "every node port belongs to a Service"));
            }
        }
    }
}

fn protocol(port: &Map<String, Value>) -> String {
    port.get("protocol").and_then(Value::as_str).unwrap_or("TCP").to_owned()
}

fn node_port(port: &Value) -> Option<(i64, String)> {
    let number = port["nodePort"].as_i64().filter(|number| *number != 0)?;
    Some((number, port.as_object().map(protocol)?))
}

/// A port's name defaults to empty, and its protocol to TCP.
pub(super) fn default_slice(slice: &mut Value) {
    for port in slice.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(port) = port.as_object_mut() else { continue };
        default(port, "name", "");
        default(port, "protocol", "TCP");
    }
}

/// Only IPv4 endpoints are supported.
pub(super) fn validate_slice(slice: &Value, causes: &mut Vec<Cause>) {
    if slice["addressType"] != "IPv4" {
        causes.push(Cause::not_supported("addressType", &slice["addressType"], &["IPv4"]));
    }
    for (at, endpoint) in list(slice, "/endpoints").iter().enumerate() {
        let path = format!("endpoints[{at}].addresses");
        let addresses = list(endpoint, "/addresses");
        if addresses.is_empty() {
            causes.push(Cause::required(path.clone(), "must contain at least 1 address"));
        }
        for address in addresses {
            if address.as_str().unwrap_or_default().parse::<Ipv4Addr>().is_err() {
                causes.push(Cause::invalid(path.clone(), address, "must be a valid IPv4 address"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, Pool, allocate, default_service, validate_service, validate_service_update};
    use serde_json::{Value, json};

    fn service(name: &str, spec: Value) -> Value {
        let mut service = json!({"metadata": {"name": name, "uid": name}, "spec": spec});
        default_service(&mut service);
        service
    }

    fn fields(causes: Vec<Cause>) -> Vec<String> {
        causes.into_iter().map(|cause| cause.field).collect()
    }

    fn given(service: &mut Value, old: Option<&Value>, services: &[Value]) -> Vec<String> {
        let pool = Pool { services, network: "10.192.3.0/30".parse().expect("a network"), seed: 0 };
        fields(allocate(service, old, &pool))
    }

    fn wrong(service: &Value) -> Vec<String> {
        let mut causes = Vec::new();
        validate_service(service, &mut causes);
        fields(causes)
    }

    #[test]
    fn every_service_gets_an_address_that_no_other_has() {
        let mut all = Vec::new();
        for (name, expected) in [("a", "10.192.3.1"), ("b", "10.192.3.2")] {
            let mut one = service(name, json!({"ports": [{"port": 80}]}));
            assert!(given(&mut one, None, &all).is_empty());
            assert_eq!((&one["spec"]["clusterIP"], &one["spec"]["clusterIPs"]), (&json!(expected), &json!([expected])));
            all.push(one);
        }
        let mut third = service("c", json!({"ports": [{"port": 80}]}));
        assert_eq!(given(&mut third, None, &all), ["spec.clusterIPs"], "the network is full");
        let mut headless = service("d", json!({"clusterIP": "None"}));
        assert!(given(&mut headless, None, &all).is_empty() && wrong(&headless).is_empty());
        for asked in ["10.192.3.1", "10.192.4.1", "x"] {
            let mut one = service("e", json!({"clusterIP": asked, "ports": [{"port": 80}]}));
            assert_eq!(given(&mut one, None, &all), ["spec.clusterIPs"], "{asked}");
        }
    }

    #[test]
    fn node_ports_are_given_once_and_kept() {
        let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30000}]);
        let spec = json!({"type": "NodePort", "ports": ports});
        let mut first = service("a", spec.clone());
        assert!(given(&mut first, None, &[]).is_empty());
        assert_eq!(first["spec"]["ports"][0]["nodePort"], 30001, "the other port asks for the first");
        let mut again = service("a", spec);
        assert!(given(&mut again, Some(&first), std::slice::from_ref(&first)).is_empty());
        assert_eq!(again["spec"], first["spec"], "written again without them, it keeps address and ports");
        let mut second = service("b", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30001}]}));
        assert_eq!(given(&mut second, None, std::slice::from_ref(&first)), ["spec.ports[0].nodePort"]);
        let mut inside = first.clone();
        inside["spec"]["type"] = json!("ClusterIP");
        assert!(given(&mut inside, Some(&first), std::slice::from_ref(&first)).is_empty());
        assert!(inside["spec"]["ports"][0].get("nodePort").is_none());
        let mut odd = service("c", json!({"ports": [{"port": 80, "nodePort": 30005}]}));
        assert_eq!(given(&mut odd, None, &[]), ["spec.ports[0].nodePort"]);
    }

    #[test]
    fn what_this_cluster_does_not_do_is_refused() {
        let port = json!([{"port": 80}]);
        assert!(wrong(&service("a", json!({"ports": port}))).is_empty());
        assert_eq!(wrong(&service("a", json!({}))), ["spec.ports"]);
        assert_eq!(wrong(&service("a", json!({"externalIPs": ["1.2.3.4"], "ports": port}))), ["spec.externalIPs"]);
        assert_eq!(wrong(&service("a", json!({"ipFamilies": ["IPv6"], "ports": port}))), ["spec.ipFamilies"]);
        assert_eq!(wrong(&service("a", json!({"type": "ExternalName"}))), ["spec.externalName"]);
        let two = json!([{"port": 80}, {"port": 80}]);
        let unnamed = ["spec.ports[0].name", "spec.ports[1].name", "spec.ports[1]"];
        assert_eq!(wrong(&service("a", json!({"ports": two}))), unnamed);
    }

    #[test]
    fn a_balanced_service_has_node_ports_unless_it_wants_none() {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        let mut first = service("a", spec.clone());
        assert!(wrong(&first).is_empty() && given(&mut first, None, &[]).is_empty());
        assert_eq!(first["spec"]["ports"][0]["nodePort"], 30000);
        let mut inside = first.clone();
        inside["spec"]["type"] = json!("ClusterIP");
        assert!(given(&mut inside, Some(&first), std::slice::from_ref(&first)).is_empty());
        assert!(inside["spec"].get("allocateLoadBalancerNodePorts").is_none());
        let mut without = service("b", spec);
        without["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
        assert!(given(&mut without, None, &[]).is_empty());
        assert!(without["spec"]["ports"][0].get("nodePort").is_none());
    }

    #[test]
    fn what_balanced_services_may_ask_for() {
        let asked = |kind: &str, field: &str, value: Value| {
            wrong(&service("a", json!({"type": kind, "ports": [{"port": 80}], field: value})))
        };
        let ranges = json!(["10.0.0.0/8", "10.0.0.0"]);
        assert_eq!(asked("LoadBalancer", "loadBalancerSourceRanges", ranges), ["spec.loadBalancerSourceRanges[1]"]);
        let ranges = json!(["10.0.0.0/8"]);
        assert_eq!(asked("NodePort", "loadBalancerSourceRanges", ranges), ["spec.loadBalancerSourceRanges"]);
        assert_eq!(asked("LoadBalancer", "loadBalancerIP", json!("fd00::1")), ["spec.loadBalancerIP"]);
        assert_eq!(asked("LoadBalancer", "clusterIP", json!("None")), ["spec.clusterIPs[0]"]);
        assert_eq!(asked("LoadBalancer", "healthCheckNodePort", json!(30001)), ["spec.healthCheckNodePort"]);
    }

    #[test]
    fn an_address_does_not_change() {
        let changed = |from: &str, to: &str| {
            let mut causes = Vec::new();
            let service = |address: &str| json!({"spec": {"type": "ClusterIP", "clusterIP": address}});
            validate_service_update(&service(to), &service(from), &mut causes);
            causes.len()
        };
        assert_eq!((changed("10.192.3.1", "10.192.3.1"), changed("10.192.3.1", "")), (0, 0));
        assert_eq!((changed("10.192.3.1", "None"), changed("None", "10.192.3.1")), (1, 1));
    }
}
