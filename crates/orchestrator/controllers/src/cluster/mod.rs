//! Controllers for nodes, namespaces, quotas and garbage collection.
//!
//! - `node`, `pod`, `namespace`: unreachable nodes, pods whose node no longer exists, and terminating namespaces.
//! - `accounts`: the default service account and CA certificate of each namespace.
//! - `evict`: taint-based eviction.
//! - `garbage`: deletes objects whose owners are gone.
//! - `quota`: usage in the status of ResourceQuotas.

pub(crate) mod accounts;
pub(crate) mod evict;
pub(crate) mod garbage;
pub(crate) mod namespace;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod quota;
