//! What all controllers share: the work queue, the cached objects, the API and CSI clients, and ownership rules.

pub(crate) mod address_pool;
pub(crate) mod cache;
pub(crate) mod children;
pub(crate) mod csi;
pub(crate) mod key;
pub(crate) mod owned;
pub(crate) mod queue;
pub(crate) mod reconcile;
pub(crate) mod selector;
pub(crate) mod snapshot_kinds;
