//! API discovery, plain and aggregated: the groups, versions and kinds currently served.

use super::review::REVIEWS;
use super::usage;
use crate::http::respond::{self, Body};
use crate::registry::{Resource, Sub};
use http::Response;
use serde_json::{Value, json};
use std::cmp::Reverse;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const VERBS: [&str; 8] = ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

type Rows<'a> = &'a [&'static Resource];

/// Groups without stored objects: the reviews, then metrics. Metrics comes last because it also has `pods` and `nodes`, and
/// clients resolve an unqualified name to the first group that has it.
pub(super) fn answered() -> impl Iterator<Item = &'static str> {
    REVIEWS.iter().map(|(group, ..)| *group).chain([usage::GROUP])
}

/// Groups in the order of the rows, then those of which nothing is stored.
fn groups(rows: Rows<'_>) -> Vec<&'static str> {
    let mut groups: Vec<&'static str> = Vec::new();
    for group in rows.iter().map(|row| row.group).chain(answered()) {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    groups
}

/// The versions of a group, the preferred one first. Reviews have the one version v1.
fn versions(rows: Rows<'_>, group: &str) -> Vec<&'static str> {
    let reviews = REVIEWS.iter().filter(|(of, ..)| *of == group).map(|_| "v1");
    let usage = [usage::VERSION].into_iter().filter(|_| group == usage::GROUP);
    let own = rows.iter().filter(|row| row.group == group).map(|row| row.version);
    let mut versions: Vec<&'static str> = own.chain(reviews).chain(usage).collect();
    versions.sort_by_key(|version| (Reverse(rank(version)), *version));
    versions.dedup();
    versions
}

/// `v2` comes before `v1`, that before `v2beta1` and `v1alpha1`, and whatever else there may be last.
fn rank(version: &str) -> (u8, u32, u32) {
    let parse = || {
        let rest = version.strip_prefix('v')?;
        let (stage, major, minor) = match (rest.split_once("beta"), rest.split_once("alpha")) {
            (Some((major, minor)), _) => (2, major, minor),
            (_, Some((major, minor))) => (1, major, minor),
            _ => (3, rest, "0"),
        };
        Some((stage, major.parse().ok()?, minor.parse().ok()?))
    };
    parse().unwrap_or_default()
}

/// `GET /version`.
pub(super) fn version() -> Value {
    json!({"major": "1", "minor": "32", "gitVersion": format!("v1.32.0+cairn-{}", env!("CARGO_PKG_VERSION")), "gitCommit": "",
        "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z", "goVersion": "", "compiler": "rustc",
        "platform": "linux/amd64"})
}

/// Whether the client reads aggregated discovery in the version written here.
fn wants_aggregated(accept: &str) -> bool {
    accept.split(',').any(|wanted| {
        let parameters: Vec<&str> = wanted.split(';').map(str::trim).collect();
        ["g=apidiscovery.k8s.io", "v=v2", "as=APIGroupDiscoveryList"].iter().all(|part| parameters.contains(part))
    })
}

/// `GET /api`.
pub(super) fn core_versions(rows: Rows<'_>, accept: &str) -> Response<Body> {
    if wants_aggregated(accept) {
        return respond::json_as(AGGREGATED, &aggregated(rows, |group| group.is_empty()));
    }
    respond::json(200, &json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []}))
}

/// `GET /apis`.
pub(super) fn group_list(rows: Rows<'_>, accept: &str) -> Response<Body> {
    if wants_aggregated(accept) {
        return respond::json_as(AGGREGATED, &aggregated(rows, |group| !group.is_empty()));
    }
    let groups: Vec<Value> =
        groups(rows).into_iter().filter(|group| !group.is_empty()).map(|group| group_value(rows, group)).collect();
    respond::json(200, &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}))
}

/// `GET /apis/G`.
pub(super) fn group(rows: Rows<'_>, name: &str) -> Option<Value> {
    let found = groups(rows).into_iter().find(|group| !group.is_empty() && *group == name)?;
    let mut group = group_value(rows, found);
    group["kind"] = json!("APIGroup");
    group["apiVersion"] = json!("v1");
    Some(group)
}

fn group_value(rows: Rows<'_>, group: &str) -> Value {
    let version = |version: &str| json!({"groupVersion": format!("{group}/{version}"), "version": version});
    let versions: Vec<Value> = versions(rows, group).into_iter().map(version).collect();
    json!({"name": group, "versions": versions, "preferredVersion": versions[0]})
}

/// `GET /api/v1` and `/apis/G/V`.
pub(super) fn resources(rows: Rows<'_>, group: &str, version: &str) -> Option<Value> {
    if !versions(rows, group).contains(&version) {
        return None;
    }
    let mut list = Vec::new();
    for row in rows.iter().filter(|row| row.group == group && row.version == version) {
        list.push(
            json!({"name": row.plural, "singularName": row.singular, "namespaced": row.namespaced, "kind": row.kind,
            "verbs": VERBS, "shortNames": row.short_names, "categories": row.categories}),
        );
        for (name, (of, kind), verbs) in subresources(row) {
            let mut entry = json!({"name": format!("{}/{name}", row.plural), "singularName": "",
                "namespaced": row.namespaced, "kind": kind, "verbs": verbs});
            if of != row.group {
                entry["group"] = json!(of);
                entry["version"] = json!("v1");
            }
            list.push(entry);
        }
    }
    for (_, plural, kind, namespaced) in REVIEWS.iter().filter(|(of, ..)| *of == group) {
        list.push(json!({"name": plural, "singularName": plural.trim_end_matches('s'), "namespaced": namespaced,
            "kind": kind, "verbs": ["create"]}));
    }
    for (plural, kind, namespaced) in usage::KINDS.iter().filter(|_| group == usage::GROUP) {
        list.push(json!({"name": plural, "singularName": "", "namespaced": namespaced, "kind": kind,
            "verbs": ["get", "list"]}));
    }
    let group_version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    Some(json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": list}))
}

type Subresource = (&'static str, (&'static str, &'static str), Vec<&'static str>);

/// The name of each, the group and kind that it answers with, and its verbs.
fn subresources(row: &Resource) -> Vec<Subresource> {
    let answers = |sub: &Sub| (sub.name(), (sub.group(row), sub.kind(row)), sub.verbs().to_vec());
    let mut all: Vec<Subresource> = row.subs.iter().map(answers).collect();
    if row.status {
        all.push(("status", (row.group, row.kind), vec!["get", "patch", "update"]));
    }
    all
}

fn aggregated(rows: Rows<'_>, wanted: impl Fn(&str) -> bool) -> Value {
    let items: Vec<Value> = groups(rows)
        .into_iter()
        .filter(|group| wanted(group))
        .map(|group| {
            let versions = versions(rows, group).into_iter().map(|version| aggregated_version(rows, group, version));
            let versions: Vec<Value> = versions.collect();
            let metadata = if group.is_empty() { json!({}) } else { json!({"name": group}) };
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items})
}

fn aggregated_version(rows: Rows<'_>, group: &str, version: &str) -> Value {
    let own = rows.iter().filter(|row| row.group == group && row.version == version);
    let mut resources: Vec<Value> = own.map(|row| aggregated_resource(row)).collect();
    for (_, plural, kind, namespaced) in REVIEWS.iter().filter(|(of, ..)| *of == group) {
        resources.push(json!({"resource": plural, "responseKind": {"group": group, "version": version, "kind": kind},
            "scope": scope(*namespaced), "singularResource": plural.trim_end_matches('s'), "verbs": ["create"]}));
    }
    for (plural, kind, namespaced) in usage::KINDS.iter().filter(|_| group == usage::GROUP) {
        resources.push(json!({"resource": plural, "responseKind": {"group": group, "version": version, "kind": kind},
            "scope": scope(*namespaced), "singularResource": "", "verbs": ["get", "list"]}));
    }
    json!({"version": version, "freshness": "Current", "resources": resources})
}

fn scope(namespaced: bool) -> &'static str {
    if namespaced { "Namespaced" } else { "Cluster" }
}

fn aggregated_resource(row: &Resource) -> Value {
    // Kinds of other groups, as Scale, are all v1.
    let version = |group: &str| if group == row.group { row.version } else { "v1" };
    let kind = |(group, kind): (&str, &str)| json!({"group": group, "version": version(group), "kind": kind});
    let mut resource = json!({"resource": row.plural, "responseKind": kind((row.group, row.kind)),
        "scope": scope(row.namespaced), "singularResource": row.singular, "verbs": VERBS,
        "shortNames": row.short_names, "categories": row.categories});
    let subs = subresources(row);
    if !subs.is_empty() {
        let subs = subs
            .into_iter()
            .map(|(name, of, verbs)| json!({"subresource": name, "responseKind": kind(of), "verbs": verbs}));
        resource["subresources"] = subs.collect();
    }
    resource
}

#[cfg(test)]
mod tests {
    use super::{aggregated, group, rank, resources, wants_aggregated};
    use crate::registry::{Resource, TABLE};
    use serde_json::json;

    #[test]
    fn the_preferred_version_comes_first() {
        let mut versions = ["latest", "v1alpha3", "v1", "v2beta1", "v10", "v2"];
        versions.sort_by_key(|version| std::cmp::Reverse(rank(version)));
        assert_eq!(versions, ["v10", "v2", "v1", "v2beta1", "v1alpha3", "latest"]);
    }

    #[test]
    fn only_the_version_that_the_client_reads() {
        assert!(wants_aggregated(
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json"
        ));
        assert!(!wants_aggregated(
            "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json"
        ));
    }

    #[test]
    fn both_forms_say_the_same() {
        let rows: &Vec<&'static Resource> = &TABLE.iter().collect();
        let plain = resources(rows, "storage.k8s.io", "v1").expect("served");
        let names: Vec<&str> =
            plain["resources"].as_array().expect("list").iter().filter_map(|r| r["name"].as_str()).collect();
        assert!(names.contains(&"storageclasses") && names.contains(&"volumeattachments/status"), "{names:?}");
        assert!(
            resources(rows, "storage.k8s.io", "v1beta1").is_none() && resources(rows, "autoscaling", "v1").is_none()
        );
        let storage = group(rows, "storage.k8s.io").expect("served");
        assert_eq!(storage["preferredVersion"]["groupVersion"], "storage.k8s.io/v1");
        let usage = resources(rows, "metrics.k8s.io", "v1beta1").expect("served");
        assert_eq!(usage["resources"][1]["kind"], "PodMetrics");
        let usage = aggregated(rows, |group| group == "metrics.k8s.io");
        assert_eq!(usage["items"][0]["versions"][0]["version"], "v1beta1");
        let apps = resources(rows, "apps", "v1").expect("served");
        for name in ["deployments/scale", "replicasets/scale", "statefulsets/scale"] {
            let found = apps["resources"].as_array().expect("list").iter().find(|r| r["name"] == name);
            let scale = found.expect(name);
            assert_eq!((&scale["group"], &scale["kind"]), (&json!("autoscaling"), &json!("Scale")), "{name}");
        }
        // Whether it may evict pods, kubectl drain reads from here.
        let core = resources(rows, "", "v1").expect("served");
        let eviction = core["resources"].as_array().expect("list").iter().find(|r| r["name"] == "pods/eviction");
        let eviction = eviction.expect("served");
        let said = ["group", "version", "kind"].map(|field| eviction[field].as_str().unwrap_or_default());
        assert_eq!(said, ["policy", "v1", "Eviction"]);
        let core = aggregated(rows, |group| group.is_empty());
        let pods = core["items"][0]["versions"][0]["resources"]
            .as_array()
            .expect("list")
            .iter()
            .find(|r| r["resource"] == "pods");
        assert!(pods.is_some_and(|pods| {
            pods["subresources"].as_array().is_some_and(|subs| subs.iter().any(|s| s["subresource"] == "log"))
        }));
    }
}
