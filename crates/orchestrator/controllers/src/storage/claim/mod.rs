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
use crate::base::reconcile::{Context, Look};
use names::SELECTED_NODE;

/// Reconciles a claim.
pub(crate) async fn look(context: &Context, namespace: &str, name: &str) -> Look {
    let Some(claim) = context.world.claim(namespace, name) else { return Ok(Verdict::Settled) };
    let volumes = context.world.volumes.state();
    let classes = context.world.classes.state();
    let mut users = context.world.users(namespace, name);
    users.retain(|pod| !crate::storage::ephemeral::is_in_the_way(&claim, pod));
    // Sidecars protect their sources with their own finalizers, and start nothing from a source that is being deleted.
    let takers = if context.csi.is_external() { Vec::new() } else { source::takers(&context.world, &claim) };
    let annotation = claim.metadata.annotations.as_ref().and_then(|all| all.get(SELECTED_NODE));
    let node = annotation.map(|name| context.world.node(name));
    let facts = decide::Facts {
        claim: &claim,
        volumes: &volumes,
        classes: &classes,
        users: &users,
        takers: &takers,
        selected: node.as_ref().map(Option::as_deref),
        driver: context.csi.known_driver().map(|driver| driver.name.as_str()),
    };
    act::take(context, &claim, decide::decide(&facts)).await
}
