//! Extent maps: the state and location of each 4 KiB block of an object, in segments of 64 blocks.

use std::ops::Range;

use cairn_types::{SnapId, Version};
use smallvec::SmallVec;

use crate::codec::{Malformed, Reader, Writer, check_version};

/// Blocks in a segment: 256 KiB.
pub const SEGMENT_BLOCKS: usize = 64;
/// Segments in the largest object: 16 MiB.
pub const MAX_SEGMENTS: u32 = 64;
/// The format of a segment row.
pub const VERSION: u8 = 1;

/// The state of one 4 KiB block of an object (I10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Block {
    /// Never written, or discarded.
    #[default]
    Absent,
    /// Explicit zeros.
    Zero,
    /// Acknowledged, but the data is known to be bad and must be repaired from a peer. The block keeps its location, because
    /// later log records rely on it.
    Lost {
        /// Block number on the device.
        at: u64,
    },
    /// Bytes on the medium.
    Data {
        /// Block number on the device.
        at: u64,
        /// The checksum of the 4 KiB.
        checksum: u32,
    },
}

impl Block {
    /// The block's location on the device, if it has one.
    #[must_use]
    pub fn at(self) -> Option<u64> {
        match self {
            Self::Data { at, .. } | Self::Lost { at } => Some(at),
            Self::Absent | Self::Zero => None,
        }
    }

    /// The block's location, if it has valid data.
    #[must_use]
    pub fn readable_at(self) -> Option<u64> {
        match self {
            Self::Data { at, .. } => Some(at),
            Self::Absent | Self::Zero | Self::Lost { .. } => None,
        }
    }
}

/// One segment of one object. It takes a third of the memory of the equivalent [`Block`]s and resembles its row's encoding,
/// because each small write reads and changes a segment that is not in the CPU cache.
#[derive(Clone, Debug)]
pub struct Segment {
    /// Two bits for each block.
    states: u128,
    places: Places,
    /// Checksums of the data blocks. The other slots are meaningless.
    checksums: [u32; SEGMENT_BLOCKS],
}

/// The device locations of the blocks that have one.
#[derive(Clone, Debug)]
enum Places {
    /// Contiguous: the location that the segment's first block would have, modulo 2^64.
    From(u64),
    Apart(Box<[u64; SEGMENT_BLOCKS]>),
}

const ABSENT: u8 = 0;
const ZERO: u8 = 1;
const LOST: u8 = 2;
const DATA: u8 = 3;
/// The bit of each state that marks a block with a location.
const PLACED: u128 = u128::MAX / 3 * 2;
/// The states where every block is data.
const ALL_DATA: u128 = u128::MAX;

impl Default for Segment {
    fn default() -> Self {
        Self { states: 0, places: Places::From(0), checksums: [0; SEGMENT_BLOCKS] }
    }
}

impl PartialEq for Segment {
    fn eq(&self, other: &Self) -> bool {
        self.blocks().eq(other.blocks())
    }
}

impl Eq for Segment {}

impl Segment {
    /// Whether all blocks are absent, so that the segment needs no row.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        self.states == 0
    }

    /// The block at a slot below [`SEGMENT_BLOCKS`].
    #[must_use]
    pub fn block(&self, slot: usize) -> Block {
        match self.state(slot) {
            ABSENT => Block::Absent,
            ZERO => Block::Zero,
            LOST => Block::Lost { at: self.places.of(slot) },
            _ => Block::Data { at: self.places.of(slot), checksum: self.checksums[slot] },
        }
    }

    /// All blocks in order.
    pub fn blocks(&self) -> impl Iterator<Item = Block> {
        (0..SEGMENT_BLOCKS).map(|slot| self.block(slot))
    }

    /// Replaces the block at a slot.
    pub fn set(&mut self, slot: usize, block: Block) {
        self.states &= !(3 << (2 * slot));
        if let Some(at) = block.at() {
            self.places.set(slot..slot + 1, at, self.states & PLACED == 0);
        }
        let state = match block {
            Block::Absent => ABSENT,
            Block::Zero => ZERO,
            Block::Lost { .. } => LOST,
            Block::Data { checksum, .. } => {
                self.checksums[slot] = checksum;
                DATA
            }
        };
        self.states |= u128::from(state) << (2 * slot);
    }

    fn state(&self, slot: usize) -> u8 {
        (self.states >> (2 * slot)) as u8 & 3
    }

    /// Adds the row's value: version, block states (2 bits each), extents, checksums.
    pub(crate) fn encode(&self, w: &mut Writer) {
        let extents = self.extents();
        w.u8(VERSION).u128(self.states).u8(extents.len() as u8);
        for (first, len, at) in extents {
            // Codec 0 means uncompressed, so the stored length equals the length. Shard 0 means not erasure coded.
            w.u8(first).u8(len).u8(0).u8(0).u16(u16::from(len)).raw(&at.to_le_bytes()[..6]);
        }
        if self.states == ALL_DATA {
            w.raw(self.checksums.map(u32::to_le_bytes).as_flattened());
            return;
        }
        for slot in (0..SEGMENT_BLOCKS).filter(|slot| self.state(*slot) == DATA) {
            w.u32(self.checksums[slot]);
        }
    }

    /// Runs of blocks that lie side by side on the device: (first block, blocks, device block).
    fn extents(&self) -> SmallVec<[(u8, u8, u64); SEGMENT_BLOCKS]> {
        let mut extents = SmallVec::new();
        if let (ALL_DATA, Places::From(at)) = (self.states, &self.places) {
            extents.push((0, SEGMENT_BLOCKS as u8, *at));
            return extents;
        }
        for slot in (0..SEGMENT_BLOCKS).filter(|slot| self.state(*slot) >= LOST) {
            let at = self.places.of(slot);
            match extents.last_mut() {
                Some((first, len, start)) if usize::from(*first + *len) == slot && *start + u64::from(*len) == at => {
                    *len += 1;
                }
                _ => extents.push((slot as u8, 1, at)),
            }
        }
        extents
    }

    /// Reads a row's value.
    ///
    /// # Errors
    /// When it is of an unknown version or codec, or contradicts itself.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        let version = r.u8("version")?;
        check_version("segment", version, VERSION..=VERSION)?;
        let mut segment = Self { states: r.u128("block states")?, ..Self::default() };
        let mut placed = 0;
        for _ in 0..r.u8("extent count")? {
            let (slots, at) = decode_extent(&mut r)?;
            segment.places.set(slots.clone(), at, placed == 0);
            placed |= PLACED.unbounded_shr(128 - 2 * slots.len() as u32).unbounded_shl(2 * slots.start as u32);
        }
        if placed != segment.states & PLACED {
            let block = (placed ^ segment.states & PLACED).trailing_zeros() / 2;
            return Err(Malformed::Value { field: "state or extent of block", value: block.into() });
        }
        if segment.states == ALL_DATA {
            let checksums = r.raw(4 * SEGMENT_BLOCKS, "block checksum")?.as_chunks().0;
            segment.checksums = std::array::from_fn(|slot| u32::from_le_bytes(checksums[slot]));
        } else {
            for slot in 0..SEGMENT_BLOCKS {
                if segment.state(slot) == DATA {
                    segment.checksums[slot] = r.u32("block checksum")?;
                }
            }
        }
        r.finish()?;
        Ok(segment)
    }
}

/// Decodes an extent: its slots, and the location of the first.
fn decode_extent(r: &mut Reader<'_>) -> Result<(Range<usize>, u64), Malformed> {
    let (first, len) = (r.u8("extent start")?, r.u8("extent length")?);
    let (codec, shard, stored) = (r.u8("codec")?, r.u8("shard")?, r.u16("stored length")?);
    if codec != 0 || shard != 0 || stored != u16::from(len) {
        return Err(Malformed::Value { field: "extent codec", value: codec.into() });
    }
    let mut at = [0u8; 8];
    at[..6].copy_from_slice(r.raw(6, "extent place")?);
    let slots = usize::from(first)..usize::from(first) + usize::from(len);
    if slots.end > SEGMENT_BLOCKS {
        return Err(Malformed::Value { field: "extent length", value: len.into() });
    }
    Ok((slots, u64::from_le_bytes(at)))
}

impl Places {
    fn of(&self, slot: usize) -> u64 {
        match self {
            Self::From(first) => first.wrapping_add(slot as u64),
            Self::Apart(places) => places[slot],
        }
    }

    /// Places these slots contiguously from `at` on. `alone` means that no other slot has a location.
    fn set(&mut self, slots: Range<usize>, at: u64, alone: bool) {
        let first = at.wrapping_sub(slots.start as u64);
        match self {
            _ if alone => *self = Self::From(first),
            Self::From(same) if *same == first => {}
            Self::From(_) => {
                let place = |slot| if slots.contains(&slot) { first.wrapping_add(slot as u64) } else { self.of(slot) };
                *self = Self::Apart(Box::new(std::array::from_fn(place)));
            }
            Self::Apart(places) => places[slots].iter_mut().zip(at..).for_each(|(place, at)| *place = at),
        }
    }
}

/// The segments whose bits are set, in order.
pub(crate) fn segments_in(mask: u64) -> impl Iterator<Item = u16> {
    (mask.trailing_zeros() as u16..(u64::BITS - mask.leading_zeros()) as u16)
        .filter(move |segment| mask >> segment & 1 == 1)
}

/// An object's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ObjectInfo {
    /// The last log entry that changed it; the default if it came from recovery.
    pub version: Version,
    /// The snapshot context under which it was created. It is known to be absent before that.
    pub birth: SnapId,
    /// The newest snapshot context of any write.
    pub snap_context: SnapId,
    /// Which of its segments have a row, one bit each.
    pub segments: u64,
    /// Number of other objects that share its extents; 0 until there are snapshots.
    pub shared: u32,
}

impl ObjectInfo {
    /// Adds the row's value.
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u8(VERSION).u64(self.version.c.0).u64(self.version.seq);
        w.u64(self.birth.0).u64(self.snap_context.0).u64(self.segments).u32(self.shared);
    }

    /// Reads a row's value.
    ///
    /// # Errors
    /// When it is of an unknown version or cut short.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        let version = r.u8("version")?;
        check_version("object", version, VERSION..=VERSION)?;
        let info = Self {
            version: Version { c: cairn_types::ConfVersion(r.u64("c")?), seq: r.u64("seq")? },
            birth: SnapId(r.u64("birth")?),
            snap_context: SnapId(r.u64("snapshot context")?),
            segments: r.u64("segments")?,
            shared: r.u32("shared")?,
        };
        r.finish()?;
        Ok(info)
    }
}

#[cfg(test)]
mod tests {
    use cairn_types::id::mix;

    use super::*;

    fn encoded(segment: &Segment) -> Vec<u8> {
        let mut w = Writer::default();
        segment.encode(&mut w);
        w.bytes
    }

    #[test]
    fn a_segment_holds_what_an_array_holds() {
        for seed in 0..200 {
            let (mut segment, mut array, mut random) = (Segment::default(), [Block::Absent; SEGMENT_BLOCKS], seed);
            for _ in 0..12 {
                random = mix(random);
                let [first, len, kind, at, ..] = random.to_le_bytes().map(usize::from);
                let first = if first > 127 { 0 } else { first % SEGMENT_BLOCKS };
                for (i, slot) in (first..SEGMENT_BLOCKS).take(len % 128).enumerate() {
                    let at = (at % 3 * 20 + i) as u64;
                    let data = Block::Data { at, checksum: mix(random + at) as u32 };
                    array[slot] = [Block::Absent, Block::Zero, Block::Lost { at }, data, data, data][kind % 6];
                    segment.set(slot, array[slot]);
                }
                assert!(segment.blocks().eq(array), "seed {seed}");
                assert!(Segment::decode(&encoded(&segment)).unwrap().blocks().eq(array), "seed {seed}");
                assert_eq!(segment.is_absent(), array == [Block::Absent; SEGMENT_BLOCKS]);
            }
        }
    }

    #[test]
    fn segments_survive_the_trip() {
        let mut segment = Segment::default();
        segment.set(0, Block::Zero);
        segment.set(1, Block::Lost { at: 77 });
        for i in 5..20u64 {
            segment.set(i as usize, Block::Data { at: 0x0102_0304_0500 + i, checksum: i as u32 });
        }
        segment.set(63, Block::Data { at: 9, checksum: 1 });
        assert_eq!(segment.extents().len(), 3);
        let bytes = encoded(&segment);
        assert_eq!(Segment::decode(&bytes).unwrap(), segment);
        assert!(Segment::decode(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn the_largest_row_is_bounded() {
        let mut segment = Segment::default();
        for slot in 0..SEGMENT_BLOCKS {
            segment.set(slot, Block::Data { at: slot as u64 * 2, checksum: 1 });
        }
        assert_eq!(encoded(&segment).len(), 1 + 16 + 1 + 64 * 12 + 64 * 4);
        assert!(encoded(&segment).len() <= crate::tree::MAX_VALUE);
    }

    #[test]
    fn an_extent_beside_its_blocks_is_refused() {
        let mut segment = Segment::default();
        segment.set(0, Block::Data { at: 1, checksum: 1 });
        let mut bytes = encoded(&segment);
        for first in [1, 64, 255] {
            bytes[18] = first;
            assert!(Segment::decode(&bytes).is_err());
        }
    }

    #[test]
    fn an_unknown_codec_is_refused() {
        let mut segment = Segment::default();
        segment.set(0, Block::Data { at: 1, checksum: 1 });
        let mut bytes = encoded(&segment);
        bytes[20] = 3;
        assert!(Segment::decode(&bytes).is_err());
    }
}
