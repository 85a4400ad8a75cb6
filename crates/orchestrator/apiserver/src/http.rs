//! The HTTP layer: connections, client identity, request parsing and responses.
//!
//! Nothing here knows a kind or the store.

pub(crate) mod body;
pub(crate) mod identity;
pub(crate) mod respond;
pub(crate) mod server;
pub(crate) mod target;
