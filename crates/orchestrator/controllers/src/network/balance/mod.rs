//! Services of type LoadBalancer: each gets an address of the administrator's pool, and a node that answers for it.
//!
//! Both stand in the Service itself and nowhere else: what is deleted has given its address back. All of them are looked at
//! together, so that no two looks choose the same address.

mod decide;

use std::sync::Arc;

use cairn_events::Severity;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::json;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, Look, Obstacle, patch_status};
use decide::{ANSWERED_BY, Scene, Step, place, steps};

/// Looks at every Service.
pub(crate) async fn look(context: &Context) -> Look {
    let world = &context.world;
    let (nodes, slices) = (world.nodes.state(), world.slices.state());
    let scene = Scene { pool: context.pool.as_ref(), nodes: &nodes, slices: &slices };
    if steps(&world.services.state(), &scene).is_empty() {
        return Ok(Verdict::Settled);
    }
    // The watch may not show yet what the last look gave away.
    let listed = context.cluster::<Service>().list(&ListParams::default()).await?;
    let services: Vec<Arc<Service>> = listed.items.into_iter().map(Arc::new).collect();
    for step in steps(&services, &scene) {
        take(context, &step).await?;
    }
    Ok(Verdict::Settled)
}

async fn take(context: &Context, step: &Step) -> Result<(), Obstacle> {
    let Step { service, should, lacks } = step;
    if *should != place(service) {
        let ingress = should.address.map(|address| json!([{"ip": address, "ipMode": "VIP"}]));
        let change = json!({
            "metadata": {"annotations": {ANSWERED_BY: should.node}},
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        let api = context.within::<Service>(&service.namespace().unwrap_or_default());
        patch_status(&api, service.as_ref(), change).await?;
    }
    if let Some(why) = lacks {
        context.say(service.as_ref(), Severity::Warning, "AllocationFailed", why).await;
    }
    Ok(())
}
