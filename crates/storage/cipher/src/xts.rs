//! AES-256-XTS (IEEE 1619) with one 4 KiB block as the data unit, and the block's number in the volume as the tweak.
//!
//! The crate `xts-mode` passes 16 bytes at a time to AES, which is ten times slower than passing a whole block. A block is a
//! multiple of 16 bytes, so no ciphertext stealing is needed.

use std::fmt;

use aes::Aes256;
use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use cairn_types::BLOCK_SIZE;

use crate::key::{DataKey, KeyId};

const BLOCK: usize = BLOCK_SIZE as usize;
/// The low bits of the polynomial x^128 + x^7 + x^2 + x + 1.
const POLYNOMIAL: u128 = 0x87;

/// The expanded form of a data key.
pub struct Cipher {
    id: KeyId,
    data: Aes256,
    tweak: Aes256,
}

impl Cipher {
    /// Expands the key.
    #[must_use]
    pub fn new(key: &DataKey) -> Self {
        let (data, tweak) = key.expose().split_at(DataKey::LEN / 2);
        let expand = |half| Aes256::new_from_slice(half).expect("half a data key is an AES-256 key");
        Self { id: key.id(), data: expand(data), tweak: expand(tweak) }
    }

    /// Encrypts blocks in place. `first` is the number of the first one in the volume.
    ///
    /// # Panics
    /// When `blocks` is not whole blocks.
    pub fn encrypt(&self, first: u64, blocks: &mut [u8]) {
        self.each_block(first, blocks, |units| self.data.encrypt_blocks(units));
    }

    /// The inverse of [`Self::encrypt`].
    ///
    /// # Panics
    /// When `blocks` is not whole blocks.
    pub fn decrypt(&self, first: u64, blocks: &mut [u8]) {
        self.each_block(first, blocks, |units| self.data.decrypt_blocks(units));
    }

    fn each_block(&self, first: u64, blocks: &mut [u8], aes: impl Fn(&mut [aes::Block])) {
        let (blocks, rest) = blocks.as_chunks_mut::<BLOCK>();
        assert!(rest.is_empty(), "only whole blocks are encrypted");
        let mut mask = [0; BLOCK];
        for (number, block) in (first..).zip(blocks) {
            self.fill_mask(number, &mut mask);
            xor(block, &mask);
            aes(Array::slice_as_chunks_mut(block).0);
            xor(block, &mask);
        }
    }

    /// The encrypted block number, multiplied by x in GF(2^128) for each further 16 bytes.
    fn fill_mask(&self, number: u64, mask: &mut [u8; BLOCK]) {
        let mut first = Array::from(u128::from(number).to_le_bytes());
        self.tweak.encrypt_block(&mut first);
        let mut tweak = u128::from_le_bytes(first.into());
        for unit in mask.as_chunks_mut().0 {
            *unit = tweak.to_le_bytes();
            // An arithmetic shift spreads the top bit, so that no branch depends on the key.
            tweak = (tweak << 1) ^ ((tweak.cast_signed() >> 127).cast_unsigned() & POLYNOMIAL);
        }
    }
}

fn xor(block: &mut [u8; BLOCK], mask: &[u8; BLOCK]) {
    block.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cipher({})", self.id)
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    /// Block number, and SHA-256 of what OpenSSL 3.0's `EVP_aes_256_xts` makes of `plain()` with the key 00 01 .. 3f and the
    /// block number as a little-endian IV. The last is the last block of the largest volume.
    const OPENSSL: [(u64, &str); 5] = [
        (0x0, "40c8ec4fc33219d187b0597ab44c8fd3ec397df1c6714eee3853f98c3a42d009"),
        (0x1, "e0f7273773cc8afdc463a2cd9a2f052022bb75014d1443f29eb4b8adb62383aa"),
        (0xff, "f4e0758a7ec83bb2cc19324a4628d3b73a31553c010586d2d4a3d0a86891ae2f"),
        (0x123456789a, "e036b49abacd3329590e171f2b5d73209ad8519a2363c59b07b650c0bd42f8ed"),
        (0x3fffffffff, "a663d8e1dc9dc392d790934e1a109240aa4e592a3c2754eafe087d7c272b2908"),
    ];

    fn cipher() -> Cipher {
        Cipher::new(&DataKey::from_bytes(&Vec::from_iter(0..64)).unwrap())
    }

    fn plain() -> Vec<u8> {
        (0..BLOCK).map(|at| (at % 251) as u8).collect()
    }

    fn digest(bytes: &[u8]) -> String {
        Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn blocks_match_those_of_openssl() {
        for (number, expected) in OPENSSL {
            let mut block = plain();
            cipher().encrypt(number, &mut block);
            assert_eq!(digest(&block), expected, "block {number}");
            cipher().decrypt(number, &mut block);
            assert_eq!(block, plain());
        }
    }

    #[test]
    fn each_block_of_a_range_has_its_own_number() {
        let mut both = plain().repeat(2);
        cipher().encrypt(0, &mut both);
        assert_eq!([digest(&both[..BLOCK]), digest(&both[BLOCK..])], [OPENSSL[0].1, OPENSSL[1].1]);
    }
}
