//! LimitRanges: default resources for containers, and bounds for containers, pods and claims.

use super::columns::column;
use super::table::PLAIN;
use super::{Column, Resource};
use crate::error::Cause;
use crate::object::{child, list, map, metadata, name, text};
use crate::quantity::Quantity;
use cairn_quota::{Amounts, amounts, total};
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use std::collections::HashSet;

const CLAIM: &str = "PersistentVolumeClaim";
const TYPES: [&str; 3] = ["Container", CLAIM, "Pod"];
/// Where a pod tells what it was given.
const GIVEN: &str = "kubernetes.io/limit-ranger";
/// Amounts that may not be above others: each with its name in messages.
const ORDER: [[(&str, &str); 2]; 6] = [
    [("min", "min"), ("max", "max")],
    [("min", "min"), ("defaultRequest", "default request")],
    [("defaultRequest", "default request"), ("max", "max")],
    [("defaultRequest", "default request"), ("default", "default limit")],
    [("min", "min"), ("default", "default")],
    [("default", "default"), ("max", "max")],
];

pub(super) const LIMIT_RANGE: Resource = Resource {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    short_names: &["limits"],
    columns: COLUMNS,
    row,
    defaults,
    validate,
    ..PLAIN
};

const COLUMNS: &[Column] = &[column("Name"), Column { name: "Created At", of: "date", wide: false }];
fn row(range: &Value, _: Timestamp) -> Vec<Value> {
    vec![json!(name(range)), json!(text(range, "/metadata/creationTimestamp"))]
}

/// For containers, a missing default is taken from the maximum or minimum.
fn defaults(range: &mut Value) {
    let items = range.pointer_mut("/spec/limits").and_then(Value::as_array_mut);
    for item in items.into_iter().flatten().filter(|item| item["type"] == "Container") {
        for (to, from) in [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")] {
            if let Some(from) = item.get(from).and_then(Value::as_object).cloned() {
                fill(child(item, to), &from);
            }
        }
    }
}

/// Adds what is not there yet, and gives the names of that.
fn fill(amounts: &mut Map<String, Value>, from: &Map<String, Value>) -> Vec<String> {
    let lacking = from.iter().filter(|(name, _)| !amounts.contains_key(name.as_str()));
    let lacking: Vec<(String, Value)> = lacking.map(|(name, amount)| (name.clone(), amount.clone())).collect();
    let names = lacking.iter().map(|(name, _)| name.clone()).collect();
    amounts.extend(lacking);
    names
}

fn validate(range: &Value, causes: &mut Vec<Cause>) {
    let items = list(range, "/spec/limits");
    let mut seen = HashSet::new();
    for (at, item) in items.iter().enumerate() {
        let path = format!("spec.limits[{at}]");
        if !TYPES.iter().any(|known| item["type"] == *known) {
            causes.push(Cause::not_supported(format!("{path}.type"), &item["type"], &TYPES));
        }
        if !seen.insert(&item["type"]) {
            causes.push(Cause::duplicate(format!("{path}.type"), &item["type"]));
        }
        for field in ["default", "defaultRequest"] {
            if item["type"] != "Container" && map(item, &format!("/{field}")).is_some_and(|given| !given.is_empty()) {
                let why = format!("may not be specified when `type` is '{}'", text(item, "/type"));
                causes.push(Cause::forbidden(format!("{path}.{field}"), why));
            }
        }
        if item["type"] == CLAIM && ["/min/storage", "/max/storage"].iter().all(|at| item.pointer(at).is_none()) {
            let why = "either minimum or maximum storage value is required, but neither was provided";
            causes.push(Cause::required(format!("{path}.limits"), why));
        }
        validate_order(item, &path, causes);
    }
}

fn validate_order(item: &Value, path: &str, causes: &mut Vec<Cause>) {
    for [(lower, lower_name), (upper, upper_name)] in ORDER {
        let above = amounts(item, &format!("/{upper}"));
        for (resource, least) in amounts(item, &format!("/{lower}")) {
            if let Some(most) = above.get(&resource).filter(|most| least > **most) {
                let why = format!("{lower_name} value {least} is greater than {upper_name} value {most}");
                causes.push(Cause::invalid(format!("{path}.{lower}[{resource}]"), &json!(least.to_string()), why));
            }
        }
    }
    for (resource, ratio) in amounts(item, "/maxLimitRequestRatio") {
        if ratio < Quantity::count(1) {
            let path = format!("{path}.maxLimitRequestRatio[{resource}]");
            causes.push(Cause::invalid(path, &json!(ratio.to_string()), format!("ratio {ratio} is less than 1")));
        }
    }
}

/// Whether LimitRanges say anything of a kind.
pub(crate) fn is_limited(resource: &Resource) -> bool {
    resource.group.is_empty() && matches!(resource.kind, "Pod" | CLAIM)
}

/// Gives an object of a limited kind what its namespace's ranges have for it, and says where it breaks them.
pub(crate) fn hold(resource: &Resource, object: &mut Value, ranges: &[Value]) -> Result<(), String> {
    if resource.kind == "Pod" {
        complete(object, ranges);
    }
    let (mut broken, mut by) = (Vec::new(), Vec::new());
    for range in ranges {
        let before = broken.len();
        for item in list(range, "/spec/limits") {
            check(resource, object, item, &mut broken);
        }
        if broken.len() > before {
            by.push(format!("limitrange/{}", name(range)));
        }
    }
    let all = match broken.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    };
    Err(format!("{all}; request what {} allows, or change it", by.join(" and ")))
}

/// Containers get the defaults that they lack, and the pod says which.
fn complete(pod: &mut Value, ranges: &[Value]) {
    let mut given = Vec::new();
    for (group, called) in [("containers", "container"), ("initContainers", "init container")] {
        let containers = pod.pointer_mut(&format!("/spec/{group}")).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let own_name = text(container, "/name").to_owned();
            for (half, field, what) in [("requests", "defaultRequest", "request"), ("limits", "default", "limit")] {
                let mut names = Vec::new();
                for defaults in ranges.iter().flat_map(|range| list(range, "/spec/limits")) {
                    let defaults = map(defaults, &format!("/{field}")).filter(|defaults| !defaults.is_empty());
                    let Some(defaults) = defaults else { continue };
                    let slot = child(container, "resources").entry(half).or_insert_with(|| json!({}));
                    names.extend(slot.as_object_mut().map(|amounts| fill(amounts, defaults)).unwrap_or_default());
                }
                if !names.is_empty() {
                    names.sort_unstable();
                    given.push(format!("{} {what} for {called} {own_name}", names.join(", ")));
                }
            }
        }
    }
    if !given.is_empty() {
        let annotations = metadata(pod).entry("annotations").or_insert_with(|| json!({}));
        annotations[GIVEN] = json!(format!("LimitRanger plugin set: {}", given.join("; ")));
    }
}

fn check(resource: &Resource, object: &Value, item: &Value, broken: &mut Vec<String>) {
    let half = |of: &Value, half: &str| amounts(of, &format!("/resources/{half}"));
    match (resource.kind, text(item, "/type")) {
        ("Pod", "Container") => {
            for container in list(object, "/spec/containers").iter().chain(list(object, "/spec/initContainers")) {
                check_amounts(item, &half(container, "requests"), Some(&half(container, "limits")), broken);
            }
        }
        ("Pod", "Pod") => {
            check_amounts(item, &whole(object, "requests"), Some(&whole(object, "limits")), broken);
        }
        (CLAIM, CLAIM) => check_amounts(item, &half(&object["spec"], "requests"), None, broken),
        _ => {}
    }
}

/// What a pod asks for altogether; nothing is known of what one of its containers leaves open.
fn whole(pod: &Value, half: &str) -> Amounts {
    let mut total = total(pod, half);
    let containers = list(pod, "/spec/containers");
    total.retain(|resource, _| containers.iter().all(|one| one["resources"][half].get(resource.as_str()).is_some()));
    total
}

/// `limits` is `None` for what has no limit beside its request.
fn check_amounts(item: &Value, requests: &Amounts, limits: Option<&Amounts>, broken: &mut Vec<String>) {
    let of = text(item, "/type");
    let limit_of = |resource: &str| limits.and_then(|limits| limits.get(resource));
    for (resource, least) in amounts(item, "/min") {
        let rule = format!("minimum {resource} usage per {of} is {least}");
        match (requests.get(&resource), limit_of(&resource)) {
            (None, _) => broken.push(format!("{rule}.  No request is specified")),
            (Some(request), _) if *request < least => broken.push(format!("{rule}, but request is {request}")),
            (_, Some(limit)) if *limit < least => broken.push(format!("{rule}, but limit is {limit}")),
            _ => {}
        }
    }
    for (resource, most) in amounts(item, "/max") {
        let rule = format!("maximum {resource} usage per {of} is {most}");
        match (requests.get(&resource), limit_of(&resource)) {
            (_, None) if limits.is_some() => broken.push(format!("{rule}.  No limit is specified")),
            (None, None) => broken.push(format!("{rule}.  No request is specified")),
            (_, Some(limit)) if *limit > most => broken.push(format!("{rule}, but limit is {limit}")),
            (Some(request), _) if *request > most => broken.push(format!("{rule}, but request is {request}")),
            _ => {}
        }
    }
    for (resource, ratio) in amounts(item, "/maxLimitRequestRatio") {
        let rule = format!("{resource} max limit to request ratio per {of} is {ratio}");
        let positive = |amount: Option<&Quantity>| amount.copied().filter(Quantity::is_positive);
        match (positive(requests.get(&resource)), positive(limit_of(&resource))) {
            (None, _) => broken.push(format!("{rule}, but no request is specified or request is 0")),
            (_, None) => broken.push(format!("{rule}, but no limit is specified or limit is 0")),
            (Some(request), Some(limit)) if limit.times(request) > ratio.times(Quantity::count(1)) => {
                broken.push(format!("{rule}, but provided ratio is {:.6}", limit.times(request)));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
#[path = "limit_range_tests.rs"]
mod tests;
