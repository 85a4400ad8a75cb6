//! Computes the quota usage of objects, by ResourceQuota resource name: `pods`, `requests.cpu`, `count/jobs.batch`.
//!
//! Shared by the API server, which charges a quota on admission, and the controller that recomputes usage. Objects are JSON
//! as in the API. No I/O, state or clock.

#![forbid(unsafe_code)]

mod pod;

pub use cairn_quantity::Quantity;
pub use pod::{covers, total};

use serde_json::Value;
use std::collections::BTreeMap;

/// Amounts by name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Core kinds that quotas count by their plural alone.
const PLAIN: [&str; 4] = ["configmaps", "replicationcontrollers", "resourcequotas", "secrets"];
/// What follows the name of a storage class in the names that limit its claims.
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";

/// A kind, as the paths of the API name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind<'a> {
    /// Empty for core.
    pub group: &'a str,
    /// `pods`, `jobs`.
    pub plural: &'a str,
}

impl Kind<'_> {
    /// Whether it is this kind of the core group.
    #[must_use]
    pub fn is_core(self, plural: &str) -> bool {
        self.group.is_empty() && self.plural == plural
    }

    /// `count/pods`, `count/jobs.batch`.
    #[must_use]
    pub fn counted_as(self) -> String {
        let Kind { group, plural } = self;
        if group.is_empty() { format!("count/{plural}") } else { format!("count/{plural}.{group}") }
    }

    /// Whether its objects cost different amounts. Of all others it is enough to know how many there are.
    #[must_use]
    pub fn is_weighed(self) -> bool {
        ["pods", "persistentvolumeclaims", "services"].into_iter().any(|plural| self.is_core(plural))
    }
}

/// The kind that a name in `spec.hard` limits; `None` for a name that limits nothing.
#[must_use]
pub fn limited(name: &str) -> Option<Kind<'_>> {
    if let Some(counted) = name.strip_prefix("count/") {
        let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
        return Some(Kind { group, plural }).filter(|_| !plural.is_empty());
    }
    let plural = match name {
        "services" | "services.nodeports" | "services.loadbalancers" => "services",
        "persistentvolumeclaims" | "requests.storage" => "persistentvolumeclaims",
        _ if PLAIN.contains(&name) => name,
        _ if pod::is_cost(name) => "pods",
        _ => match name.split_once(OF_CLASS) {
            Some((class, "persistentvolumeclaims" | "requests.storage")) if !class.is_empty() => {
                "persistentvolumeclaims"
            }
            _ => return None,
        },
    };
    Some(Kind { group: "", plural })
}

/// What an object costs, by every name that a quota can have for it.
#[must_use]
pub fn cost(kind: Kind<'_>, object: &Value) -> Amounts {
    let one = Quantity::count(1);
    let mut cost = Amounts::from([(kind.counted_as(), one)]);
    match kind.plural {
        _ if !kind.group.is_empty() => {}
        "pods" => cost.extend(pod::cost(object)),
        "persistentvolumeclaims" => cost.extend(claim(object)),
        "services" => cost.extend(service(object)),
        plural if PLAIN.contains(&plural) => {
            cost.insert(plural.to_owned(), one);
        }
        _ => {}
    }
    cost
}

/// A claim costs what it asks for, or what it has already been given if that is more.
fn claim(claim: &Value) -> Amounts {
    let one = Quantity::count(1);
    let amount = |pointer| Quantity::parse(text(claim, pointer));
    let size = amount("/spec/resources/requests/storage").max(amount("/status/allocatedResources/storage"));
    let size = size.unwrap_or(Quantity::ZERO);
    let mut cost = Amounts::from([("persistentvolumeclaims".to_owned(), one), ("requests.storage".to_owned(), size)]);
    // The annotation takes precedence even when it is empty.
    let annotated = claim.pointer("/metadata/annotations/volume.beta.kubernetes.io~1storage-class");
    let class = annotated.and_then(Value::as_str).unwrap_or_else(|| text(claim, "/spec/storageClassName"));
    if !class.is_empty() {
        cost.insert(format!("{class}{OF_CLASS}persistentvolumeclaims"), one);
        cost.insert(format!("{class}{OF_CLASS}requests.storage"), size);
    }
    cost
}

fn service(service: &Value) -> Amounts {
    let open = list(service, "/spec/ports").iter().filter(|port| port["nodePort"].as_i64().is_some_and(|at| at > 0));
    let open = u32::try_from(open.count()).unwrap_or(u32::MAX);
    let balanced = text(service, "/spec/type") == "LoadBalancer";
    Amounts::from([
        ("services".to_owned(), Quantity::count(1)),
        ("services.nodeports".to_owned(), Quantity::count(open)),
        ("services.loadbalancers".to_owned(), Quantity::count(balanced.into())),
    ])
}

/// The part of an object's cost that a quota limits. Empty if the quota's scopes exclude the object.
#[must_use]
pub fn charge(quota: &Value, kind: Kind<'_>, object: &Value) -> Amounts {
    if !covers(quota, kind, object) {
        return Amounts::new();
    }
    let mut cost = cost(kind, object);
    cost.retain(|name, _| quota["spec"]["hard"].get(name.as_str()).is_some());
    cost
}

/// The total charge of these objects, for each resource that the quota limits.
#[must_use]
pub fn used<'a>(quota: &Value, objects: impl IntoIterator<Item = (Kind<'a>, &'a Value)>) -> Amounts {
    let mut sum: Amounts = amounts(quota, "/spec/hard").into_keys().map(|name| (name, Quantity::ZERO)).collect();
    for (kind, object) in objects {
        add(&mut sum, charge(quota, kind, object));
    }
    sum
}

/// The amounts that are written at `pointer` (RFC 6901).
#[must_use]
pub fn amounts(object: &Value, pointer: &str) -> Amounts {
    let written = object.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
    written.filter_map(|(name, amount)| Some((name.clone(), Quantity::parse(amount.as_str()?)?))).collect()
}

fn add(sum: &mut Amounts, more: Amounts) {
    for (name, amount) in more {
        let entry = sum.entry(name).or_insert(Quantity::ZERO);
        *entry = entry.plus(amount);
    }
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn list<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::{Amounts, Kind, charge, cost, limited, used};
    use serde_json::{Value, json};

    const PODS: Kind<'_> = Kind { group: "", plural: "pods" };
    const CLAIMS: Kind<'_> = Kind { group: "", plural: "persistentvolumeclaims" };

    fn shown(amounts: &Amounts) -> String {
        amounts.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn every_name_limits_a_kind_or_nothing() {
        for (name, plural) in [
            ("pods", "pods"),
            ("cpu", "pods"),
            ("requests.memory", "pods"),
            ("limits.cpu", "pods"),
            ("requests.example.com/gpu", "pods"),
            ("hugepages-2Mi", "pods"),
            ("requests.storage", "persistentvolumeclaims"),
            ("fast.storageclass.storage.k8s.io/requests.storage", "persistentvolumeclaims"),
            ("services.nodeports", "services"),
            ("secrets", "secrets"),
            ("count/pods", "pods"),
        ] {
            assert_eq!(limited(name), Some(Kind { group: "", plural }), "{name}");
        }
        assert_eq!(limited("count/jobs.batch"), Some(Kind { group: "batch", plural: "jobs" }));
        assert_eq!(
            limited("count/leases.coordination.k8s.io"),
            Some(Kind { group: "coordination.k8s.io", plural: "leases" })
        );
        for name in ["", "cpus", "count/", "limits.storage", "requests.", "fast.storageclass.storage.k8s.io/pods"] {
            assert_eq!(limited(name), None, "{name}");
        }
    }

    #[test]
    fn claims_and_services() {
        let claim = json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
        assert_eq!(
            shown(&cost(CLAIMS, &claim)),
            "count/persistentvolumeclaims=1 fast.storageclass.storage.k8s.io/persistentvolumeclaims=1 \
            fast.storageclass.storage.k8s.io/requests.storage=1Gi persistentvolumeclaims=1 requests.storage=1Gi"
        );
        for (annotated, charged) in [("slow", Some("slow")), ("", None)] {
            let mut claim = claim.clone();
            claim["metadata"] = json!({"annotations": {"volume.beta.kubernetes.io/storage-class": annotated}});
            let cost = cost(CLAIMS, &claim);
            assert_eq!(cost.keys().find_map(|name| Some(name.split_once(super::OF_CLASS)?.0)), charged);
        }
        let services = Kind { group: "", plural: "services" };
        let service = json!({"spec": {"type": "NodePort", "ports": [{"port": 1, "nodePort": 30000}, {"port": 2}]}});
        assert_eq!(
            shown(&cost(services, &service)),
            "count/services=1 services=1 services.loadbalancers=0 services.nodeports=1"
        );
        let jobs = Kind { group: "batch", plural: "jobs" };
        assert_eq!(shown(&cost(jobs, &Value::Null)), "count/jobs.batch=1");
    }

    #[test]
    fn a_quota_pays_for_what_it_limits() {
        let pod = |cpu: &str| json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu}}}]}});
        let quota = json!({"spec": {"hard": {"pods": "4", "requests.cpu": "2", "secrets": "1"}}});
        assert_eq!(shown(&charge(&quota, PODS, &pod("500m"))), "pods=1 requests.cpu=500m");
        let (one, other) = (pod("500m"), pod("2"));
        assert_eq!(shown(&used(&quota, [(PODS, &one), (PODS, &other)])), "pods=2 requests.cpu=2500m secrets=0");
    }
}
