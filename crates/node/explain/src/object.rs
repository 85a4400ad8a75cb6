//! Reads fields of untyped API objects by path. An absent field reads as empty, as in the API.

use serde_json::Value;

/// The text at a path (RFC 6901); empty where there is none.
#[must_use]
pub fn text<'a>(object: &'a Value, path: &str) -> &'a str {
    object.pointer(path).and_then(Value::as_str).unwrap_or_default()
}

/// The list at a path; empty where there is none.
pub(crate) fn list<'a>(object: &'a Value, path: &str) -> &'a [Value] {
    object.pointer(path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// `namespace/name`, or the name alone where it belongs to no namespace.
pub(crate) fn full_name(object: &Value) -> String {
    let (namespace, name) = (text(object, "/metadata/namespace"), text(object, "/metadata/name"));
    if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") }
}

/// A condition of an object's status.
pub(crate) fn condition<'a>(object: &'a Value, named: &str) -> Option<&'a Value> {
    list(object, "/status/conditions").iter().find(|condition| text(condition, "/type") == named)
}

/// The class that a claim names, if any. As in Kubernetes, the beta annotation takes precedence over the field.
#[must_use]
pub fn class_name(claim: &Value) -> Option<&str> {
    let annotated = claim.pointer("/metadata/annotations/volume.beta.kubernetes.io~1storage-class");
    annotated.or_else(|| claim.pointer("/spec/storageClassName")).and_then(Value::as_str)
}

/// The names of the claims that a pod uses, including those of its ephemeral volumes.
#[must_use]
pub fn claims_of(pod: &Value) -> Vec<String> {
    let own = |volume: &Value| format!("{}-{}", text(pod, "/metadata/name"), text(volume, "/name"));
    let claim = |volume: &Value| match text(volume, "/persistentVolumeClaim/claimName") {
        "" => volume.get("ephemeral").map(|_| own(volume)),
        name => Some(name.to_owned()),
    };
    list(pod, "/spec/volumes").iter().filter_map(claim).collect()
}

/// Whether a pod is in a terminal phase.
pub(crate) fn has_ended(pod: &Value) -> bool {
    matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
}
