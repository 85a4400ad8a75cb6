//! What containers are given, and what is refused.

use super::{defaults, hold, validate};
use crate::registry::{Resource, find};
use serde_json::{Value, json};

fn range(item: Value) -> Value {
    let mut range = json!({"metadata": {"name": "r"}, "spec": {"limits": [item]}});
    defaults(&mut range);
    range
}

fn pod(containers: Value) -> Value {
    json!({"metadata": {"name": "p"}, "spec": {"containers": containers}})
}

fn pods() -> &'static Resource {
    find("", "v1", "pods").expect("pods")
}

fn refusal(item: Value, resources: Value) -> String {
    let mut pod = pod(json!([{"name": "a", "resources": resources}]));
    hold(pods(), &mut pod, &[range(item)]).expect_err("refused")
}

#[test]
fn containers_get_what_they_lack() {
    let item = json!({"type": "Container", "max": {"cpu": "2"}, "default": {"memory": "512Mi"},
        "defaultRequest": {"memory": "256Mi"}});
    let mut pod =
        pod(json!([{"name": "a"}, {"name": "b", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}}]));
    assert_eq!(hold(pods(), &mut pod, &[range(item)]), Ok(()));
    let resources = |at: usize| &pod["spec"]["containers"][at]["resources"];
    assert_eq!(
        resources(0),
        &json!({"requests": {"memory": "256Mi", "cpu": "2"}, "limits": {"memory": "512Mi", "cpu": "2"}})
    );
    assert_eq!(
        resources(1),
        &json!({"requests": {"cpu": "1", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "512Mi"}})
    );
    assert_eq!(
        pod["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu, memory request for container a; cpu, memory limit for container a; \
        memory request for container b; memory limit for container b"
    );
    let mut plain = json!({"spec": {"containers": [{"name": "a"}]}});
    assert_eq!(hold(pods(), &mut plain, &[]), Ok(()));
    assert_eq!(plain, json!({"spec": {"containers": [{"name": "a"}]}}), "without a range nothing is touched");
}

#[test]
fn refused_in_the_words_of_kubernetes() {
    let bounds = json!({"type": "Container", "min": {"memory": "100Mi"}, "max": {"memory": "1Gi"}});
    let both = |amount: &str| json!({"requests": {"memory": amount}, "limits": {"memory": amount}});
    assert_eq!(
        refusal(bounds.clone(), both("2Gi")),
        "maximum memory usage per Container is 1Gi, but limit is 2Gi; request what limitrange/r allows, or change it"
    );
    assert!(
        refusal(bounds, both("50Mi")).starts_with("minimum memory usage per Container is 100Mi, but request is 50Mi; ")
    );
    let ratio = json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}});
    assert!(
        refusal(ratio.clone(), json!({"requests": {"cpu": "500m"}, "limits": {"cpu": "1500m"}}))
            .starts_with("cpu max limit to request ratio per Container is 2, but provided ratio is 3.000000; ")
    );
    assert!(refusal(ratio, json!({"limits": {"cpu": "1"}})).contains("no request is specified or request is 0"));
}

#[test]
fn a_pod_is_held_to_what_all_its_containers_have() {
    let most = range(json!({"type": "Pod", "max": {"cpu": "1"}}));
    let of = |first: &str, second: Value| {
        let first = json!({"name": "a", "resources": {"requests": {"cpu": first}, "limits": {"cpu": first}}});
        hold(pods(), &mut pod(json!([first, {"name": "b", "resources": second}])), std::slice::from_ref(&most))
    };
    let half = json!({"requests": {"cpu": "500m"}, "limits": {"cpu": "500m"}});
    assert_eq!(of("500m", half.clone()), Ok(()));
    assert!(of("600m", half).is_err_and(|why| why.starts_with("maximum cpu usage per Pod is 1, but limit is 1100m; ")));
    assert!(of("500m", json!({})).is_err_and(|why| why.contains("No limit is specified")));
}

#[test]
fn claims_are_held_to_their_size() {
    let claims = find("", "v1", "persistentvolumeclaims").expect("claims");
    let sizes = range(json!({"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}));
    let of = |size: &str| {
        let mut claim = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        hold(claims, &mut claim, std::slice::from_ref(&sizes))
    };
    assert_eq!(of("2Gi"), Ok(()));
    assert!(of("3Gi").is_err_and(|why| why.contains("usage per PersistentVolumeClaim is 2Gi, but request is 3Gi")));
    assert!(of("1Mi").is_err());
}

#[test]
fn ranges_must_make_sense() {
    let wrong = |limits: Value| {
        let mut causes = Vec::new();
        validate(&json!({"spec": {"limits": limits}}), &mut causes);
        causes.into_iter().map(|cause| cause.field).collect::<Vec<_>>()
    };
    assert!(wrong(json!([{"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "1"}}])).is_empty());
    assert_eq!(
        wrong(json!([{"type": "Container", "min": {"cpu": "2"}, "max": {"cpu": "1"}}])),
        ["spec.limits[0].min[cpu]"]
    );
    assert_eq!(wrong(json!([{"type": "Pod", "default": {"cpu": "2"}}])), ["spec.limits[0].default"]);
    assert_eq!(wrong(json!([{"type": "PersistentVolumeClaim"}])), ["spec.limits[0].limits"]);
    assert_eq!(wrong(json!([{"type": "Image"}])), ["spec.limits[0].type"]);
    assert_eq!(wrong(json!([{"type": "Pod"}, {"type": "Pod"}])), ["spec.limits[1].type"]);
    let ratio = json!([{"type": "Container", "maxLimitRequestRatio": {"cpu": "500m"}}]);
    assert_eq!(wrong(ratio), ["spec.limits[0].maxLimitRequestRatio[cpu]"]);
}
