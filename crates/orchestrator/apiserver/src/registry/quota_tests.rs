//! What quotas let in, and what they are told about themselves.

use super::{QUOTA, Refusal, charge, costs_otherwise, row, validate, validate_update};
use crate::registry::{Resource, find};
use serde_json::{Value, json};

fn pods() -> &'static Resource {
    find("", "v1", "pods").expect("pods")
}

fn pod(cpu: &str) -> Value {
    json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}})
}

fn quota(hard: Value, used: Value) -> Value {
    json!({"metadata": {"name": "q"}, "spec": {"hard": hard}, "status": {"hard": hard, "used": used}})
}

fn wrong(spec: Value) -> Vec<String> {
    let mut causes = Vec::new();
    validate(&json!({"spec": spec}), &mut causes);
    causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

#[test]
fn there_is_room_or_a_refusal_that_says_how_much_is_missing() {
    let quota = quota(json!({"requests.cpu": "1", "pods": "5"}), json!({"requests.cpu": "600m", "pods": "2"}));
    let charged = charge(&quota, pods(), &pod("400m"), None).expect("room").expect("it costs");
    assert_eq!(charged["status"]["used"], json!({"requests.cpu": "1", "pods": "3"}));
    let Err(Refusal::Full(why)) = charge(&quota, pods(), &pod("500m"), None) else { panic!("no room") };
    let start = "exceeded quota: q, requested: requests.cpu=500m, used: requests.cpu=600m, limited: requests.cpu=1; ";
    assert!(why.starts_with(start), "{why}");
    let silent = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
    let Err(Refusal::Full(why)) = charge(&quota, pods(), &silent, None) else { panic!("nobody knows how much") };
    assert!(why.starts_with("failed quota: q: must specify requests.cpu for: a,b; "), "{why}");
}

#[test]
fn what_has_not_been_counted_is_waited_for() {
    let new = quota(json!({"pods": "5"}), json!({}));
    assert!(matches!(charge(&new, pods(), &pod("1"), None), Err(Refusal::Uncounted(_))));
    let others = quota(json!({"secrets": "5"}), json!({}));
    assert_eq!(charge(&others, pods(), &pod("1"), None), Ok(None), "it has nothing to do with pods");
}

#[test]
fn growth_is_paid_for_and_nothing_else() {
    let claims = find("", "v1", "persistentvolumeclaims").expect("claims");
    let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
    let full = quota(json!({"requests.storage": "2Gi"}), json!({"requests.storage": "2Gi"}));
    assert!(!costs_otherwise(claims, &claim("1Gi"), Some(&claim("1024Mi"))));
    assert!(costs_otherwise(claims, &claim("2Gi"), Some(&claim("1Gi"))));
    assert!(matches!(charge(&full, claims, &claim("2Gi"), Some(&claim("1Gi"))), Err(Refusal::Full(_))));
    assert_eq!(charge(&full, claims, &claim("1Gi"), Some(&claim("2Gi"))), Ok(None), "less is always welcome");
    let events = find("", "v1", "events").expect("events");
    assert!(!costs_otherwise(events, &json!({}), None), "events are free");
}

#[test]
fn names_and_scopes_must_make_sense() {
    let hard = json!({"pods": "1", "count/deployments.apps": "2", "fast.storageclass.storage.k8s.io/requests.storage": "1Gi",
        "replicationcontrollers": "20", "services.loadbalancers": "2", "count/plans.example.com": "1"});
    assert_eq!(wrong(json!({"hard": hard})), Vec::<String>::new());
    for (name, why) in [
        ("podss", "must be a standard resource for quota"),
        ("count/deployments", "use count/deployments.apps"),
        ("count/pods.core", "use count/pods"),
        ("count/widgets.storage.k8s.io", "remove the entry"),
        ("count/events", "remove the entry"),
    ] {
        let said = wrong(json!({"hard": {name: "1"}}));
        assert!(
            said.len() == 1 && said[0].starts_with(&format!("spec.hard[{name}]: ")) && said[0].contains(why),
            "{said:?}"
        );
    }
    assert_eq!(wrong(json!({"hard": {"pods": "-1"}})).len(), 1);
    assert_eq!(wrong(json!({"hard": {"pods": "1"}, "scopes": ["BestEffort"]})).len(), 0);
    assert_eq!(wrong(json!({"hard": {"requests.cpu": "1"}, "scopes": ["BestEffort"]})).len(), 1);
    assert_eq!(wrong(json!({"hard": {"secrets": "1"}, "scopes": ["Terminating"]})).len(), 1);
    assert_eq!(wrong(json!({"hard": {}, "scopes": ["Terminating", "NotTerminating"]})).len(), 1);
    assert_eq!(wrong(json!({"hard": {}, "scopes": ["CrossNamespacePodAffinity"]})).len(), 1);
    let selected = |scope: &str, operator: &str, values: Value| {
        let one = json!({"scopeName": scope, "operator": operator, "values": values});
        wrong(json!({"hard": {"pods": "1"}, "scopeSelector": {"matchExpressions": [one]}})).len()
    };
    assert_eq!(selected("PriorityClass", "In", json!(["high"])), 0);
    assert_eq!(selected("PriorityClass", "In", json!([])), 1);
    assert_eq!(selected("PriorityClass", "Exists", json!(["high"])), 1);
    assert_eq!(selected("Terminating", "NotIn", json!(["high"])), 1);
    let mut causes = Vec::new();
    validate_update(&json!({"spec": {"scopes": ["Terminating"]}}), &json!({"spec": {}}), &mut causes);
    assert_eq!(causes.len(), 1);
}

#[test]
fn a_table_shows_how_full_it_is() {
    let quota = quota(json!({"pods": "5", "limits.cpu": "2", "requests.cpu": "1"}), json!({"pods": "2"}));
    let cells = row(&quota, jiff::Timestamp::UNIX_EPOCH);
    assert_eq!(cells[1..3], [json!("pods: 2/5, requests.cpu: 0/1"), json!("limits.cpu: 0/2")]);
    assert_eq!(QUOTA.columns[1].name, "Request");
}
