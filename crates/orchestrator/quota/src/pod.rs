//! A pod's quota usage, and the matching of quota scopes.

use crate::{Amounts, Kind, Quantity, add, amounts, list, text};
use serde_json::Value;

/// Resources whose amounts a quota may limit by their name alone, and by requests and limits.
const NATIVE: [&str; 3] = ["cpu", "ephemeral-storage", "memory"];

fn is_native(resource: &str) -> bool {
    NATIVE.contains(&resource) || resource.starts_with("hugepages-")
}

/// Whether a name in `spec.hard` is one of those that `cost` gives.
pub(crate) fn is_cost(name: &str) -> bool {
    if let Some(resource) = name.strip_prefix("requests.") {
        // What nodes have beyond the native resources has the name of its vendor.
        return is_native(resource) || resource.contains('/');
    }
    name == "pods" || is_native(name) || name.strip_prefix("limits.").is_some_and(|of| NATIVE.contains(&of))
}

/// A pod that has run to its end costs nothing of all this; only `count/pods` has it until it is deleted.
pub(crate) fn cost(pod: &Value) -> Amounts {
    if matches!(text(pod, "/status/phase"), "Succeeded" | "Failed") {
        return Amounts::new();
    }
    let mut cost = Amounts::from([("pods".to_owned(), Quantity::count(1))]);
    for (resource, amount) in total(pod, "requests") {
        cost.insert(format!("requests.{resource}"), amount);
        if is_native(&resource) {
            cost.insert(resource, amount);
        }
    }
    cost.extend(total(pod, "limits").into_iter().map(|(resource, amount)| (format!("limits.{resource}"), amount)));
    cost
}

/// The `requests` or `limits` of a pod as a whole: of its containers together, or of an init container with those that
/// stay beside it, whichever is more.
#[must_use]
pub fn total(pod: &Value, half: &str) -> Amounts {
    let own = |container: &Value| amounts(container, &format!("/resources/{half}"));
    let (mut staying, mut most) = (Amounts::new(), Amounts::new());
    for container in list(pod, "/spec/initContainers") {
        let mut now = staying.clone();
        add(&mut now, own(container));
        if container["restartPolicy"] == "Always" {
            staying.clone_from(&now);
        }
        raise(&mut most, now);
    }
    for container in list(pod, "/spec/containers") {
        add(&mut staying, own(container));
    }
    raise(&mut most, staying);
    let mut overhead = amounts(pod, "/spec/overhead");
    // Runtime overhead does not add a limit to a pod that has none.
    overhead.retain(|resource, _| half == "requests" || most.contains_key(resource));
    add(&mut most, overhead);
    most
}

fn raise(most: &mut Amounts, other: Amounts) {
    for (resource, amount) in other {
        let entry = most.entry(resource).or_insert(amount);
        *entry = amount.max(*entry);
    }
}

/// Whether an object is one of those that a quota is about. Scopes are about pods: a quota that has any limits nothing else.
#[must_use]
pub fn covers(quota: &Value, kind: Kind<'_>, object: &Value) -> bool {
    let is_pod = kind.is_core("pods");
    let mut named = list(quota, "/spec/scopes").iter().filter_map(Value::as_str);
    let mut selected = list(quota, "/spec/scopeSelector/matchExpressions").iter();
    named.all(|scope| is_pod && has(object, scope, "Exists", &[]))
        && selected
            .all(|one| is_pod && has(object, text(one, "/scopeName"), text(one, "/operator"), list(one, "/values")))
}

fn has(pod: &Value, scope: &str, operator: &str, values: &[Value]) -> bool {
    match scope {
        "Terminating" => has_deadline(pod),
        "NotTerminating" => !has_deadline(pod),
        "BestEffort" => is_best_effort(pod),
        "NotBestEffort" => !is_best_effort(pod),
        "PriorityClass" => {
            let class = text(pod, "/spec/priorityClassName");
            let named = values.iter().any(|value| value == class);
            match operator {
                "In" => named,
                "NotIn" => !named,
                "Exists" => !class.is_empty(),
                _ => class.is_empty(),
            }
        }
        _ => false,
    }
}

fn has_deadline(pod: &Value) -> bool {
    pod.pointer("/spec/activeDeadlineSeconds").is_some_and(Value::is_number)
}

/// Whether no container says anything of cpu or memory.
fn is_best_effort(pod: &Value) -> bool {
    let says = |half: &str| {
        let total = total(pod, half);
        total.contains_key("cpu") || total.contains_key("memory")
    };
    !says("requests") && !says("limits")
}

#[cfg(test)]
mod tests {
    use super::{Kind, cost, covers, total};
    use serde_json::{Value, json};

    const PODS: Kind<'_> = Kind { group: "", plural: "pods" };

    fn cpu(name: &str, amount: &str) -> Value {
        json!({"name": name, "resources": {"requests": {"cpu": amount}}})
    }

    #[test]
    fn an_init_container_counts_where_it_needs_more_than_all_others() {
        let total_of = |init: Value| {
            let pod = json!({"spec": {"initContainers": init, "containers": [cpu("a", "1"), cpu("b", "500m")]}});
            total(&pod, "requests")["cpu"].to_string()
        };
        assert_eq!(total_of(json!([])), "1500m");
        assert_eq!(total_of(json!([cpu("i", "1")])), "1500m");
        assert_eq!(total_of(json!([cpu("i", "2")])), "2");
        let mut staying = cpu("s", "1");
        staying["restartPolicy"] = json!("Always");
        assert_eq!(total_of(json!([staying])), "2500m", "it stays beside the others");
        assert_eq!(total_of(json!([staying, cpu("i", "2")])), "3", "and beside the next one");
    }

    #[test]
    fn a_pod_costs_until_it_has_ended() {
        let resources = json!({"requests": {"cpu": "1", "example.com/gpu": "2"}, "limits": {"memory": "1Gi"}});
        let mut pod = json!({"spec": {"containers": [{"name": "a", "resources": resources}]}});
        let names: Vec<String> = cost(&pod).into_keys().collect();
        assert_eq!(names, ["cpu", "limits.memory", "pods", "requests.cpu", "requests.example.com/gpu"]);
        pod["status"] = json!({"phase": "Succeeded"});
        assert!(cost(&pod).is_empty());
    }

    #[test]
    fn scopes_choose_pods() {
        let plain = json!({"spec": {"containers": [{"name": "a"}], "priorityClassName": "high"}});
        let busy = json!({"spec": {"containers": [cpu("a", "1")], "activeDeadlineSeconds": 5}});
        for (scope, plain_fits) in
            [("BestEffort", true), ("NotBestEffort", false), ("Terminating", false), ("NotTerminating", true)]
        {
            let quota = json!({"spec": {"scopes": [scope]}});
            assert_eq!(covers(&quota, PODS, &plain), plain_fits, "{scope}");
            assert_eq!(covers(&quota, PODS, &busy), !plain_fits, "{scope}");
            assert!(!covers(&quota, Kind { group: "", plural: "secrets" }, &json!({})), "{scope}");
        }
        for (operator, values, plain_fits) in [
            ("In", json!(["high"]), true),
            ("NotIn", json!(["high"]), false),
            ("Exists", json!([]), true),
            ("DoesNotExist", json!([]), false),
        ] {
            let selector = json!([{"scopeName": "PriorityClass", "operator": operator, "values": values}]);
            let quota = json!({"spec": {"scopeSelector": {"matchExpressions": selector}}});
            assert_eq!(covers(&quota, PODS, &plain), plain_fits, "{operator}");
            assert_eq!(covers(&quota, PODS, &busy), !plain_fits, "{operator}");
        }
    }
}
