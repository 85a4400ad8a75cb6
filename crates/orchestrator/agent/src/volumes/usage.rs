//! Usage of a pod's claims, queried from their drivers on request, in the format of the kubelet's summary API.

use cairn_proto::csi::volume_usage::Unit;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

use super::{Volumes, claim_of};

impl Volumes {
    /// Claims whose driver reports no usage are left out.
    pub(crate) async fn usage(&self, pod: &Pod) -> Vec<Value> {
        let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
        let told = futures::future::join_all(volumes.iter().map(|volume| self.usage_of(pod, volume))).await;
        told.into_iter().flatten().collect()
    }

    async fn usage_of(&self, pod: &Pod, volume: &Volume) -> Option<Value> {
        let (namespace, (claim, _)) = (pod.namespace()?, claim_of(&pod.name_any(), volume)?);
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &namespace);
        let (dir, record) = self.kept.csi.published(&claims.get(&claim).await.ok()?.spec?.volume_name?)?;
        let driver = self.kept.csi.drivers.find(&record.volume.driver)?;
        let mut shown = json!({"name": volume.name, "pvcRef": {"name": claim, "namespace": namespace}});
        for usage in driver.node.usage(record.volume.handle, &dir.join("mount")).await.ok()? {
            let names = match usage.unit() {
                Unit::Bytes => ["capacityBytes", "usedBytes", "availableBytes"],
                Unit::Inodes => ["inodes", "inodesUsed", "inodesFree"],
                Unit::Unknown => continue,
            };
            for (name, amount) in names.into_iter().zip([usage.total, usage.used, usage.available]) {
                shown[name] = json!(amount);
            }
        }
        Some(shown)
    }
}
