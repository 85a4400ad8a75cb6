//! The PersistentVolumeClaim that a volume was created for, as the CSI driver records it in the volume's labels.

use std::collections::BTreeMap;
use std::fmt;

/// The label with the claim's name.
pub const NAME_LABEL: &str = "csi.storage.k8s.io/pvc/name";
/// The label with the claim's namespace.
pub const NAMESPACE_LABEL: &str = "csi.storage.k8s.io/pvc/namespace";

/// A claim. It is displayed as `NAMESPACE/NAME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim<'a> {
    /// The claim's namespace.
    pub namespace: &'a str,
    /// The claim's name.
    pub name: &'a str,
}

impl<'a> Claim<'a> {
    /// The claim that a volume's labels name. `None` for a volume that was not created for one.
    #[must_use]
    pub fn of(labels: &'a BTreeMap<String, String>) -> Option<Self> {
        Some(Self { namespace: labels.get(NAMESPACE_LABEL)?, name: labels.get(NAME_LABEL)? })
    }
}

impl fmt::Display for Claim<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
