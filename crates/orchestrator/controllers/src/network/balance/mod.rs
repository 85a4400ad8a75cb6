//! Assigns each LoadBalancer Service an address from the pool and a node that announces it.
//!
//! Both are stored only in the Service, so deleting it frees the address. All Services are reconciled together, so that an
//! address is never assigned twice.

mod decide;

use std::sync::Arc;

use cairn_events::Severity;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::json;

use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult, patch_status};
use decide::{ANSWERED_BY, ClusterState, Step, place, steps};

/// Reconciles all Services.
pub(crate) async fn reconcile(context: &Context) -> ReconcileResult {
    let cache = &context.cache;
    let (nodes, slices) = (cache.nodes.state(), cache.slices.state());
    let cluster_state = ClusterState { pool: context.pool.as_ref(), nodes: &nodes, slices: &slices };
    if steps(&cache.services.state(), &cluster_state).is_empty() {
        return Ok(Verdict::Settled);
    }
    // The cache may not yet show the addresses that the last reconcile assigned.
    let listed = context.cluster::<Service>().list(&ListParams::default()).await?;
    let services: Vec<Arc<Service>> = listed.items.into_iter().map(Arc::new).collect();
    for step in steps(&services, &cluster_state) {
        take(context, &step).await?;
    }
    Ok(Verdict::Settled)
}

async fn take(context: &Context, step: &Step) -> Result<(), ReconcileError> {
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
        context.record_event(service.as_ref(), Severity::Warning, "AllocationFailed", why).await;
    }
    Ok(())
}
