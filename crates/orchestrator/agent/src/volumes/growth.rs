//! Node-side volume expansion: once the volume has grown, calls the driver where it is mounted, then updates the claim's
//! capacity. The claim's condition is the only state, so expansion resumes after a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use kube::api::{Patch, PatchParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, ResourceExt as _};
use serde_json::json;

use super::claim::{ClaimSource, api};
use super::{VolumeError, Volumes};
use crate::quantity;
use crate::report::Events;

/// The condition of a claim whose volume has grown.
const PENDING: &str = "FileSystemResizePending";
/// Retry interval for claims that failed, or whose volume is not mounted here yet.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

impl Volumes {
    /// Expands the claims that are waiting for this node. Runs until dropped.
    pub(crate) async fn grow_claims(&self, events: Events) {
        let claims = Api::<PersistentVolumeClaim>::all(self.client.clone());
        let mut changes = watcher(claims, watcher::Config::default()).default_backoff().boxed();
        let mut waiting = BTreeMap::new();
        let mut clock = tokio::time::interval(AGAIN_AFTER);
        clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                change = changes.next() => match change {
                    Some(Ok(watcher::Event::Init)) => waiting.clear(),
                    Some(Ok(watcher::Event::Apply(claim) | watcher::Event::InitApply(claim))) => {
                        waiting.remove(&claim.uid());
                        if conditions(&claim).any(|condition| condition.type_ == PENDING) {
                            waiting.insert(claim.uid(), claim);
                            clock.reset_immediately();
                        }
                    }
                    Some(Ok(watcher::Event::Delete(claim))) => drop(waiting.remove(&claim.uid())),
                    Some(Ok(watcher::Event::InitDone) | Err(_)) => {}
                    None => return,
                },
                _ = clock.tick(), if !waiting.is_empty() => {
                    for claim in waiting.values() {
                        if let Err(error) = self.grow(claim).await {
                            events.warning(cairn_events::reference(claim), "FileSystemResizeFailed", error.to_string());
                        }
                    }
                }
            }
        }
    }

    async fn grow(&self, claim: &PersistentVolumeClaim) -> Result<(), VolumeError> {
        let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
        let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let Some(volume) = volume.filter(|volume| self.kept.csi.published(volume).is_some()) else { return Ok(()) };
        let ClaimSource::Csi(source) = self.claims.behind(&namespace, &name).await? else { return Ok(()) };
        let found = Api::<PersistentVolume>::all(self.client.clone()).get(volume).await;
        let size = found
            .map_err(|error| api("volume", volume, &error))?
            .spec
            .and_then(|spec| spec.capacity?.remove("storage"));
        let bytes = size.as_ref().and_then(quantity::milli).and_then(|milli| i64::try_from(milli / 1000).ok());
        if !self.kept.csi.expand(&source, bytes.unwrap_or(0)).await? {
            return Ok(());
        }
        let others = once_grown(claim);
        let change = json!({
            "metadata": {"resourceVersion": claim.resource_version()},
            "status": {"capacity": {"storage": size}, "conditions": others, "allocatedResourceStatuses": null},
        });
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &namespace);
        match claims.patch_status(&name, &PatchParams::default(), &Patch::Merge(change)).await {
            // The watch will deliver the claim's new state.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            patched => patched.map(drop).map_err(|error| api("claim", &name, &error)),
        }
    }
}

fn conditions(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &PersistentVolumeClaimCondition> {
    claim.status.iter().flat_map(|status| status.conditions.iter().flatten())
}

/// The conditions that stay. The stock resizer leaves its own for the node to take away.
fn once_grown(claim: &PersistentVolumeClaim) -> Vec<&PersistentVolumeClaimCondition> {
    let over = [PENDING, "Resizing", "ControllerResizeError", "NodeResizeError"];
    conditions(claim).filter(|condition| !over.contains(&condition.type_.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::{PENDING, json, once_grown};

    #[test]
    fn a_claim_that_has_grown_is_not_resizing() {
        let all = ["Resizing", PENDING, "ModifyingVolume"].map(|kind| json!({"type": kind, "status": "True"}));
        let claim = serde_json::from_value(json!({"status": {"conditions": all}})).expect("a claim");
        assert_eq!(json!(once_grown(&claim)), json!([all[2]]));
    }
}
