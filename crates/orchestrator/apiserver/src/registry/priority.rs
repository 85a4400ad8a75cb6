//! PriorityClasses, and the admission step that sets a new pod's priority from its class.

use super::columns::{age, column, or_unset, typed};
use super::table::PLAIN;
use super::{Column, Deletion, Gate, Resource};
use crate::error::Cause;
use crate::object::{child, default, name, text};
use jiff::Timestamp;
use serde_json::{Value, json};

/// The classes that are always there, with their values and what they are for.
pub(crate) const SYSTEM: [(&str, i64, &str); 2] = [
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
];
/// What is above is for the system's own classes.
const HIGHEST: i64 = 1_000_000_000;
const PREEMPTS: &str = "PreemptLowerPriority";

pub(super) const CLASS: Resource = Resource {
    group: "scheduling.k8s.io",
    kind: "PriorityClass",
    plural: "priorityclasses",
    singular: "priorityclass",
    short_names: &["pc"],
    namespaced: false,
    generation: true,
    deletion: Deletion::Keeping(&[SYSTEM[0].0, SYSTEM[1].0]),
    gate: Gate::Priority,
    columns: COLUMNS,
    row,
    defaults: default_class,
    validate,
    validate_update,
    ..PLAIN
};

const COLUMNS: &[Column] = &[
    column("Name"),
    typed("Value", "integer"),
    typed("Global-Default", "boolean"),
    column("Age"),
    column("PreemptionPolicy"),
];
fn row(class: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        json!(name(class)),
        json!(value_of(class)),
        json!(is_default(class)),
        age(class, now),
        or_unset(text(class, "/preemptionPolicy")),
    ]
}

fn value_of(class: &Value) -> i64 {
    class["value"].as_i64().unwrap_or(0)
}

/// Whether it is for the pods that name no class.
pub(super) fn is_default(class: &Value) -> bool {
    class["globalDefault"] == true
}

fn default_class(class: &mut Value) {
    if let Some(class) = class.as_object_mut() {
        default(class, "preemptionPolicy", PREEMPTS);
    }
}

fn validate(class: &Value, causes: &mut Vec<Cause>) {
    let own = name(class);
    match SYSTEM.iter().find(|(system, ..)| *system == own) {
        Some((_, fixed, _)) if value_of(class) != *fixed || is_default(class) => {
            let why = format!("{own} is a system class: its value must be {fixed}, and it cannot be the default");
            causes.push(Cause::forbidden("metadata.name", why));
        }
        None if own.starts_with("system-") => {
            let why = "priority class names with 'system-' prefix are reserved for system use only";
            causes.push(Cause::forbidden("metadata.name", why));
        }
        None if value_of(class) > HIGHEST => {
            let why = format!("maximum allowed value of a user defined priority is {HIGHEST}");
            causes.push(Cause::forbidden("value", why));
        }
        _ => {}
    }
    let policies = [PREEMPTS, "Never"];
    if let Some(policy) = class.get("preemptionPolicy").filter(|p| !policies.contains(&p.as_str().unwrap_or_default()))
    {
        causes.push(Cause::not_supported("preemptionPolicy", policy, &policies));
    }
}

/// Value and preemption policy are immutable, because pods have copied them.
fn validate_update(new: &Value, old: &Value, causes: &mut Vec<Cause>) {
    for field in ["value", "preemptionPolicy"] {
        if new[field] != old[field] {
            let why = "may not be changed in an update: delete the class and create it again";
            causes.push(Cause::forbidden(field, why));
        }
    }
}

/// There is one default class.
pub(super) fn check_default(class: &Value, classes: &[Value]) -> Vec<Cause> {
    let other = classes.iter().find(|other| is_default(other) && name(other) != name(class));
    let other = other.filter(|_| is_default(class)).map(name);
    let why = |other: &str| format!("PriorityClass {other} is already marked as globalDefault: unset that first");
    other.map(|other| Cause::forbidden("globalDefault", why(other))).into_iter().collect()
}

/// Gives a new pod the priority and the preemption policy of its class: the one that it names, else the default class,
/// else none, which is 0. Its author sets neither.
pub(super) fn admit(pod: &mut Value, classes: &[Value]) -> Vec<Cause> {
    let named = text(pod, "/spec/priorityClassName").to_owned();
    let class = if named.is_empty() {
        // Two that were made default in the same moment: the lower one counts, as in Kubernetes.
        classes.iter().filter(|class| is_default(class)).min_by_key(|class| value_of(class))
    } else {
        classes.iter().find(|class| name(class) == named)
    };
    if class.is_none() && !named.is_empty() {
        let there = classes.iter().map(name).collect::<Vec<_>>().join(", ");
        let why = format!("no PriorityClass with this name was found; create it, or name one of these: {there}");
        return vec![Cause::invalid("spec.priorityClassName", &json!(named), why)];
    }
    let spec = child(pod, "spec");
    if let Some(class) = class {
        spec.insert("priorityClassName".to_owned(), json!(name(class)));
    }
    let (value, policy) = class.map_or((0, PREEMPTS), |class| (value_of(class), text(class, "/preemptionPolicy")));
    let mut causes = Vec::new();
    // Where the author said nothing there is the pod's own default by now.
    for (field, wanted, unsaid) in
        [("priority", json!(value), json!(0)), ("preemptionPolicy", json!(policy), json!(PREEMPTS))]
    {
        if let Some(given) = spec.get(field).filter(|given| **given != wanted && **given != unsaid) {
            let why = format!("the pod's PriorityClass sets this to {wanted}: remove the field, or name another class");
            causes.push(Cause::invalid(format!("spec.{field}"), given, why));
        }
        spec.insert(field.to_owned(), wanted);
    }
    causes
}

#[cfg(test)]
mod tests {
    use super::{admit, check_default, validate};
    use crate::error::Cause;
    use serde_json::{Value, json};

    fn class(name: &str, value: i64, policy: &str, default: bool) -> Value {
        json!({"metadata": {"name": name}, "value": value, "preemptionPolicy": policy, "globalDefault": default})
    }

    fn fields(causes: &[Cause]) -> Vec<&str> {
        causes.iter().map(|cause| cause.field.as_str()).collect()
    }

    #[test]
    fn a_pod_gets_what_its_class_says() {
        let classes = [
            class("urgent", 1000, "PreemptLowerPriority", false),
            class("patient", 500, "Never", false),
            class("usual", 10, "PreemptLowerPriority", true),
        ];
        for (named, given, known, expect) in [
            (json!("urgent"), 0, &classes[..], json!(["urgent", 1000, "PreemptLowerPriority"])),
            (json!("urgent"), 1000, &classes[..], json!(["urgent", 1000, "PreemptLowerPriority"])),
            (json!("patient"), 0, &classes[..], json!(["patient", 500, "Never"])),
            (json!(null), 0, &classes[..], json!(["usual", 10, "PreemptLowerPriority"])),
            (json!(null), 0, &classes[..2], json!([null, 0, "PreemptLowerPriority"])),
        ] {
            let mut pod = json!({"spec": {"priority": given, "preemptionPolicy": "PreemptLowerPriority"}});
            if named.is_string() {
                pod["spec"]["priorityClassName"] = named;
            }
            assert!(admit(&mut pod, known).is_empty());
            let spec = &pod["spec"];
            assert_eq!(json!([spec["priorityClassName"], spec["priority"], spec["preemptionPolicy"]]), expect);
        }
    }

    #[test]
    fn an_unknown_class_and_a_number_of_ones_own_are_refused() {
        let classes = [class("urgent", 1000, "PreemptLowerPriority", false)];
        let causes = admit(&mut json!({"spec": {"priorityClassName": "urgnt"}}), &classes);
        assert_eq!(fields(&causes), ["spec.priorityClassName"]);
        assert!(causes[0].message.ends_with("name one of these: urgent"), "{causes:?}");
        let causes = admit(&mut json!({"spec": {"priorityClassName": "urgent", "priority": 7}}), &classes);
        assert_eq!(fields(&causes), ["spec.priority"]);
        assert_eq!(fields(&admit(&mut json!({"spec": {"preemptionPolicy": "Never"}}), &[])), ["spec.preemptionPolicy"]);
    }

    #[test]
    fn names_and_values_have_their_bounds() {
        let policy = "PreemptLowerPriority";
        for (class, expect) in [
            (class("urgent", 1_000_000_000, policy, true), vec![]),
            (class("urgent", 1_000_000_001, policy, false), vec!["value"]),
            (class("urgent", -5, "Sometimes", false), vec!["preemptionPolicy"]),
            (class("system-mine", 5, policy, false), vec!["metadata.name"]),
            (class("system-node-critical", 2_000_001_000, policy, false), vec![]),
            (class("system-node-critical", 5, policy, false), vec!["metadata.name"]),
        ] {
            let mut causes = Vec::new();
            validate(&class, &mut causes);
            assert_eq!(fields(&causes), expect, "{class}");
        }
    }

    #[test]
    fn there_is_one_default() {
        let usual = class("usual", 10, "Never", true);
        assert!(check_default(&usual, std::slice::from_ref(&usual)).is_empty(), "itself is no other");
        let second = class("second", 1, "Never", true);
        assert_eq!(fields(&check_default(&second, std::slice::from_ref(&usual))), ["globalDefault"]);
        assert!(check_default(&class("third", 1, "Never", false), &[usual]).is_empty());
    }
}
