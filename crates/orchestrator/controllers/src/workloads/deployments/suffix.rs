//! Name suffixes of ReplicaSets and their pods.

use sha2::{Digest, Sha256};

/// Hashes `text` to `count` characters for a name suffix. There are no vowels, so no words appear.
pub(super) fn letters(text: &str, count: usize) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let digest = Sha256::digest(text);
    digest.iter().take(count).map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()])).collect()
}
