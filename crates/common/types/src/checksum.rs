//! The end-to-end checksum of a volume block, from the client to the disk and back.
//!
//! It must distinguish a block from the one it replaced, for any guest data. That rules out a CRC: all blocks that end in the
//! CRC of their other bytes have the same CRC (decision 0104).

/// One checksum per block. Up to four are stored inline, so a small write needs no allocation.
pub type Checksums = smallvec::SmallVec<[u32; 4]>;

/// The low 32 bits of XXH3 (64 bits, seed 0) over `block`. Part of the disk format and of the protocol.
#[inline(never)] // Compiled here, where the root manifest asks for full optimisation.
pub fn block_checksum(block: &[u8]) -> u32 {
    twox_hash::XxHash3_64::oneshot(block) as u32
}

#[cfg(test)]
mod tests {
    use super::block_checksum;

    #[test]
    fn the_function_is_fixed() {
        assert_eq!(block_checksum(&[7; 4096]), 0x74b6_859d);
    }

    #[test]
    fn every_flipped_bit_of_a_block_shows() {
        for fill in [0, 0xff] {
            let mut block = [fill; 4096];
            let whole = block_checksum(&block);
            for bit in 0..block.len() * 8 {
                block[bit / 8] ^= 1 << (bit % 8);
                assert_ne!(block_checksum(&block), whole, "bit {bit}");
                block[bit / 8] = fill;
            }
        }
    }
}
