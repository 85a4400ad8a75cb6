//! Controllers for nodes, namespaces, quotas and garbage collection.
//!
//! - `node`, `pod`, `namespace`: nodes that fell silent, pods whose node is gone, namespaces that are to be emptied.
//! - `accounts`: every namespace has a service account, and the authority that its pods trust.
//! - `evict`: pods that their node's taints drive out leave it, and others take their place.
//! - `garbage`: what names an owner goes after its last owner.
//! - `quota`: ResourceQuotas know what their namespaces use.

pub(crate) mod accounts;
pub(crate) mod evict;
pub(crate) mod garbage;
pub(crate) mod namespace;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod quota;
