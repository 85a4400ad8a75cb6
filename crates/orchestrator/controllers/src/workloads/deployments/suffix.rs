//! Name suffixes of ReplicaSets and their pods.

use sha2::{Digest, Sha256};

/// Some letters that stand for a text: for names that are made of what they name. Without vowels, so that no words come out.
pub(super) fn letters(text: &str, count: usize) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let digest = Sha256::digest(text);
    digest.iter().take(count).map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()])).collect()
}
