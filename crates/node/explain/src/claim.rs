//! Links of a claim: its class, its binding or why it has none, and its volume.

use cairn_quantity::bytes;
use serde_json::{Value, json};

use crate::chain::Link;
use crate::input::{Input, Kind};
use crate::object::{class_name, full_name, text};
use crate::provision::{class_of, provisioning_remedy};
use crate::start::start_controllers;
use crate::terminating::{pods_of, terminating, users};
use crate::{pod, unmount, volume};

const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const DEFAULT_CLASS_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// The links of a claim and of the pods that use it.
pub(crate) fn with_users(input: &Input, namespace: &str, name: &str) -> Vec<Link> {
    let mut links = links(input, namespace, name);
    if let Some(claim) = input.objects.within(Kind::Claim, namespace, name) {
        links.extend(pods_of(input, claim).into_iter().flat_map(|user| pod::scheduling_and_mounts(input, user)));
    }
    links
}

/// The links of a claim and its dependencies.
pub(crate) fn links(input: &Input, namespace: &str, name: &str) -> Vec<Link> {
    let what = format!("claim {namespace}/{name}");
    let Some(claim) = input.objects.within(Kind::Claim, namespace, name) else {
        let missing = !input.objects.is_silent(Kind::Claim);
        return missing.then(|| absent(what, namespace, name)).into_iter().collect();
    };
    let mut links: Vec<Link> = class(input, claim).into_iter().collect();
    // It keeps a deleted claim from going, so it comes first.
    if !text(claim, "/metadata/deletionTimestamp").is_empty() {
        links.extend(unmount::failure_of_claim(input, claim));
    }
    links.push(own(input, what, claim));
    let bound = text(claim, "/spec/volumeName");
    if !bound.is_empty() {
        links.extend(volume::of_name(input, bound));
    }
    links
}

fn absent(what: String, namespace: &str, name: &str) -> Link {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": namespace},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    Link::broken(what, "it does not exist, and a pod needs it", format!("echo '{claim}' | kubectl apply -f -"))
}

fn is_bound(claim: &Value) -> bool {
    text(claim, "/status/phase") == "Bound"
}

/// The link of the claim's class. A bound claim no longer needs its class.
fn class(input: &Input, claim: &Value) -> Option<Link> {
    if input.objects.is_silent(Kind::Class) {
        return None;
    }
    let classes = input.objects.of(Kind::Class);
    let Some(name) = class_name(claim) else {
        let is_default = |class: &Value| {
            [DEFAULT_CLASS, DEFAULT_CLASS_BETA].iter().any(|key| class["metadata"]["annotations"][key] == "true")
        };
        let cause = "the claim names no class, and none is the default";
        let remedy = match classes.first() {
            Some(class) => {
                format!("kubectl annotate storageclass {} {DEFAULT_CLASS}=true", text(class, "/metadata/name"))
            }
            None => make_class(input, "cairn-block", true),
        };
        let lacking = !is_bound(claim) && !classes.iter().any(is_default);
        return lacking.then(|| Link::broken("class", cause, remedy));
    };
    if name.is_empty() {
        return None;
    }
    let what = format!("class {name}");
    Some(match class_of(input, claim) {
        Some(class) => {
            let when = match text(class, "/volumeBindingMode") {
                "WaitForFirstConsumer" => "where the first pod runs",
                _ => "immediately",
            };
            Link::healthy(what, format!("{} provisions its volumes, {when}", text(class, "/provisioner")))
        }
        None if is_bound(claim) => Link::healthy(what, "it was deleted; only new volumes would need it"),
        None => {
            let names: Vec<&str> = classes.iter().map(|class| text(class, "/metadata/name")).collect();
            let there = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            Link::broken(what, format!("it does not exist; existing classes: {there}"), make_class(input, name, false))
        }
    })
}

fn make_class(input: &Input, name: &str, default: bool) -> String {
    let mut class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": input.driver, "allowVolumeExpansion": true,
    });
    if default {
        class["metadata"]["annotations"] = json!({DEFAULT_CLASS: "true"});
    }
    format!("echo '{class}' | kubectl apply -f -")
}

fn own(input: &Input, what: String, claim: &Value) -> Link {
    if let Some(terminating) = terminating(input, &what, "pvc", claim) {
        return terminating;
    }
    match text(claim, "/status/phase") {
        "Bound" => bound(input, what, claim),
        "Lost" => {
            let cause =
                format!("its volume {} no longer exists, and its data is lost", text(claim, "/spec/volumeName"));
            let (namespace, name) = (text(claim, "/metadata/namespace"), text(claim, "/metadata/name"));
            Link::broken(what, cause, format!("kubectl -n {namespace} delete pvc {name}"))
        }
        _ => pending(input, what, claim),
    }
}

/// The link of a bound claim, which may be waiting for a resize.
fn bound(input: &Input, what: String, claim: &Value) -> Link {
    let (asked, has) = (text(claim, "/spec/resources/requests/storage"), text(claim, "/status/capacity/storage"));
    let grows = bytes(asked).zip(bytes(has)).is_some_and(|(asked, has)| asked > has);
    let refused = input.objects.newest(claim, &["VolumeResizeFailed"]).filter(|_| grows);
    if let Some(event) = refused {
        let fixed = class_of(input, claim).filter(|class| class["allowVolumeExpansion"] != true);
        let remedy = match fixed {
            Some(class) => {
                let name = text(class, "/metadata/name");
                format!("kubectl patch storageclass {name} -p '{}'", json!({"allowVolumeExpansion": true}))
            }
            None => provisioning_remedy(input, claim),
        };
        return Link::broken(what, text(event, "/message"), remedy);
    }
    let growing = if grows { format!("; it is growing to {asked}") } else { String::new() };
    Link::healthy(what, format!("has {has} of volume {}{growing}", text(claim, "/spec/volumeName")))
}

/// The link of a claim that has no volume yet.
fn pending(input: &Input, what: String, claim: &Value) -> Link {
    let class = class_of(input, claim);
    let is_late = class.is_some_and(|class| text(class, "/volumeBindingMode") == "WaitForFirstConsumer");
    let users = users(input, claim);
    if is_late && users.is_empty() {
        let cause = "no pod uses it, and its class provisions the volume only for the first pod";
        return Link::broken(what, cause, consumer(claim));
    }
    if let Some(event) = input.objects.newest(claim, &["ProvisioningFailed", "FailedBinding"]) {
        return Link::broken(what, text(event, "/message"), provisioning_remedy(input, claim));
    }
    let selected = &claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"];
    if let Some(user) = users.first().filter(|_| is_late && selected.is_null()) {
        return Link::healthy(what, format!("its volume is provisioned once pod {} is scheduled", full_name(user)));
    }
    let maker = class.map_or("", |class| text(class, "/provisioner"));
    if !maker.is_empty() && maker != input.driver {
        let cause = format!("it waits for a volume from {maker}, which has not answered");
        return Link::broken(what, cause, "kubectl get csidrivers,pods --all-namespaces");
    }
    Link::broken(what, "it has no volume yet, and no event gives a reason", start_controllers(input))
}

/// The command that starts a pod whose only purpose is to use the claim.
fn consumer(claim: &Value) -> String {
    let (namespace, name) = (text(claim, "/metadata/namespace"), text(claim, "/metadata/name"));
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
    let pod = json!({"spec": {"volumes": [volume]}});
    format!("kubectl -n {namespace} run {name}-user --image=busybox --restart=Never --overrides='{pod}'")
}
