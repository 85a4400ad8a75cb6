//! The PersistentVolumeClaim controller: protection finalizer, default class, binding, provisioning and expansion.

mod act;
mod attributes;
mod class;
mod decide;
mod expand;
mod names;
mod provision;
pub(crate) mod source;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileResult};
use names::SELECTED_NODE;

/// Reconciles a claim.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let Some(claim) = context.cache.claim(namespace, name) else { return Ok(Verdict::Settled) };
    let volumes = context.cache.volumes.state();
    let classes = context.cache.classes.state();
    let mut users = context.cache.users(namespace, name);
    users.retain(|pod| !crate::storage::ephemeral::is_in_the_way(&claim, pod));
    // Sidecars protect their sources with their own finalizers, and start nothing from a source that is being deleted.
    let copies_in_progress =
        if context.csi.is_external() { Vec::new() } else { source::copies_in_progress(&context.cache, &claim) };
    let annotation = claim.metadata.annotations.as_ref().and_then(|all| all.get(SELECTED_NODE));
    let node = annotation.map(|name| context.cache.node(name));
    let inputs = decide::Inputs {
        claim: &claim,
        volumes: &volumes,
        classes: &classes,
        users: &users,
        copies_in_progress: &copies_in_progress,
        selected: node.as_ref().map(Option::as_deref),
        driver: context.csi.known_driver().map(|driver| driver.name.as_str()),
    };
    act::take(context, &claim, decide::decide(&inputs)).await
}
