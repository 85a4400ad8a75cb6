//! Finds the logical sector size that a volume's content needs, from its partition table or superblock.

use crate::fields::Fields;
use crate::{Blocks, TransferError};

/// Bytes read at the start of a volume or partition. The btrfs superblock and the first ZFS label lie within them.
const HEAD_LEN: u64 = 128 << 10;

/// What a volume holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Completes the sentence "the volume holds ...".
    pub what: String,
    /// The sector size that it needs: 512 or 4096. `None` if it works with both.
    pub sector_size: Option<u32>,
    /// The bytes that it claims to span, if its header says so.
    pub len: Option<u64>,
}

impl Layout {
    fn needs(sector_size: u32, what: impl Into<String>) -> Self {
        Self { what: what.into(), sector_size: Some(sector_size), len: None }
    }

    /// Content whose smallest unit of I/O has `unit` bytes. It works on any device whose sectors are no larger.
    fn with_unit(name: &str, unit: u64, unit_name: &str) -> Option<Self> {
        let what = format!("{name} with {unit}-byte {unit_name}");
        (unit.is_power_of_two() && unit >= 512).then(|| Self {
            what,
            sector_size: (unit < 4096).then_some(512),
            len: None,
        })
    }

    fn spanning(self, count: u64, unit: u64) -> Self {
        Self { len: count.checked_mul(unit), ..self }
    }
}

/// What the volume holds; `None` if it is not recognised.
///
/// # Errors
/// When the volume cannot be read.
pub async fn probe(volume: &dyn Blocks) -> Result<Option<Layout>, TransferError> {
    let head = head_at(volume, 0).await?;
    match recognise(Fields(&head)) {
        Some(layout) => Ok(Some(layout)),
        None => mbr(volume, Fields(&head)).await,
    }
}

async fn head_at(volume: &dyn Blocks, offset: u64) -> Result<bytes::Bytes, TransferError> {
    match HEAD_LEN.min(volume.size().saturating_sub(offset)) {
        0 => Ok(bytes::Bytes::new()),
        len => volume.read(offset, len).await.map_err(TransferError::volume(offset)),
    }
}

fn recognise(head: Fields<'_>) -> Option<Layout> {
    // Containers come first: their headers can be followed by the remains of an older filesystem.
    let probes = [gpt, luks, lvm, raid, xfs, ext, boot_sector, btrfs, optical, zfs, oracle_asm];
    probes.iter().find_map(|probe| probe(head))
}

/// The header is in the second sector, so its position gives the sector size.
fn gpt(head: Fields<'_>) -> Option<Layout> {
    let sector = [512, 4096].into_iter().find(|at| head.has(*at, b"EFI PART"))?;
    let layout = Layout::needs(sector as u32, format!("a GPT partition table for {sector}-byte sectors"));
    let backup_header = head.le(sector + 32, 8)?;
    Some(layout.spanning(backup_header.saturating_add(1), sector as u64))
}

/// The content is encrypted, and may use units as small as the encryption's sectors.
fn luks(head: Fields<'_>) -> Option<Layout> {
    if !head.has(0, b"LUKS\xba\xbe") {
        return None;
    }
    let stated = || {
        let value = head.after(b"\"sector_size\"")?.after(b":")?.0.trim_ascii_start();
        let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
        std::str::from_utf8(&value[..digits]).ok()?.parse().ok()
    };
    match head.be(6, 2)? {
        1 => Layout::with_unit("LUKS1", 512, "sectors"),
        _ => Layout::with_unit("LUKS2", stated().unwrap_or(512), "sectors"),
    }
}

/// The label does not record a sector size, and every filesystem in a logical volume works with 512.
fn lvm(head: Fields<'_>) -> Option<Layout> {
    let labelled = (0..4).any(|sector| head.has(sector * 512, b"LABELONE") && head.has(sector * 512 + 24, b"LVM2 001"));
    labelled.then(|| Layout::needs(512, "an LVM physical volume"))
}

/// Superblock versions 1.1 and 1.2. With older ones the array's content starts at offset 0, and is found there.
fn raid(head: Fields<'_>) -> Option<Layout> {
    let found = [0, 4096].into_iter().any(|at| head.has(at, b"\xfc\x4e\x2b\xa9\x01\0\0\0"));
    found.then(|| Layout::needs(512, "a member of a Linux RAID array"))
}

fn xfs(head: Fields<'_>) -> Option<Layout> {
    if !head.has(0, b"XFSB") {
        return None;
    }
    Some(Layout::with_unit("xfs", head.be(102, 2)?, "sectors")?.spanning(head.be(8, 8)?, head.be(4, 4)?))
}

fn ext(head: Fields<'_>) -> Option<Layout> {
    const INCOMPAT_64BIT: u64 = 0x80;
    let superblock = Fields(head.0.get(1024..)?);
    let (shift, revision) = (superblock.le(0x18, 4)?, superblock.le(0x4c, 4)?);
    if !superblock.has(0x38, b"\x53\xef") || shift > 6 || revision > 1 {
        return None;
    }
    let high = if superblock.le(0x60, 4)? & INCOMPAT_64BIT == 0 { 0 } else { superblock.le(0x150, 4)? };
    let (blocks, block_size) = (high << 32 | superblock.le(4, 4)?, 1024 << shift);
    Some(Layout::with_unit("ext2/3/4", block_size, "blocks")?.spanning(blocks, block_size))
}

/// NTFS, exFAT, BitLocker and FAT. Windows mounts them only with the sector size that they were made for.
fn boot_sector(head: Fields<'_>) -> Option<Layout> {
    let stated = head.le(11, 2)?;
    let (name, sector, count) = if head.has(3, b"NTFS    ") {
        ("NTFS", stated, head.le(40, 8))
    } else if head.has(3, b"EXFAT   ") {
        ("exFAT", 1_u64.checked_shl(head.le(108, 1)? as u32)?, head.le(72, 8))
    } else if head.has(3, b"-FVE-FS-") {
        ("BitLocker", stated, None)
    } else if head.has(54, b"FAT") || head.has(82, b"FAT32") {
        ("FAT", stated, head.le(19, 2).filter(|count| *count > 0).or(head.le(32, 4)))
    } else {
        return None;
    };
    let layout = Layout::with_unit(name, sector, "sectors")?;
    let len = count.and_then(|count| count.checked_mul(sector));
    Some(Layout { sector_size: layout.sector_size.or(Some(4096)), len, ..layout })
}

fn btrfs(head: Fields<'_>) -> Option<Layout> {
    let superblock = Fields(head.0.get(64 << 10..)?);
    if !superblock.has(0x40, b"_BHRfS_M") {
        return None;
    }
    let device_bytes = superblock.le(0xd1, 8)?;
    Some(Layout::with_unit("btrfs", superblock.le(0x90, 4)?, "sectors")?.spanning(device_bytes, 1))
}

/// Both have blocks of at most 2048 bytes.
fn optical(head: Fields<'_>) -> Option<Layout> {
    if head.has(0x8001, b"CD001") {
        return Some(Layout::needs(512, "an ISO 9660 filesystem").spanning(head.le(0x8050, 4)?, head.le(0x8080, 2)?));
    }
    // The second descriptor follows after 2048 bytes, or after one block if blocks are larger.
    (head.has(0x8001, b"BEA01") && head.has(0x8801, b"NSR0")).then(|| Layout::needs(512, "a UDF filesystem"))
}

/// The label is an XDR list of names and values. This finds the name `ashift` with one value of type u64.
fn zfs(head: Fields<'_>) -> Option<Layout> {
    let label = Fields(head.0.get(16 << 10..)?);
    let shift = label.after(b"\0\0\0\x06ashift\0\0\0\0\0\x08\0\0\0\x01")?.be(0, 8)?;
    Layout::with_unit("a ZFS pool", 1_u64.checked_shl(shift.try_into().ok()?)?, "sectors")
}

fn oracle_asm(head: Fields<'_>) -> Option<Layout> {
    head.has(32, b"ORCLDISK").then(|| Layout::needs(512, "an Oracle ASM disk"))
}

/// An MBR counts in sectors and does not record their size. Where the partitions' content starts tells it.
async fn mbr(volume: &dyn Blocks, head: Fields<'_>) -> Result<Option<Layout>, TransferError> {
    let Some(partitions) = partitions(head) else { return Ok(None) };
    let end = partitions.iter().map(|(start, count)| start + count).max().unwrap_or(0);
    let layout = |sector: u32| {
        let what = format!("an MBR partition table for {sector}-byte sectors");
        Some(Layout::needs(sector, what).spanning(end, sector.into()))
    };
    if end * 4096 > volume.size() {
        return Ok(layout(512));
    }
    for (start, _) in &partitions {
        for sector in [512, 4096] {
            if recognise(Fields(&head_at(volume, start * u64::from(sector)).await?)).is_some() {
                return Ok(layout(sector));
            }
        }
    }
    // Partitioning tools start the first partition at 1 MiB.
    Ok(layout(if partitions[0].0 * 4096 == 1 << 20 { 4096 } else { 512 }))
}

/// First sector and length of each primary partition, in disk order; `None` if there is no table or it is empty.
fn partitions(head: Fields<'_>) -> Option<Vec<(u64, u64)>> {
    if !head.has(510, b"\x55\xaa") {
        return None;
    }
    let mut partitions = Vec::new();
    for entry in (446..510).step_by(16) {
        let (status, start, count) = (head.le(entry, 1)?, head.le(entry + 8, 4)?, head.le(entry + 12, 4)?);
        if status & 0x7f != 0 {
            return None;
        }
        if start > 0 && count > 0 {
            partitions.push((start, count));
        }
    }
    partitions.sort_unstable();
    (!partitions.is_empty()).then_some(partitions)
}
