//! How a host joins a cluster. The first host issues a token and serves the join endpoint. The token contains the hash of the
//! CA certificate, so that the joining host can verify the cluster, and a secret, which it then sends to authenticate itself.
//!
//! The reply lists the metadata members, which may include the joining host. If the cluster runs pods, it also has the host's
//! pod network and credentials. Unless security is off, it has the certificates for the host's storage keys.

mod client;
mod enrolment;
mod invitations;
mod protocol;
mod renewal;
mod server;
mod token;

pub use client::{JoinError, request_join};
pub use enrolment::{Enrolment, EnrolmentRequest, keep_only, not_enforced};
pub use invitations::{InvitationError, Invitations, Moment};
pub use protocol::{Admission, JoiningHost, NodeAssignment};
pub(crate) use renewal::{registered_addresses, request_certificates};
pub use server::{JoinServerError, serve};
pub use token::{Token, TokenError};

#[cfg(test)]
mod fuzz;
