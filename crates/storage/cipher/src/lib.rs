//! The data keys of encrypted volumes, and the cipher for their blocks. No I/O and no randomness: `cairn-keys` generates
//! and wraps keys. `docs/design/encryption.md` has the design.

#![forbid(unsafe_code)]

mod key;
mod xts;

pub use key::{DataKey, KeyId, Keyring};
pub use xts::Cipher;
