//! Evaluates label selectors and node selector terms.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;

/// One requirement of a label or node selector.
fn holds(operator: &str, values: &[String], actual: Option<&String>) -> bool {
    match (operator, actual) {
        ("In", actual) => actual.is_some_and(|value| values.contains(value)),
        ("NotIn", actual) => actual.is_none_or(|value| !values.contains(value)),
        ("Exists", actual) => actual.is_some(),
        ("DoesNotExist", actual) => actual.is_none(),
        ("Gt" | "Lt", Some(actual)) => {
            let (Ok(actual), Some(Ok(bound))) = (actual.parse::<i64>(), values.first().map(|v| v.parse::<i64>()))
            else {
                return false;
            };
            if operator == "Gt" { actual > bound } else { actual < bound }
        }
        _ => false,
    }
}

/// Whether a label selector selects an object with these labels.
pub(crate) fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    let equal = selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    equal
        && selector.match_expressions.iter().flatten().all(|requirement| {
            let values = requirement.values.as_deref().unwrap_or_default();
            holds(&requirement.operator, values, labels.get(&requirement.key))
        })
}

/// Whether a term of a node selector selects a node.
pub(crate) fn reaches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let labels = node.labels();
    let name = node.metadata.name.as_ref();
    let by_label = term.match_expressions.iter().flatten().all(|requirement| {
        let values = requirement.values.as_deref().unwrap_or_default();
        holds(&requirement.operator, values, labels.get(&requirement.key))
    });
    let by_field = term.match_fields.iter().flatten().all(|requirement| {
        let values = requirement.values.as_deref().unwrap_or_default();
        requirement.key == "metadata.name" && holds(&requirement.operator, values, name)
    });
    by_label && by_field
}
