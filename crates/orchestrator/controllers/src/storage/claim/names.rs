//! Finalizers and annotations of PersistentVolumeClaims.

/// Held by a claim until no pod uses it.
pub(super) const PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Names the driver that shall make the volume: what an external provisioner looks for.
pub(super) const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub(super) const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// The node from which the volume must be reachable, as the scheduler chose it.
pub(super) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Set once binding has completed. From then on, a missing volume makes the claim Lost.
pub(super) const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
