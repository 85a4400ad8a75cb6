//! Controllers for Services.
//!
//! - `endpoints`: EndpointSlices follow the pods that Services select.
//! - `balance`: Services of type LoadBalancer get addresses, and nodes that answer for them.

pub(crate) mod balance;
pub(crate) mod endpoints;
