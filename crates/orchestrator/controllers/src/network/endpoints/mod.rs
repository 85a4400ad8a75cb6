//! Keeps each Service's EndpointSlices in sync with the pods that it selects.
//!
//! A slice's name is derived from its Service and ports, so a reconcile with a stale cache creates no duplicates. Slices from
//! other controllers are left alone. Ours are deleted when the Service no longer has a selector.

mod decide;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use kube::api::{DeleteParams, PostParams};
use kube::runtime::reflector::ObjectRef;

use crate::base::cache::Cache;
use crate::base::key::{Key, Routed};
use crate::base::queue::Verdict;
use crate::base::reconcile::{Context, ReconcileError, ReconcileResult};
use decide::{MANAGED_BY, MANAGER, SERVICE_NAME, selects, slices};

/// Reconciles a Service's slices, or cleans up after a deleted Service.
pub(crate) async fn reconcile(context: &Context, namespace: &str, name: &str) -> ReconcileResult {
    let cache = &context.cache;
    let service = cache.services.get(&ObjectRef::new(name).within(namespace));
    let wanted = match &service {
        Some(service) => {
            let mut pods = cache.pods.state();
            pods.retain(|pod| pod.metadata.namespace.as_deref() == Some(namespace));
            slices(service, &pods).unwrap_or_default()
        }
        None => Vec::new(),
    };
    let mut present = cache.slices.state();
    present.retain(|slice| {
        let ours = slice.labels().get(MANAGED_BY).is_some_and(|manager| manager == MANAGER);
        ours && slice.metadata.namespace.as_deref() == Some(namespace) && service_of(slice) == Some(name)
    });
    let api = context.within::<EndpointSlice>(namespace);
    // Create new slices before deleting old ones, so that clients always find an endpoint.
    for slice in &wanted {
        match present.iter().find(|old| old.metadata.name == slice.metadata.name) {
            None => drop(api.create(&PostParams::default(), slice).await?),
            Some(old) if old.endpoints != slice.endpoints || old.ports != slice.ports => {
                let mut slice = slice.clone();
                slice.metadata.resource_version = old.metadata.resource_version.clone();
                api.replace(&old.name_any(), &PostParams::default(), &slice).await?;
            }
            Some(_) => {}
        }
    }
    for old in present.iter().filter(|old| wanted.iter().all(|slice| slice.metadata.name != old.metadata.name)) {
        match api.delete(&old.name_any(), &DeleteParams::default()).await.map_err(ReconcileError::Api) {
            Err(error) if !error.is_gone() => return Err(error),
            _ => {}
        }
    }
    Ok(Verdict::Settled)
}

/// The Service that a slice belongs to.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<&str> {
    slice.labels().get(SERVICE_NAME).map(String::as_str)
}

fn key_of(slice: &EndpointSlice) -> Option<Key> {
    Some(Key::Service(slice.namespace().unwrap_or_default(), service_of(slice)?.to_owned()))
}

/// The Services that a pod belongs to, or belonged to before it changed.
pub(crate) fn services_of(cache: &Cache, pod: &Pod) -> Vec<Key> {
    let namespace = pod.namespace().unwrap_or_default();
    let selecting =
        cache.services.state().into_iter().filter(|service| {
            service.metadata.namespace.as_deref() == Some(namespace.as_str()) && selects(service, pod)
        });
    let mut keys: Vec<Key> = selecting.map(|service| Key::Service(namespace.clone(), service.name_any())).collect();
    let names = |slice: &EndpointSlice| {
        let mut targets = slice.endpoints.iter().filter_map(|endpoint| endpoint.target_ref.as_ref());
        targets.any(|target| target.uid.is_some() && target.uid == pod.metadata.uid)
    };
    keys.extend(cache.slices.state().iter().filter(|slice| names(slice)).filter_map(|slice| key_of(slice)));
    keys
}

/// Every Service there is, and every one whose slices are still there.
pub(crate) fn all_services(cache: &Cache) -> Vec<Key> {
    let services = cache.services.state();
    let mut keys: Vec<Key> = services
        .iter()
        .map(|service| Key::Service(service.namespace().unwrap_or_default(), service.name_any()))
        .collect();
    keys.extend(cache.slices.state().iter().filter_map(|slice| key_of(slice)));
    keys.push(Key::Balancers);
    keys
}

impl Routed for Service {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        vec![Key::Service(self.namespace().unwrap_or_default(), self.name_any()), Key::Balancers]
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_services(cache)
    }
}

impl Routed for EndpointSlice {
    fn concerns(&self, _: &Cache) -> Vec<Key> {
        key_of(self).into_iter().chain([Key::Balancers]).collect()
    }

    fn all(cache: &Cache) -> Vec<Key> {
        all_services(cache)
    }
}
