//! Rejects at admission the pod fields that the node would otherwise fail on or silently ignore.

use crate::error::Cause;
use crate::object::{list, text};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const PROBES: [&str; 3] = ["livenessProbe", "readinessProbe", "startupProbe"];
const HOST_PATHS: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
/// What the downward API tells in a variable, and in a file.
const IN_VARIABLES: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const IN_FILES: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
const UNSUPPORTED: &str = "not supported by this cluster's nodes: remove the field";

pub(super) fn validate(spec: &Value, causes: &mut Vec<Cause>) {
    for field in
        ["ephemeralContainers", "resourceClaims", "resources"].into_iter().filter(|field| says_something(&spec[field]))
    {
        causes.push(Cause::forbidden(format!("spec.{field}"), UNSUPPORTED));
    }
    for (field, value) in [("hostUsers", false), ("setHostnameAsFQDN", true)] {
        if spec[field] == value {
            causes.push(Cause::forbidden(format!("spec.{field}"), UNSUPPORTED));
        }
    }
    if !spec["schedulingGates"][0].is_null() && spec["nodeName"].as_str().is_some_and(|name| !name.is_empty()) {
        causes.push(Cause::forbidden("spec.nodeName", "cannot be set while the pod has scheduling gates"));
    }
    security(&spec["securityContext"], "spec.securityContext", causes);
    for (path, one) in each(spec, "spec", "volumes") {
        volume(one, &path, causes);
    }
    for (path, one) in each(spec, "spec", "initContainers") {
        one_of(one, &path, "restartPolicy", &["Always"], causes);
        let of_lasting = PROBES.into_iter().chain(["lifecycle"]).filter(|field| one.get(field).is_some());
        for field in of_lasting.filter(|_| one["restartPolicy"] != "Always") {
            let why = "may not be set for init containers without restartPolicy=Always";
            causes.push(Cause::forbidden(format!("{path}.{field}"), why));
        }
        container(one, &path, causes);
    }
    for (path, one) in each(spec, "spec", "containers") {
        if one.get("restartPolicy").is_some() {
            causes.push(Cause::forbidden(format!("{path}.restartPolicy"), "may not be set for non-init containers"));
        }
        container(one, &path, causes);
    }
}

fn volume(volume: &Value, path: &str, causes: &mut Vec<Cause>) {
    one_of(volume, path, "hostPath.type", HOST_PATHS, causes);
    for (path, item) in each(volume, path, "downwardAPI.items") {
        field_reference(item, &path, IN_FILES, causes);
    }
    if volume.get("ephemeral").is_some_and(|source| source.get("volumeClaimTemplate").is_none()) {
        causes.push(Cause::required(format!("{path}.ephemeral.volumeClaimTemplate"), ""));
    }
}

fn container(container: &Value, path: &str, causes: &mut Vec<Cause>) {
    security(&container["securityContext"], &format!("{path}.securityContext"), causes);
    one_of(container, path, "terminationMessagePolicy", &["FallbackToLogsOnError", "File"], causes);
    handlers(container, path, causes);
    resources(container, path, causes);
    for (path, variable) in each(container, path, "env") {
        let Some(source) = variable.get("valueFrom") else { continue };
        let path = format!("{path}.valueFrom");
        field_reference(source, &path, IN_VARIABLES, causes);
        if source.as_object().is_some_and(|sources| sources.len() != 1) {
            let why = "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`";
            causes.push(Cause::invalid(path, &json!(""), why));
        }
    }
    for (path, mount) in each(container, path, "volumeMounts") {
        one_of(mount, &path, "mountPropagation", &["Bidirectional", "HostToContainer", "None"], causes);
        one_of(mount, &path, "recursiveReadOnly", &["Disabled", "IfPossible"], causes);
        if mount["mountPropagation"] == "Bidirectional" && container["securityContext"]["privileged"] != true {
            let why = "Bidirectional mount propagation is available only to privileged containers";
            causes.push(Cause::forbidden(format!("{path}.mountPropagation"), why));
        }
    }
    let mut names = BTreeSet::new();
    for (path, port) in each(container, path, "ports") {
        between(port, &path, "hostPort", (0, 65535), causes);
        if port["name"].as_str().is_some_and(|name| !name.is_empty() && !names.insert(name)) {
            causes.push(Cause::duplicate(format!("{path}.name"), &port["name"]));
        }
    }
}

fn handlers(container: &Value, path: &str, causes: &mut Vec<Cause>) {
    for field in PROBES.into_iter().chain(["lifecycle.postStart", "lifecycle.preStop"]) {
        let Some(handler) = container.pointer(&pointer(field)) else { continue };
        let path = format!("{path}.{field}");
        if !PROBES.contains(&field) && !says_something(handler) {
            causes.push(Cause::required(&path, "must specify a handler type"));
        }
        one_of(handler, &path, "httpGet.scheme", &["HTTP", "HTTPS"], causes);
        for (action, needed) in [("exec", "command"), ("httpGet", "port"), ("tcpSocket", "port"), ("grpc", "port")] {
            between(handler, &path, &format!("{action}.port"), (1, 65535), causes);
            if handler.get(action).is_some_and(|given| !says_something(&given[needed])) {
                causes.push(Cause::required(format!("{path}.{action}.{needed}"), ""));
            }
        }
    }
}

fn resources(container: &Value, path: &str, causes: &mut Vec<Cause>) {
    for half in ["limits", "requests"] {
        for (name, _) in container["resources"][half].as_object().into_iter().flatten() {
            let standard =
                matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
            if !standard && !name.contains('/') {
                let why = "must be a standard resource type or fully qualified";
                causes.push(Cause::invalid(format!("{path}.resources.{half}[{name}]"), &json!(name), why));
            }
        }
    }
}

/// Validates a pod's or container's security context. Rejecting a protection is better than silently not providing it.
fn security(context: &Value, path: &str, causes: &mut Vec<Cause>) {
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        between(context, path, field, (0, i32::MAX.into()), causes);
    }
    one_of(context, path, "seccompProfile.type", &["Localhost", "RuntimeDefault", "Unconfined"], causes);
    one_of(context, path, "appArmorProfile.type", &["RuntimeDefault"], causes);
    one_of(context, path, "procMount", &["Default"], causes);
    one_of(context, path, "supplementalGroupsPolicy", &["Merge"], causes);
    // The type `spc_t` asks for no confinement, which every node provides. Cairn's own chart sets it.
    if says_something(&context["seLinuxOptions"]) && context["seLinuxOptions"] != json!({"type": "spc_t"}) {
        causes.push(Cause::forbidden(format!("{path}.seLinuxOptions"), UNSUPPORTED));
    }
    if context["privileged"] == true && context["allowPrivilegeEscalation"] == false {
        let why = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
        causes.push(Cause::invalid(path, context, why));
    }
}

fn field_reference(source: &Value, path: &str, told: &[&str], causes: &mut Vec<Cause>) {
    let entry = text(source, "/fieldRef/fieldPath").strip_suffix("']").and_then(|rest| rest.split_once("['"));
    if !matches!(entry, Some(("metadata.labels" | "metadata.annotations", _))) {
        one_of(source, path, "fieldRef.fieldPath", told, causes);
    }
}

fn one_of(object: &Value, path: &str, field: &str, allowed: &[&str], causes: &mut Vec<Cause>) {
    let given = object.pointer(&pointer(field));
    if let Some(value) = given.filter(|value| value.as_str().is_some_and(|word| !allowed.contains(&word))) {
        causes.push(Cause::not_supported(format!("{path}.{field}"), value, allowed));
    }
}

fn between(object: &Value, path: &str, field: &str, (least, most): (i64, i64), causes: &mut Vec<Cause>) {
    let given = object.pointer(&pointer(field)).and_then(Value::as_i64);
    if let Some(number) = given.filter(|number| !(least..=most).contains(number)) {
        let why = format!("must be between {least} and {most}, inclusive");
        causes.push(Cause::invalid(format!("{path}.{field}"), &json!(number), why));
    }
}

/// The items of a list, each with its path.
fn each<'a>(object: &'a Value, path: &str, field: &str) -> Vec<(String, &'a Value)> {
    list(object, &pointer(field)).iter().enumerate().map(|(at, item)| (format!("{path}.{field}[{at}]"), item)).collect()
}

fn pointer(field: &str) -> String {
    format!("/{}", field.replace('.', "/"))
}

fn says_something(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    fn refused(spec: &Value) -> Vec<String> {
        let mut causes = Vec::new();
        super::validate(spec, &mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn a_containers_mistakes_are_named() {
        let told = |path: &str| json!({"env": [{"valueFrom": {"fieldRef": {"fieldPath": path}}}]});
        assert!(refused(&json!({"containers": [told("metadata.labels['a']"), told("status.podIP")]})).is_empty());
        for (container, field) in [
            (told("metadata.nam"), "env[0].valueFrom.fieldRef.fieldPath"),
            (json!({"env": [{"valueFrom": {}}]}), "env[0].valueFrom"),
            (json!({"livenessProbe": {"httpGet": {}}}), "livenessProbe.httpGet.port"),
            (json!({"startupProbe": {"tcpSocket": {"port": 0}}}), "startupProbe.tcpSocket.port"),
            (json!({"lifecycle": {"preStop": {}}}), "lifecycle.preStop"),
            (json!({"resources": {"limits": {"mem": "1", "a.io/gpu": "1"}}}), "resources.limits[mem]"),
            (json!({"securityContext": {"runAsUser": -1}}), "securityContext.runAsUser"),
            (
                json!({"securityContext": {"seccompProfile": {"type": "Default"}}}),
                "securityContext.seccompProfile.type",
            ),
            (json!({"securityContext": {"seLinuxOptions": {"level": "s0"}}}), "securityContext.seLinuxOptions"),
            (json!({"volumeMounts": [{"mountPropagation": "Bidirectional"}]}), "volumeMounts[0].mountPropagation"),
            (json!({"ports": [{"name": "a"}, {"name": "a"}]}), "ports[1].name"),
            (json!({"restartPolicy": "Always"}), "restartPolicy"),
        ] {
            assert_eq!(refused(&json!({"containers": [container]})), [format!("spec.containers[0].{field}")]);
        }
    }

    #[test]
    fn a_pods_mistakes_are_named() {
        for (spec, field) in [
            (json!({"schedulingGates": [{"name": "wait"}], "nodeName": "a"}), "spec.nodeName"),
            (json!({"hostUsers": false}), "spec.hostUsers"),
            (json!({"resources": {"limits": {"cpu": "1"}}}), "spec.resources"),
            (json!({"volumes": [{"hostPath": {"type": "Dir"}}]}), "spec.volumes[0].hostPath.type"),
            (json!({"initContainers": [{"readinessProbe": {}}]}), "spec.initContainers[0].readinessProbe"),
        ] {
            assert_eq!(refused(&spec), [field]);
        }
    }
}
