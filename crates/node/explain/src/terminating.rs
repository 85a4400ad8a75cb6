//! Links of objects whose deletion is blocked by a finalizer.

use serde_json::{Value, json};

use crate::chain::Link;
use crate::input::{Input, Kind};
use crate::object::{claims_of, full_name, has_ended, list, text};
use crate::start::start_controllers;

/// Finalizers of Kubernetes and the CSI sidecars, which their controllers remove automatically.
const KNOWN: [&str; 6] = [
    "kubernetes.io/",
    "external-provisioner.volume.kubernetes.io/",
    "external-attacher/",
    "snapshot.storage.kubernetes.io/",
    "foregroundDeletion",
    "orphan",
];

/// The link of an object that is being deleted, or else `None`. `resource` is its kind as kubectl names it.
pub(crate) fn terminating(input: &Input, what: &str, resource: &str, object: &Value) -> Option<Link> {
    let since = text(object, "/metadata/deletionTimestamp");
    if since.is_empty() {
        return None;
    }
    let named = match text(object, "/metadata/namespace") {
        "" => format!("{resource} {}", text(object, "/metadata/name")),
        namespace => format!("-n {namespace} {resource} {}", text(object, "/metadata/name")),
    };
    let finalizers: Vec<&str> = list(object, "/metadata/finalizers").iter().filter_map(Value::as_str).collect();
    let foreign = finalizers.iter().find(|one| !KNOWN.iter().any(|known| one.starts_with(known)));
    if let Some(foreign) = foreign {
        let others: Vec<&&str> = finalizers.iter().filter(|one| *one != foreign).collect();
        let patch = json!({"metadata": {"finalizers": others}});
        let cause = format!(
            "it has been terminating since {since}, and the finalizer {foreign} has not been removed by its owner"
        );
        return Some(Link::broken(what, cause, format!("kubectl patch {named} --type=merge -p '{patch}'")));
    }
    let (holder, remedy) = match finalizers.first() {
        None => ("the deletion is in progress".to_owned(), format!("kubectl wait --for=delete {named}")),
        Some(_) if resource == "pvc" => match users(input, object).first() {
            Some(pod) => in_use(pod),
            None => unanswered(input, &finalizers),
        },
        Some(_) => match claim_of(input, object) {
            Some(claim) => {
                let (namespace, name) = (text(claim, "/metadata/namespace"), text(claim, "/metadata/name"));
                let remedy = format!("kubectl -n {namespace} delete pvc {name}");
                (format!("claim {namespace}/{name} is bound to it"), remedy)
            }
            None => unanswered(input, &finalizers),
        },
    };
    Some(Link::broken(what, format!("it has been terminating since {since}, and {holder}"), remedy))
}

fn in_use(pod: &Value) -> (String, String) {
    let (namespace, name) = (text(pod, "/metadata/namespace"), text(pod, "/metadata/name"));
    (format!("pod {} still uses it", full_name(pod)), format!("kubectl -n {namespace} delete pod {name}"))
}

fn unanswered(input: &Input, finalizers: &[&str]) -> (String, String) {
    let holder = format!("its controller has not removed the finalizer {} yet", finalizers.join(", "));
    (holder, start_controllers(input))
}

/// The pods that name a claim.
pub(crate) fn pods_of<'a>(input: &'a Input, claim: &Value) -> Vec<&'a Value> {
    let (namespace, name) = (text(claim, "/metadata/namespace"), text(claim, "/metadata/name"));
    let uses =
        |pod: &&Value| text(pod, "/metadata/namespace") == namespace && claims_of(pod).iter().any(|used| used == name);
    input.objects.of(Kind::Pod).iter().filter(uses).collect()
}

/// The pods that use a claim and have not ended.
pub(crate) fn users<'a>(input: &'a Input, claim: &Value) -> Vec<&'a Value> {
    pods_of(input, claim).into_iter().filter(|pod| !has_ended(pod)).collect()
}

/// The claim that a PersistentVolume is bound to, if it exists.
fn claim_of<'a>(input: &'a Input, volume: &Value) -> Option<&'a Value> {
    let (namespace, name) = (text(volume, "/spec/claimRef/namespace"), text(volume, "/spec/claimRef/name"));
    input.objects.within(Kind::Claim, namespace, name)
}
