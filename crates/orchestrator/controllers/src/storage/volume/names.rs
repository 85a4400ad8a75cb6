//! Finalizers and annotations of PersistentVolumes.

/// Held by a volume while a claim is bound to it.
pub(crate) const PROTECTION: &str = "kubernetes.io/pv-protection";
/// Held by a volume until the driver has deleted what it stands for.
pub(crate) const PROVISIONER_FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// The controller and not the user tied the two.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Who made a volume.
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
