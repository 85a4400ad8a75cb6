//! Generates the data keys of encrypted volumes, and wraps them with a key that the cluster does not have: one from a key file
//! or a Kubernetes Secret, or one in Vault's transit engine. The metadata service stores the resulting envelopes.

#![forbid(unsafe_code)]

mod entries;
mod error;
mod file;
mod secret;
mod store;
mod vault;
mod volumes;

pub use cairn_cipher::{DataKey, KeyId, Keyring};
pub use error::KeyError;
pub use file::add_key;
pub use store::{KeyStore, Provider};
