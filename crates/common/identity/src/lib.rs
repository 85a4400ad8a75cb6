//! Certificates, credential directories and mutual TLS. `docs/design/security.md` explains the design.
//!
//! An [`Authority`] signs certificates. A process keeps its own in a directory, [`Credentials`], and reads that again at
//! every handshake, so a renewal needs no restart. [`stream`] and [`grpc`] dial and accept connections with it.
//!
//! This crate only establishes who a peer is. What the peer may do is decided by the service that it calls.

#![forbid(unsafe_code)]

mod authority;
mod certificate;
mod credentials;
mod error;
mod files;
pub mod grpc;
mod socket;
pub mod stream;
mod tls;

pub use authority::{AUTHORITY_DIR, Authority, DEFAULT_LIFETIME_S, Grant, Root};
pub use certificate::{Certificate, now_s};
pub use credentials::{CREDENTIALS_ENV, Credentials, Policy, PrivateKey, install, installed};
pub use error::IdentityError;
pub use tls::{Identity, Peer, TLS_HANDSHAKE_BYTE, explain, server_name, server_principal};
