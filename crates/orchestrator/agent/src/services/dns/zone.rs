//! The cluster's DNS zone, built from its Services according to the Kubernetes DNS specification. No I/O.
//!
//! `SERVICE.NAMESPACE.svc.DOMAIN` resolves to the Service's address, or to its pods' addresses if it is headless. Under it
//! are the pods that have a hostname, and `_PORT._PROTOCOL` for SRV. Addresses have PTR records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use super::super::service_view::{Member, Port, Reach, Served, ServiceView};
use super::wire::{A, ANY, Data, Record, SRV};

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The name exists, possibly without records of the requested type.
    Records(Vec<Record>),
    /// The name is an alias for this one.
    Alias(String),
    /// The name does not exist.
    Unknown,
    /// The name is outside the cluster; forward the query.
    Foreign,
}

/// An immutable snapshot of the zone.
#[derive(Debug)]
pub(in crate::services) struct Zone {
    domain: String,
    services: BTreeMap<(String, String), Served>,
    namespaces: BTreeSet<String>,
    addresses: BTreeMap<Ipv4Addr, String>,
}

/// Whether a name is the domain or below it.
pub(super) fn is_below(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// What a pod is called below its Service: its hostname, or its address with dashes.
fn label(member: &Member) -> String {
    member.hostname.clone().unwrap_or_else(|| member.address.to_string().replace('.', "-"))
}

impl Zone {
    pub(in crate::services) fn new(service_view: ServiceView, domain: &str) -> Zone {
        let mut zone = Zone {
            domain: domain.to_owned(),
            services: BTreeMap::new(),
            namespaces: BTreeSet::new(),
            addresses: BTreeMap::new(),
        };
        for service in service_view.services {
            let own = zone.name_of(&service);
            match service.reach {
                Reach::Address(address) => drop(zone.addresses.insert(address, own)),
                Reach::Headless => {
                    for member in &service.members {
                        zone.addresses.entry(member.address).or_insert_with(|| format!("{}.{own}", label(member)));
                    }
                }
                Reach::Elsewhere(_) => {}
            }
            zone.namespaces.insert(service.namespace.clone());
            zone.services.insert((service.namespace.clone(), service.name.clone()), service);
        }
        zone
    }

    fn name_of(&self, service: &Served) -> String {
        format!("{}.{}.svc.{}", service.name, service.namespace, self.domain)
    }

    /// Looks a name up; it is in lower case, without a dot at the end.
    pub(super) fn find(&self, name: &str, kind: u16) -> Found {
        if let Some(reversed) = name.strip_suffix(".in-addr.arpa") {
            return self.reverse(name, reversed);
        }
        if !is_below(name, &self.domain) {
            return Found::Foreign;
        }
        let rest = name[..name.len() - self.domain.len()].trim_end_matches('.');
        let mut labels: Vec<&str> = rest.split('.').filter(|label| !label.is_empty()).collect();
        labels.reverse();
        match labels.as_slice() {
            [] | ["svc" | "pod"] => Found::Records(Vec::new()),
            ["svc" | "pod", namespace] if self.namespaces.contains(*namespace) => Found::Records(Vec::new()),
            ["pod", _, dashed] => match dashed.replace('-', ".").parse() {
                Ok(address) => only(name, [address], kind),
                Err(_) => Found::Unknown,
            },
            ["svc", namespace, service, below @ ..] => {
                match self.services.get(&((*namespace).to_owned(), (*service).to_owned())) {
                    Some(service) => self.within(service, below, name, kind),
                    None => Found::Unknown,
                }
            }
            _ => Found::Unknown,
        }
    }

    /// `below` are the labels before the Service's, the last first.
    fn within(&self, service: &Served, below: &[&str], name: &str, kind: u16) -> Found {
        match (&service.reach, below) {
            (Reach::Elsewhere(target), []) => Found::Alias(target.trim_end_matches('.').to_lowercase()),
            (_, []) if kind == SRV => Found::Records(self.servers(service, name, &service.ports)),
            (Reach::Address(address), []) => only(name, [*address], kind),
            (Reach::Headless, []) if service.members.is_empty() => Found::Unknown,
            (Reach::Headless, []) => only(name, service.members.iter().map(|member| member.address), kind),
            (_, [protocol, port]) if protocol.starts_with('_') && port.starts_with('_') => {
                let same = |one: &&Port| one.protocol == protocol[1..] && one.name == port[1..];
                match service.ports.iter().find(same) {
                    Some(_) if kind != SRV && kind != ANY => Found::Records(Vec::new()),
                    Some(port) => Found::Records(self.servers(service, name, std::slice::from_ref(port))),
                    None => Found::Unknown,
                }
            }
            (Reach::Headless, [hostname]) => {
                let own = service.members.iter().filter(|member| label(member) == *hostname);
                let addresses: Vec<Ipv4Addr> = own.map(|member| member.address).collect();
                if addresses.is_empty() { Found::Unknown } else { only(name, addresses, kind) }
            }
            _ => Found::Unknown,
        }
    }

    /// Where ports are served: by the Service itself, or by each of its pods.
    fn servers(&self, service: &Served, name: &str, ports: &[Port]) -> Vec<Record> {
        let own = self.name_of(service);
        let record = |port: u16, target: String| Record { name: name.to_owned(), data: Data::Server { port, target } };
        let mut records = Vec::new();
        for port in ports {
            if service.reach != Reach::Headless {
                records.push(record(port.port, own.clone()));
                continue;
            }
            for member in &service.members {
                let here = |target: &&SocketAddrV4| *target.ip() == member.address;
                if let Some(target) = port.inside.iter().find(here) {
                    records.push(record(target.port(), format!("{}.{own}", label(member))));
                }
            }
        }
        records
    }

    fn reverse(&self, name: &str, reversed: &str) -> Found {
        let mut parts: Vec<&str> = reversed.split('.').collect();
        parts.reverse();
        let owner = parts.join(".").parse().ok().and_then(|address: Ipv4Addr| self.addresses.get(&address));
        owner.map_or(Found::Foreign, |owner| {
            Found::Records(vec![Record { name: name.to_owned(), data: Data::Pointer(owner.clone()) }])
        })
    }
}

/// The addresses of a name, which has nothing else.
fn only(name: &str, addresses: impl IntoIterator<Item = Ipv4Addr>, kind: u16) -> Found {
    if kind != A && kind != ANY {
        return Found::Records(Vec::new());
    }
    let record = |address| Record { name: name.to_owned(), data: Data::Address(address) };
    Found::Records(addresses.into_iter().map(record).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::service_view::given::service_view;
    use super::*;

    fn zone() -> Zone {
        let pods = [("10.88.3.2", "db-0", "k", true), ("10.88.3.3", "", "k", true), ("10.88.3.4", "db-2", "k", false)];
        let ports = json!([{"name": "http", "port": 80}]);
        let all = service_view(&[
            ("hello", json!({"clusterIP": "10.96.0.7", "ports": ports}), &pods),
            ("db", json!({"clusterIP": "None", "ports": ports}), &pods),
            ("none", json!({"clusterIP": "None", "ports": ports}), &[]),
            ("away", json!({"type": "ExternalName", "externalName": "Example.org."}), &[]),
        ]);
        Zone::new(all, "cluster.local")
    }

    fn scenario(name: &str, kind: u16) -> String {
        let records = match zone().find(name, kind) {
            Found::Records(records) => records,
            other => return format!("{other:?}"),
        };
        let told = records.iter().map(|record| match &record.data {
            Data::Address(address) => address.to_string(),
            Data::Server { port, target } => format!("{port} {target}"),
            Data::Pointer(target) => target.clone(),
            other => format!("{other:?}"),
        });
        told.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn services_and_pods_have_names() {
        for (name, expected) in [
            ("hello.n.svc.cluster.local", "10.96.0.7"),
            ("db.n.svc.cluster.local", "10.88.3.2, 10.88.3.3"),
            ("db-0.db.n.svc.cluster.local", "10.88.3.2"),
            ("10-88-3-3.db.n.svc.cluster.local", "10.88.3.3"),
            ("10-88-3-9.n.pod.cluster.local", "10.88.3.9"),
            ("db-2.db.n.svc.cluster.local", "Unknown"),
            ("none.n.svc.cluster.local", "Unknown"),
            ("x.hello.n.svc.cluster.local", "Unknown"),
            ("hello.m.svc.cluster.local", "Unknown"),
            ("hello.n.svc.cluster.local.n.svc.cluster.local", "Unknown"),
            ("m.svc.cluster.local", "Unknown"),
            ("n.svc.cluster.local", ""),
            ("cluster.local", ""),
            ("away.n.svc.cluster.local", "Alias(\"example.org\")"),
            ("example.org", "Foreign"),
            ("notcluster.local", "Foreign"),
        ] {
            assert_eq!(scenario(name, A), expected, "{name}");
        }
        assert_eq!(scenario("hello.n.svc.cluster.local", 28), "", "the name is there, an address of six is not");
    }

    #[test]
    fn ports_are_found_by_name() {
        assert_eq!(scenario("_http._tcp.hello.n.svc.cluster.local", SRV), "80 hello.n.svc.cluster.local");
        let pods = "8080 db-0.db.n.svc.cluster.local, 8080 10-88-3-3.db.n.svc.cluster.local";
        assert_eq!(scenario("_http._tcp.db.n.svc.cluster.local", SRV), pods);
        assert_eq!(scenario("db.n.svc.cluster.local", SRV), pods);
        assert_eq!(scenario("_http._udp.hello.n.svc.cluster.local", SRV), "Unknown");
    }

    #[test]
    fn addresses_have_names() {
        assert_eq!(scenario("7.0.96.10.in-addr.arpa", 12), "hello.n.svc.cluster.local");
        assert_eq!(scenario("2.3.88.10.in-addr.arpa", 12), "db-0.db.n.svc.cluster.local");
        assert_eq!(scenario("1.1.1.1.in-addr.arpa", 12), "Foreign");
    }
}
