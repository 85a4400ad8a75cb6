//! Links of containers: image pulls, missing configuration, crashes and readiness.

use serde_json::Value;

use crate::chain::Link;
use crate::input::Input;
use crate::object::{full_name, list, text};

/// The links of all containers that have a state. One that is still being created is covered by the pod's link.
pub(crate) fn links(input: &Input, pod: &Value) -> Vec<Link> {
    let first = list(pod, "/status/initContainerStatuses").iter().map(|status| (status, true));
    let all = first.chain(list(pod, "/status/containerStatuses").iter().map(|status| (status, false)));
    all.filter_map(|(status, initial)| link(input, pod, status, initial)).collect()
}

fn link(input: &Input, pod: &Value, status: &Value, initial: bool) -> Option<Link> {
    let name = text(status, "/name");
    let what = format!("container {name} of pod {}", full_name(pod));
    let (reason, message) = (text(status, "/state/waiting/reason"), text(status, "/state/waiting/message"));
    match reason {
        "" => {}
        "ContainerCreating" | "PodInitializing" => return None,
        "CrashLoopBackOff" => return Some(crashing(what, pod, status, "/lastState/terminated")),
        "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" | "ImageInspectError" => {
            let cause = format!("its image {} cannot be pulled: {message}", text(status, "/image"));
            let remedy = format!("{} set image pod/{} {name}=IMAGE", kubectl(pod), text(pod, "/metadata/name"));
            return Some(Link::broken(what, cause, remedy));
        }
        reason => return Some(Link::broken(what, format!("{reason}: {message}"), missing_object_remedy(pod, message))),
    }
    let ended = status.pointer("/state/terminated/exitCode").and_then(Value::as_i64);
    Some(match ended {
        Some(0) => Link::healthy(what, "completed successfully"),
        Some(_) => crashing(what, pod, status, "/state/terminated"),
        None if initial || status["ready"] == true => Link::healthy(what, "runs"),
        None => {
            let probe = input.objects.newest(pod, &["Unhealthy"]).map_or("", |event| text(event, "/message"));
            let probe = if probe.is_empty() { String::new() } else { format!(": {probe}") };
            Link::broken(what, format!("it runs, and is not ready{probe}"), logs(pod, name, ""))
        }
    })
}

/// The link of a container that failed. `path` is where its status records the termination.
fn crashing(what: String, pod: &Value, status: &Value, path: &str) -> Link {
    let last = |field: &str| text(status, &format!("{path}/{field}"));
    let name = text(status, "/name");
    if last("reason") == "OOMKilled" {
        let cause = "it was killed because it exceeded its memory limit";
        return Link::broken(what, cause, format!("{} describe pod {}", kubectl(pod), text(pod, "/metadata/name")));
    }
    let code = status.pointer(&format!("{path}/exitCode")).and_then(Value::as_i64);
    let code = code.map_or_else(|| "an error".to_owned(), |code| format!("exit code {code}"));
    let said = last("message").trim().lines().next_back().map(|line| format!(": {line}")).unwrap_or_default();
    // While it waits for a restart, the previous container's log has the error.
    let previous = if path.starts_with("/lastState") { " --previous" } else { "" };
    let cause = format!("its process exited with {code}{said}");
    Link::broken(what, cause, logs(pod, name, previous))
}

fn kubectl(pod: &Value) -> String {
    format!("kubectl -n {}", text(pod, "/metadata/namespace"))
}

fn logs(pod: &Value, container: &str, more: &str) -> String {
    format!("{} logs {} -c {container}{more}", kubectl(pod), text(pod, "/metadata/name"))
}

/// The command that creates the ConfigMap or Secret that `message` reports as missing, or else `kubectl describe`.
pub(crate) fn missing_object_remedy(pod: &Value, message: &str) -> String {
    for (kind, made) in [("configmap", "configmap"), ("secret", "secret generic")] {
        let quoted = message.split_once(&format!("{kind} \"")).and_then(|(_, rest)| rest.split_once("\" not found"));
        if let Some((name, _)) = quoted.filter(|(name, _)| is_object_name(name)) {
            return format!("{} create {made} {name}", kubectl(pod));
        }
    }
    format!("{} describe pod {}", kubectl(pod), text(pod, "/metadata/name"))
}

/// An event's message is free text, and the name goes into a shell command.
fn is_object_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_valid_name_is_copied_from_a_message_into_a_command() {
        let pod = json!({"metadata": {"namespace": "shop", "name": "web"}});
        let remedy = |name: &str| missing_object_remedy(&pod, &format!("secret \"{name}\" not found"));
        assert_eq!(remedy("db.v-1"), "kubectl -n shop create secret generic db.v-1");
        for name in ["a; b", "--flag", ""] {
            assert_eq!(remedy(name), "kubectl -n shop describe pod web");
        }
    }
}
