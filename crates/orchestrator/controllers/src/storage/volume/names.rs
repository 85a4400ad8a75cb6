//! Finalizers and annotations of PersistentVolumes.

/// Held by a volume while a claim is bound to it.
pub(crate) const PROTECTION: &str = "kubernetes.io/pv-protection";
/// Keeps a PersistentVolume until the driver has deleted the volume.
pub(crate) const PROVISIONER_FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// The controller, not a user, bound the volume.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner that created the volume.
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
