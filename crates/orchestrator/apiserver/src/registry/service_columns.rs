//! What `kubectl get` prints of Services and EndpointSlices.

use super::Column;
use super::columns::{age, column, or_none, or_unset, wide};
use crate::object::{list, map, name, text};
use jiff::Timestamp;
use serde_json::{Value, json};

pub(super) const SERVICE: &[Column] = &[
    column("Name"),
    column("Type"),
    column("Cluster-IP"),
    column("External-IP"),
    column("Port(s)"),
    column("Age"),
    wide("Selector"),
];
pub(super) fn service(object: &Value, now: Timestamp) -> Vec<Value> {
    let port = |port: &Value| {
        let (number, protocol) = (port["port"].as_i64().unwrap_or(0), text(port, "/protocol"));
        match port["nodePort"].as_i64().unwrap_or(0) {
            0 => format!("{number}/{protocol}"),
            node => format!("{number}:{node}/{protocol}"),
        }
    };
    let ports: Vec<String> = list(object, "/spec/ports").iter().map(port).collect();
    let selector = map(object, "/spec/selector").into_iter().flatten();
    let selector: Vec<String> =
        selector.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    let outside = match text(object, "/spec/type") {
        "LoadBalancer" => {
            let given = list(object, "/status/loadBalancer/ingress").iter();
            let places: Vec<&str> = given
                .map(|place| if place["ip"].is_string() { text(place, "/ip") } else { text(place, "/hostname") })
                .collect();
            if places.is_empty() { "<pending>".to_owned() } else { places.join(",") }
        }
        _ => text(object, "/spec/externalName").to_owned(),
    };
    vec![
        json!(name(object)),
        json!(text(object, "/spec/type")),
        or_none(text(object, "/spec/clusterIP")),
        or_none(&outside),
        or_none(&ports.join(",")),
        age(object, now),
        or_none(&selector.join(",")),
    ]
}

/// Addresses shown of a slice before the rest is only counted.
const SHOWN: usize = 3;

pub(super) const SLICE: &[Column] =
    &[column("Name"), column("AddressType"), column("Ports"), column("Endpoints"), column("Age")];
pub(super) fn slice(object: &Value, now: Timestamp) -> Vec<Value> {
    let ports = list(object, "/ports").iter().map(|port| port["port"].as_i64().unwrap_or(0).to_string());
    let endpoints = list(object, "/endpoints").iter().flat_map(|endpoint| list(endpoint, "/addresses"));
    let addresses: Vec<&str> = endpoints.filter_map(Value::as_str).collect();
    let mut shown = addresses.iter().take(SHOWN).copied().collect::<Vec<_>>().join(",");
    if addresses.len() > SHOWN {
        shown.push_str(&format!(" + {} more...", addresses.len() - SHOWN));
    }
    vec![
        json!(name(object)),
        json!(text(object, "/addressType")),
        or_unset(&ports.collect::<Vec<_>>().join(",")),
        or_unset(&shown),
        age(object, now),
    ]
}

#[cfg(test)]
mod tests {
    use super::{service, slice};
    use jiff::Timestamp;
    use serde_json::{Value, json};

    fn cells(row: fn(&Value, Timestamp) -> Vec<Value>, object: Value) -> String {
        let now = "2026-01-01T00:01:00Z".parse().expect("a time");
        row(&object, now).iter().map(|cell| cell.as_str().unwrap_or_default()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rows_say_where_to_knock() {
        let metadata = json!({"name": "hello", "creationTimestamp": "2026-01-01T00:00:00Z"});
        let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.7", "selector": {"app": "hello"}, "ports": [
            {"port": 80, "protocol": "TCP", "nodePort": 30080}, {"port": 53, "protocol": "UDP"}]});
        let shown = cells(service, json!({"metadata": metadata, "spec": spec}));
        assert_eq!(shown, "hello NodePort 10.96.0.7 <none> 80:30080/TCP,53/UDP 60s app=hello");
        let spec =
            json!({"type": "LoadBalancer", "clusterIP": "10.96.0.8", "ports": [{"port": 80, "protocol": "TCP"}]});
        let mut balanced = json!({"metadata": metadata, "spec": spec});
        assert_eq!(cells(service, balanced.clone()), "hello LoadBalancer 10.96.0.8 <pending> 80/TCP 60s <none>");
        balanced["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}});
        assert_eq!(cells(service, balanced), "hello LoadBalancer 10.96.0.8 192.0.2.7 80/TCP 60s <none>");
        let endpoint = |last: u8| json!({"addresses": [format!("10.88.0.{last}")]});
        let endpoints: Vec<Value> = (2..7).map(endpoint).collect();
        let object =
            json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints});
        assert_eq!(cells(slice, object), "hello IPv4 8080 10.88.0.2,10.88.0.3,10.88.0.4 + 2 more... 60s");
    }
}
