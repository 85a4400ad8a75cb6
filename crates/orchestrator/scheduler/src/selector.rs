//! Evaluates label selectors on pods, volumes and namespaces.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeSelectorRequirement, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;

use crate::affinity;

/// Whether the selector matches these labels. An empty selector matches everything.
pub(crate) fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    let equal = selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    equal
        && selector.match_expressions.iter().flatten().all(|one| {
            let (key, operator, values) = (one.key.clone(), one.operator.clone(), one.values.clone());
            affinity::holds(&NodeSelectorRequirement { key, operator, values }, labels)
        })
}

/// Whether the selector of one of `pod`'s constraints matches `other`. A missing selector matches nothing. For each key in
/// `same` that `pod` has, `other` must have the same value (`matchLabelKeys`).
pub(crate) fn means(selector: Option<&LabelSelector>, same: Option<&Vec<String>>, pod: &Pod, other: &Pod) -> bool {
    selector.is_some_and(|selector| selects(selector, other.labels()))
        && same.into_iter().flatten().all(|key| !pod.labels().contains_key(key) || is_same(key, pod, other))
}

/// Whether both pods have the label with one value.
pub(crate) fn is_same(key: &str, pod: &Pod, other: &Pod) -> bool {
    pod.labels().get(key).is_some_and(|value| other.labels().get(key) == Some(value))
}
