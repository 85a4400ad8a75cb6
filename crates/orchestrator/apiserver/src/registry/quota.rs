//! ResourceQuotas: validation, columns, and charging for an object.
//!
//! `cairn-quota` computes an object's usage, for this module and for the quota controller.

use super::columns::{age, column};
use super::table::PLAIN;
use super::{Column, Resource, TABLE};
use crate::error::Cause;
use crate::object::{list, map, name, text};
use crate::quantity::Quantity;
use cairn_quota::{Amounts, Kind, amounts, limited};
use jiff::Timestamp;
use serde_json::{Value, json};

const SCOPES: [&str; 5] = ["BestEffort", "NotBestEffort", "NotTerminating", "PriorityClass", "Terminating"];
const OPPOSITES: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
/// What each container must specify if a quota limits it: the quota's name for it, `requests` or `limits`, and the resource.
const STATED: [(&str, &str, &str); 6] = [
    ("cpu", "requests", "cpu"),
    ("limits.cpu", "limits", "cpu"),
    ("limits.memory", "limits", "memory"),
    ("memory", "requests", "memory"),
    ("requests.cpu", "requests", "cpu"),
    ("requests.memory", "requests", "memory"),
];

pub(super) const QUOTA: Resource = Resource {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    status: true,
    columns: COLUMNS,
    row,
    on_create: |quota| quota["status"] = json!({}),
    validate,
    validate_update,
    ..PLAIN
};

const COLUMNS: &[Column] = &[column("Name"), column("Request"), column("Limit"), column("Age")];
fn row(quota: &Value, now: Timestamp) -> Vec<Value> {
    let (mut requests, mut limits) = (Vec::new(), Vec::new());
    let used = amounts(quota, "/status/used");
    for (name, hard) in amounts(quota, "/status/hard") {
        let shown = format!("{name}: {}/{hard}", of(&used, &name));
        if name.starts_with("limits.") { limits.push(shown) } else { requests.push(shown) }
    }
    vec![json!(name(quota)), json!(requests.join(", ")), json!(limits.join(", ")), age(quota, now)]
}

fn of(amounts: &Amounts, name: &str) -> Quantity {
    amounts.get(name).copied().unwrap_or(Quantity::ZERO)
}

fn kind(resource: &Resource) -> Kind<'static> {
    Kind { group: resource.group, plural: resource.plural }
}

/// Whether quotas may count a kind. Events expire by themselves and must never be rejected by a quota.
fn is_counted(resource: &Resource) -> bool {
    resource.namespaced && resource.ttl.is_none()
}

fn validate(quota: &Value, causes: &mut Vec<Cause>) {
    let scopes = validate_scopes(quota, causes);
    for (name, amount) in map(quota, "/spec/hard").into_iter().flatten() {
        let path = format!("spec.hard[{name}]");
        if amount.as_str().and_then(Quantity::parse).is_some_and(|amount| amount.is_negative()) {
            causes.push(Cause::invalid(path.clone(), amount, "must be greater than or equal to 0"));
        }
        match limited(name) {
            None => {
                let why = "must be a standard resource for quota, as pods, requests.cpu, requests.storage or \
                    count/deployments.apps";
                causes.push(Cause::invalid(path, &json!(name), why));
            }
            Some(kind) if name.starts_with("count/") => {
                if let Err(why) = check_counted(kind) {
                    causes.push(Cause::invalid(path, &json!(name), why));
                }
            }
            Some(_) => {}
        }
        let limits_pods = limited(name).is_some_and(|kind| kind.is_core("pods"));
        let only_counts = matches!(name.as_str(), "pods" | "count/pods");
        if !scopes.is_empty() && (!limits_pods || (scopes.contains(&"BestEffort") && !only_counts)) {
            let why = format!("unsupported scope applied to resource {name}");
            causes.push(Cause::invalid("spec.scopes", &json!(scopes), why));
        }
    }
}

/// A kind that is not served would never be counted, and its quota never be reached. Groups that the table does not have are
/// those of definitions, with which kinds come and go.
fn check_counted(asked: Kind<'_>) -> Result<(), String> {
    let mut counted = TABLE.iter().filter(|row| is_counted(row));
    let defined = asked.group.contains('.') && TABLE.iter().all(|row| row.group != asked.group);
    if defined || counted.clone().any(|row| kind(row) == asked) {
        return Ok(());
    }
    let near = counted.find(|row| row.plural == asked.plural);
    let advice = near.map_or("remove the entry".to_owned(), |row| format!("use {}", kind(row).counted_as()));
    Err(format!("this cluster has no such kind to count; {advice}"))
}

/// The names of all scopes, those of the selector too.
fn validate_scopes<'a>(quota: &'a Value, causes: &mut Vec<Cause>) -> Vec<&'a str> {
    let mut scopes = Vec::new();
    for scope in list(quota, "/spec/scopes") {
        if !SCOPES.iter().any(|known| scope == known) {
            causes.push(Cause::not_supported("spec.scopes", scope, &SCOPES));
        }
        scopes.extend(scope.as_str());
    }
    for (at, one) in list(quota, "/spec/scopeSelector/matchExpressions").iter().enumerate() {
        let path = format!("spec.scopeSelector.matchExpressions[{at}]");
        let (scope, operator) = (text(one, "/scopeName"), text(one, "/operator"));
        let has_values = !list(one, "/values").is_empty();
        if !SCOPES.contains(&scope) {
            causes.push(Cause::not_supported(format!("{path}.scopeName"), &one["scopeName"], &SCOPES));
        }
        match operator {
            "In" | "NotIn" | "DoesNotExist" if scope != "PriorityClass" => {
                let why = "must be 'Exists' for every scope but PriorityClass";
                causes.push(Cause::invalid(format!("{path}.operator"), &one["operator"], why));
            }
            "In" | "NotIn" if !has_values => {
                let why = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                causes.push(Cause::required(format!("{path}.values"), why));
            }
            "Exists" | "DoesNotExist" if has_values => {
                let why = "must be no value when `operator` is 'Exists' or 'DoesNotExist' for scope selector";
                causes.push(Cause::invalid(format!("{path}.values"), &one["values"], why));
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => {
                let operators = ["DoesNotExist", "Exists", "In", "NotIn"];
                causes.push(Cause::not_supported(format!("{path}.operator"), &one["operator"], &operators));
            }
        }
        scopes.push(scope);
    }
    if OPPOSITES.iter().any(|pair| pair.iter().all(|scope| scopes.contains(scope))) {
        causes.push(Cause::invalid("spec.scopes", &json!(scopes), "conflicting scopes"));
    }
    scopes
}

/// Scopes are immutable, because the usage was counted within them.
fn validate_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    for field in ["scopes", "scopeSelector"] {
        if new["spec"][field] != old["spec"][field] {
            causes.push(Cause::invalid(format!("spec.{field}"), &new["spec"][field], "field is immutable"));
        }
    }
}

/// Why a quota does not let an object in.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The quota would be exceeded, or the object's usage cannot be determined.
    Full(String),
    /// What its namespace uses has not been counted yet: soon it will be.
    Uncounted(String),
}

/// Whether a new object costs anything, or a changed one something else than before.
pub(crate) fn costs_otherwise(resource: &Resource, new: &Value, old: Option<&Value>) -> bool {
    let cost = |object| cairn_quota::cost(kind(resource), object);
    is_counted(resource) && old.is_none_or(|old| cost(new) != cost(old))
}

/// The quota as it is once it has paid for `new` in the place of `old`; `None` where that costs it nothing more.
pub(crate) fn charge(
    quota: &Value,
    resource: &Resource,
    new: &Value,
    old: Option<&Value>,
) -> Result<Option<Value>, Refusal> {
    let kind = kind(resource);
    if old.is_none() && kind.is_core("pods") && cairn_quota::covers(quota, kind, new) {
        check_stated(quota, new)?;
    }
    let paid = old.map(|old| cairn_quota::charge(quota, kind, old)).unwrap_or_default();
    let mut more = cairn_quota::charge(quota, kind, new);
    more.iter_mut().for_each(|(name, amount)| *amount = amount.minus(of(&paid, name)));
    more.retain(|_, amount| amount.is_positive());
    if more.is_empty() {
        return Ok(None);
    }
    let (hard, used) = (amounts(quota, "/spec/hard"), amounts(quota, "/status/used"));
    let unknown: Vec<&str> = more.keys().filter(|name| !used.contains_key(*name)).map(String::as_str).collect();
    if !unknown.is_empty() {
        return Err(Refusal::Uncounted(format!(
            "status unknown for quota: {}, resources: {}; the controllers compute the usage of a new quota: \
             check that they are running",
            name(quota),
            unknown.join(",")
        )));
    }
    let sum = |name: &str| of(&used, name).plus(of(&more, name));
    let exceeded: Vec<&str> = more.keys().map(String::as_str).filter(|name| sum(name) > of(&hard, name)).collect();
    if !exceeded.is_empty() {
        let shown = |amounts: &Amounts| {
            let each: Vec<String> = exceeded.iter().map(|name| format!("{name}={}", of(amounts, name))).collect();
            each.join(",")
        };
        return Err(Refusal::Full(format!(
            "exceeded quota: {own}, requested: {}, used: {}, limited: {}; request less, delete what is not needed, or raise \
            spec.hard of resourcequota/{own}",
            shown(&more),
            shown(&used),
            shown(&hard),
            own = name(quota)
        )));
    }
    let mut charged = quota.clone();
    for name in more.keys() {
        charged["status"]["used"][name.as_str()] = json!(sum(name).to_string());
    }
    Ok(Some(charged))
}

/// Rejects a container that does not specify a resource that the quota limits, since its usage would be unknown.
fn check_stated(quota: &Value, pod: &Value) -> Result<(), Refusal> {
    let containers = || list(pod, "/spec/containers").iter().chain(list(pod, "/spec/initContainers"));
    let mut missing = Vec::new();
    for (limit, half, resource) in STATED {
        if quota["spec"]["hard"].get(limit).is_none() {
            continue;
        }
        let silent = containers().filter(|container| container["resources"][half].get(resource).is_none());
        let silent: Vec<&str> = silent.map(|container| text(container, "/name")).collect();
        if !silent.is_empty() {
            missing.push(format!("{limit} for: {}", silent.join(",")));
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(Refusal::Full(format!(
        "failed quota: {}: must specify {}; set these in the pod, or add a LimitRange with defaults to the namespace",
        name(quota),
        missing.join("; ")
    )))
}

#[cfg(test)]
#[path = "quota_tests.rs"]
mod tests;
