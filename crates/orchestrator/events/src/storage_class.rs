//! The StorageClass of a claim or a volume. The beta annotation is deprecated, but as in Kubernetes it takes precedence
//! over `spec.storageClassName`, even when it is empty.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;

const ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// `None`: the claim names no class, and gets the default. `Some("")`: it asks for a volume without a class.
#[must_use]
pub fn claim_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let field = || claim.spec.as_ref()?.storage_class_name.as_ref();
    claim.annotations().get(ANNOTATION).or_else(field).map(String::as_str)
}

/// Empty for a volume without a class.
#[must_use]
pub fn volume_class(volume: &PersistentVolume) -> &str {
    let field = || volume.spec.as_ref()?.storage_class_name.as_ref();
    volume.annotations().get(ANNOTATION).or_else(field).map_or("", String::as_str)
}
