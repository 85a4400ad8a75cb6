//! ext2, ext3 and ext4: what the superblock says, and the tools that repair and grow such a filesystem. All of it blocks.
//!
//! Field offsets are those of the kernel's Documentation/filesystems/ext4/super.rst.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use super::NodeError;
use super::tool::{self, ToolError};

const STATE_CLEAN: u16 = 1;
const STATE_ERRORS: u16 = 2;
const COMPAT_HAS_JOURNAL: u32 = 0x4;
const INCOMPAT_META_BG: u32 = 0x10;
const INCOMPAT_64BIT: u32 = 0x80;
/// resize2fs leaves out a last block group that has fewer blocks than this besides its metadata.
const MIN_GROUP_DATA_BLOCKS: u64 = 50;

/// A primary superblock.
#[derive(Clone)]
pub(super) struct Superblock(Box<[u8; 1024]>);

/// Identifies a filesystem and its latest read-write mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MountStamp {
    pub(super) uuid: u128,
    pub(super) time: u32,
    /// Mounts since the last full check, which sets it to 0.
    pub(super) count: u16,
}

impl Superblock {
    /// From the first bytes of a device; `None` if they hold no such filesystem.
    pub(super) fn parse(head: &[u8]) -> Option<Self> {
        let found = Self(Box::new(head.get(1024..2048)?.try_into().ok()?));
        (found.u16(0x38) == 0xef53 && found.u32(0x18) <= 6).then_some(found)
    }

    pub(super) fn read(device: &Path) -> Result<Option<Self>, NodeError> {
        let mut head = [0; 2048];
        let read = File::open(device).and_then(|file| file.read_exact_at(&mut head, 0));
        read.map(|()| Self::parse(&head)).map_err(NodeError::system("reading the superblock", device))
    }

    /// Like [`Self::read`], for a device that is known to hold such a filesystem.
    pub(super) fn of(device: &Path) -> Result<Self, NodeError> {
        let report = "it has no superblock".to_owned();
        Self::read(device)?.ok_or_else(|| NodeError::Damaged { device: device.to_owned(), tool: "e2fsck", report })
    }

    fn u16(&self, at: usize) -> u16 {
        u16::from_le_bytes([self.0[at], self.0[at + 1]])
    }

    fn u32(&self, at: usize) -> u32 {
        u32::from_le_bytes(self.0[at..at + 4].try_into().expect("four bytes"))
    }

    fn has_incompat(&self, feature: u32) -> bool {
        self.u32(0x60) & feature != 0
    }

    pub(super) fn block_size(&self) -> u32 {
        1024 << self.u32(0x18)
    }

    fn blocks(&self) -> u64 {
        let high = if self.has_incompat(INCOMPAT_64BIT) { self.u32(0x150) } else { 0 };
        u64::from(high) << 32 | u64::from(self.u32(0x4))
    }

    pub(super) fn bytes(&self) -> Option<u64> {
        self.blocks().checked_mul(self.block_size().into())
    }

    pub(super) fn stamp(&self) -> MountStamp {
        let uuid = u128::from_be_bytes(self.0[0x68..0x78].try_into().expect("sixteen bytes"));
        MountStamp { uuid, time: self.u32(0x2c), count: self.u16(0x34) }
    }

    /// Whether the kernel or a tool has recorded an error.
    pub(super) fn has_errors(&self) -> bool {
        self.u16(0x3a) & STATE_ERRORS != 0
    }

    /// Whether an unmounted filesystem needs e2fsck. A journal to replay is no reason: the mount does that.
    pub(super) fn needs_repair(&self) -> bool {
        self.has_errors() || self.u16(0x3a) & STATE_CLEAN == 0
    }

    /// Whether the kernel can grow it in transactions, which makes growing it while mounted safe against a crash.
    pub(super) fn has_journal(&self) -> bool {
        self.u32(0x5c) & COMPAT_HAS_JOURNAL != 0
    }

    fn first_block(&self) -> u64 {
        self.u32(0x14).into()
    }

    fn group_blocks(&self) -> u64 {
        self.u32(0x20).max(1).into()
    }

    fn group_inodes(&self) -> u64 {
        self.u32(0x28).max(1).into()
    }

    fn reserved_descriptor_blocks(&self) -> u64 {
        self.u16(0xce).into()
    }

    /// Blocks of group descriptors in a filesystem of `blocks`.
    fn descriptor_blocks(&self, blocks: u64) -> u64 {
        let size = if self.has_incompat(INCOMPAT_64BIT) { self.u16(0xfe).clamp(32, 1024) } else { 32 };
        let groups = blocks.saturating_sub(self.first_block()).div_ceil(self.group_blocks());
        groups.div_ceil(u64::from(self.block_size()) / u64::from(size))
    }

    /// Inode numbers have 32 bits, and so have block numbers without the feature `64bit`.
    fn max_blocks(&self) -> u64 {
        let by_inodes = u64::from(u32::MAX) / self.group_inodes() * self.group_blocks();
        if self.has_incompat(INCOMPAT_64BIT) { by_inodes } else { by_inodes.min(u32::MAX.into()) }
    }

    /// The largest size that this filesystem can have, in bytes.
    pub(super) fn max_bytes(&self) -> u64 {
        self.max_blocks().saturating_mul(self.block_size().into())
    }

    /// The blocks that it should have on a device of `size` bytes; `None` if it cannot become larger.
    pub(super) fn growth_target(&self, size: u64) -> Option<u64> {
        let block_size = u64::from(self.block_size());
        let cluster_blocks = 1 << self.u32(0x1c).saturating_sub(self.u32(0x18)).min(20);
        let blocks = (size / block_size).min(self.max_blocks()) / cluster_blocks * cluster_blocks;
        let inode_size = u64::from(self.u16(0x58).max(128));
        // Two bitmaps, the inode table, and perhaps a backup of the superblock and the descriptors.
        let metadata = 3
            + (self.group_inodes() * inode_size).div_ceil(block_size)
            + self.descriptor_blocks(blocks)
            + self.reserved_descriptor_blocks();
        let last_group = blocks.saturating_sub(self.first_block()) % self.group_blocks();
        let blocks = if last_group < metadata + MIN_GROUP_DATA_BLOCKS { blocks - last_group } else { blocks };
        (blocks > self.blocks()).then_some(blocks)
    }

    /// Whether the descriptor table would outgrow its reserved blocks. resize2fs then moves metadata and files out of the
    /// table's way, which can destroy the filesystem.
    fn outgrows_descriptors(&self, blocks: u64) -> bool {
        let available = self.descriptor_blocks(self.blocks()) + self.reserved_descriptor_blocks();
        !self.has_incompat(INCOMPAT_META_BG) && self.descriptor_blocks(blocks) > available
    }
}

/// Checks the whole filesystem, and makes the repairs that need no decision.
pub(super) fn repair(device: &Path) -> Result<(), NodeError> {
    match tool::run(Command::new("e2fsck").args(["-f", "-p"]).arg(device)) {
        Err(error @ ToolError::Uncorrected { .. }) => {
            Err(NodeError::Damaged { device: device.to_owned(), tool: "e2fsck", report: error.to_string() })
        }
        other => Ok(other.map(drop)?),
    }
}

/// Checks the whole filesystem without writing to it.
pub(super) fn verify(device: &Path) -> Result<(), ToolError> {
    tool::run(Command::new("e2fsck").args(["-f", "-n"]).arg(device)).map(drop)
}

/// Grows an unmounted filesystem to a device of `size` bytes, and checks the result.
pub(super) fn grow_offline(device: &Path, size: u64) -> Result<(), NodeError> {
    repair(device)?;
    let superblock = Superblock::of(device)?;
    let Some(blocks) = superblock.growth_target(size) else { return Ok(()) };
    if superblock.outgrows_descriptors(blocks) {
        convert_to_meta_bg(device, &superblock)?;
    }
    resize(device, blocks)?;
    Ok(verify(device)?)
}

/// On a mounted filesystem the kernel does the work, and requires `CAP_SYS_RESOURCE`.
pub(super) fn resize(device: &Path, blocks: u64) -> Result<(), NodeError> {
    Ok(tool::run(Command::new("resize2fs").arg(device).arg(blocks.to_string())).map(drop)?)
}

/// Makes the change that the kernel makes when a mounted filesystem has no reserved descriptor blocks left: the present
/// descriptors stay where they are, and further ones go into the new block groups. Nothing is moved.
fn convert_to_meta_bg(device: &Path, superblock: &Superblock) -> Result<(), NodeError> {
    tracing::info!(device = %device.display(), "converting the filesystem to meta_bg, the ext4 layout that lets it grow further");
    let first_meta_bg = superblock.descriptor_blocks(superblock.blocks());
    let set_first = format!("ssv first_meta_bg {first_meta_bg}");
    let mut output = String::new();
    for request in ["ssv reserved_gdt_blocks 0", &set_first, "feature -resize_inode meta_bg"] {
        output += &tool::run(Command::new("debugfs").args(["-w", "-R", request]).arg(device))?;
    }
    // debugfs exits with 0 also when a request fails.
    let converted = Superblock::of(device)?;
    if !converted.has_incompat(INCOMPAT_META_BG)
        || converted.reserved_descriptor_blocks() != 0
        || u64::from(converted.u32(0x104)) != first_meta_bg
    {
        return Err(NodeError::NotConverted(output.chars().take(400).collect()));
    }
    // Frees the resize inode and the reserved blocks. The filesystem had no other errors a moment ago.
    Ok(tool::run(Command::new("e2fsck").args(["-f", "-y"]).arg(device)).map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// An image with the file `f`.
    fn image(options: &str, size: u64) -> (tempfile::NamedTempFile, String) {
        let (image, files) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
        image.as_file().set_len(size).unwrap();
        let content = (0..8000).map(|n| n.to_string()).collect::<String>();
        std::fs::write(files.path().join("f"), &content).unwrap();
        let mut mkfs = Command::new("mke2fs");
        tool::run(mkfs.args(options.split(' ')).args(["-q", "-F", "-d"]).arg(files.path()).arg(image.path())).unwrap();
        (image, content)
    }

    #[test]
    fn a_filesystem_grows_far_beyond_its_reserved_descriptor_blocks() {
        for (options, from, to) in [
            // As release 0.1.0 formats.
            ("-t ext4 -b 4096 -m 0", 64 * MIB, 100 << 30),
            ("-t ext4 -b 4096 -m 0", 8 * MIB, 10 << 30),
            ("-t ext4 -b 1024", 100 * MIB, 40 << 30),
            ("-t ext4 -b 4096 -O ^resize_inode", 300 * MIB, 20 << 30),
            ("-t ext3 -b 4096 -N 64", 8 * MIB, 40 << 30),
            ("-t ext2 -b 1024 -N 64", 4 * MIB, 5 << 30),
        ] {
            let (image, content) = image(options, from);
            image.as_file().set_len(to).unwrap();
            grow_offline(image.path(), to).unwrap_or_else(|error| panic!("{options}: {error}"));
            let grown = Superblock::of(image.path()).unwrap();
            assert!(grown.has_incompat(INCOMPAT_META_BG), "{options}");
            assert_eq!((grown.bytes(), grown.growth_target(to)), (Some(to), None), "{options}");
            let read = tool::run(Command::new("debugfs").args(["-R", "cat f"]).arg(image.path())).unwrap();
            assert!(read.contains(&content), "{options}");
        }
    }

    #[test]
    fn modest_growth_keeps_the_layout_and_is_not_repeated_for_a_useless_tail() {
        let (image, _) = image("-t ext4 -b 4096", 64 * MIB);
        for size in [65 * MIB, 129 * MIB, 133 * MIB, 200 * MIB] {
            image.as_file().set_len(size).unwrap();
            grow_offline(image.path(), size).unwrap();
            let grown = Superblock::of(image.path()).unwrap();
            assert!(!grown.has_incompat(INCOMPAT_META_BG) && grown.bytes().unwrap() > size - 8 * MIB, "{size}");
            assert_eq!(grown.growth_target(size), None, "{size}");
        }
    }

    #[test]
    fn growth_stops_at_the_limits_of_the_format() {
        let target = |options| Superblock::of(image(options, 128 * MIB).0.path()).unwrap().growth_target(1 << 50);
        assert_eq!(target("-t ext3 -b 4096 -N 64"), Some(u32::MAX.into()));
        assert_eq!(target("-t ext4 -b 4096 -N 32768"), Some((1 << 32) - 32768));
    }

    #[test]
    fn damage_that_needs_a_decision_is_reported() {
        let (image, _) = image("-t ext4 -b 4096", 16 * MIB);
        assert!(!Superblock::of(image.path()).unwrap().needs_repair());
        // The superblock now claims more blocks than there are.
        image.as_file().set_len(9 * MIB).unwrap();
        assert!(matches!(repair(image.path()), Err(NodeError::Damaged { .. })));
        let missing = repair(Path::new("/no/such/device")).unwrap_err();
        assert!(matches!(missing, NodeError::Tool(ToolError::Failed { code: 8, .. })), "{missing}");
    }
}
