//! ServiceAccounts, and the admission step that mounts an account's token, the cluster CA and the namespace into a pod.

use super::columns::{age, column, typed};
use super::table::PLAIN;
use super::{Column, Resource, Sub};
use crate::error::Cause;
use crate::object::{child, default, list, name, text};
use jiff::Timestamp;
use serde_json::{Value, json};

pub(super) const ACCOUNT: Resource = Resource {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    subs: &[Sub::Token],
    columns: COLUMNS,
    row,
    ..PLAIN
};

const COLUMNS: &[Column] = &[column("Name"), typed("Secrets", "integer"), column("Age")];

fn row(account: &Value, now: Timestamp) -> Vec<Value> {
    vec![json!(name(account)), json!(list(account, "/secrets").len()), age(account, now)]
}

/// The account of pods that name none. A controller makes it in every namespace.
const DEFAULT: &str = "default";
/// Where programs in pods look.
const MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Gives a new pod its account and what comes with it, or says that there is none of that name.
pub(super) fn admit(pod: &mut Value, accounts: &[Value]) -> Vec<Cause> {
    let named = ["/spec/serviceAccountName", "/spec/serviceAccount"].map(|field| text(pod, field));
    let wanted = named.into_iter().find(|name| !name.is_empty()).unwrap_or(DEFAULT).to_owned();
    let account = accounts.iter().find(|account| name(account) == wanted);
    // The default one comes a moment after its namespace, and pods need not wait for it here.
    if account.is_none() && wanted != DEFAULT {
        return vec![Cause::not_found("spec.serviceAccountName", &json!(wanted))];
    }
    let account = account.unwrap_or(&Value::Null);
    let volume = format!("kube-api-access-{}", text(pod, "/metadata/uid").get(..5).unwrap_or("0"));
    let spec = child(pod, "spec");
    spec.insert("serviceAccountName".to_owned(), json!(wanted));
    if let Some(secrets) = account.get("imagePullSecrets") {
        default(spec, "imagePullSecrets", secrets.clone());
    }
    let field = "automountServiceAccountToken";
    let mounts = spec.get(field).or_else(|| account.get(field)).is_none_or(|mounts| *mounts != false);
    if mounts && mount(spec, &volume) {
        let volumes = spec.entry("volumes").or_insert_with(|| json!([]));
        if let Some(volumes) = volumes.as_array_mut() {
            volumes.push(access(&volume));
        }
    }
    Vec::new()
}

/// Mounts the volume in every container that has nothing else there. Whether any has it now.
fn mount(spec: &mut serde_json::Map<String, Value>, volume: &str) -> bool {
    let mut used = false;
    for group in ["initContainers", "containers"] {
        for container in spec.get_mut(group).and_then(Value::as_array_mut).into_iter().flatten() {
            if list(container, "/volumeMounts").iter().any(|mount| text(mount, "/mountPath") == MOUNT) {
                continue;
            }
            let Some(container) = container.as_object_mut() else { continue };
            let mounts = container.entry("volumeMounts").or_insert_with(|| json!([]));
            if let Some(mounts) = mounts.as_array_mut() {
                mounts.push(json!({"name": volume, "mountPath": MOUNT, "readOnly": true}));
                used = true;
            }
        }
    }
    used
}

fn access(volume: &str) -> Value {
    let namespace = json!({"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}});
    json!({"name": volume, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": 3600, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [namespace]}},
    ]}})
}

#[cfg(test)]
mod tests {
    use super::{MOUNT, admit};
    use serde_json::{Value, json};

    fn admitted(spec: Value, accounts: &[Value]) -> Value {
        let mut pod = json!({"metadata": {"uid": "0a1b2c3d-"}, "spec": spec});
        assert_eq!(admit(&mut pod, accounts), []);
        pod["spec"].take()
    }

    #[test]
    fn a_pod_gets_what_its_account_has() {
        let accounts = [
            json!({"metadata": {"name": "robot"}, "imagePullSecrets": [{"name": "s"}]}),
            json!({"metadata": {"name": "mute"}, "automountServiceAccountToken": false}),
        ];
        let own = json!({"name": "own", "mountPath": MOUNT});
        let spec = |more: Value| {
            let mut spec = json!({"containers": [{"name": "a"}, {"name": "b", "volumeMounts": [own]}]});
            spec.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
            spec
        };
        let robot = admitted(spec(json!({"serviceAccountName": "robot"})), &accounts);
        assert_eq!(robot["containers"][0]["volumeMounts"][0]["name"], "kube-api-access-0a1b2");
        assert_eq!(robot["containers"][1]["volumeMounts"], json!([own]));
        assert_eq!(robot["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"]["path"], "token");
        assert_eq!(robot["imagePullSecrets"][0]["name"], "s");
        for (more, has) in [
            (json!({}), true),
            (json!({"automountServiceAccountToken": false}), false),
            (json!({"serviceAccountName": "mute"}), false),
            (json!({"serviceAccountName": "mute", "automountServiceAccountToken": true}), true),
        ] {
            assert_eq!(admitted(spec(more.clone()), &accounts).get("volumes").is_some(), has, "{more}");
        }
    }

    #[test]
    fn only_the_default_account_may_be_late() {
        let mut pod = json!({"spec": {"serviceAccount": "nobody"}});
        assert_eq!(admit(&mut pod, &[])[0].field, "spec.serviceAccountName");
        assert_eq!(admitted(json!({}), &[])["serviceAccountName"], "default");
    }
}
