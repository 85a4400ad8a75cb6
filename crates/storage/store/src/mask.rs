//! The masked log: what keeps a guest from forging or predicting the bytes of a record.
//!
//! The log id is drawn when the log is converted, so no older block of the ring contains it. The salt is new for each
//! record and masks its transactions, so a guest controls neither their bytes on the disk nor their checksum.

use std::hash::Hasher;
use std::num::NonZeroU64;

/// Offset of the log id in a record's header.
const LOG_ID_AT: usize = 80;
/// A block that differs from the log id in at most this many bits stays out of the ring, so rot cannot make it a header.
const NEAR_BITS: u32 = 8;

/// The fields that a record of version 2 adds to the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mask {
    pub(crate) log_id: u64,
    pub(crate) salt: u64,
}

impl Mask {
    /// Masks or unmasks transactions: XOR with the outputs of `SplitMix64` seeded with the salt. This is part of the disk
    /// format, so it shares no code with other hashes.
    pub(crate) fn apply(self, transactions: &mut [u8]) {
        let mut state = self.salt;
        let mut next = || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        };
        let (words, tail) = transactions.as_chunks_mut::<8>();
        for word in words {
            *word = (u64::from_le_bytes(*word) ^ next()).to_le_bytes();
        }
        tail.iter_mut().zip(next().to_le_bytes()).for_each(|(byte, key)| *byte ^= key);
    }
}

/// Whether a block has the log id, or nearly, where a header has it. A guest can read the id from a copy of the device.
pub(crate) fn resembles_log_id(block: &[u8], log_id: NonZeroU64) -> bool {
    let field = block.get(LOG_ID_AT..).and_then(<[u8]>::first_chunk);
    field.is_some_and(|field| (u64::from_le_bytes(*field) ^ log_id.get()).count_ones() <= NEAR_BITS)
}

/// Random bits of one mount. They are never written, and reading the disk does not need them.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Secret(pub(crate) u128);

/// What a value is derived for.
#[derive(Clone, Copy)]
pub(crate) enum Use {
    LogId,
    RecordSalt,
    NodeSalt,
}

impl Secret {
    /// A value that cannot be predicted from other derived values.
    pub(crate) fn derive(self, purpose: Use, mount: u64, number: u64) -> u64 {
        #[expect(deprecated, reason = "its replacement takes no key")]
        let mut hasher = std::hash::SipHasher::new_with_keys(self.0 as u64, (self.0 >> 64) as u64);
        hasher.write([purpose as u64, mount, number].map(u64::to_le_bytes).as_flattened());
        hasher.finish()
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}
