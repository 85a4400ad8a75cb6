//! Each structure in a version that this build does not support: the store names both versions and the remedy, writes
//! nothing, and does not call it damage.

use bytes::Bytes;
use cairn_disk::{Disk, SimDisk};

use super::harness::{Bench, appended, bytes, object, pg, small, write};
use crate::key::{Part, RowKey};
use crate::scan::scan;
use crate::superblock::{COPIES, REGIONS_START};
use crate::{Transaction, open, read_superblock, record, superblock, verify};

/// A disk whose index is one leaf with every kind of row, and whose log has one record.
fn disk() -> SimDisk {
    filled(Bench::new(1))
}

fn filled(mut bench: Bench) -> SimDisk {
    bench.persist(appended(pg(0), 0, vec![write(1, object(pg(0), 0), 0, bytes(1, 1))]));
    bench.store.put_note(b"note", Bytes::from_static(b"set"));
    bench.persist(Transaction::new(pg(0), 1));
    bench.checkpoint();
    bench.persist(Transaction::new(pg(0), 1));
    bench.disk
}

fn patch(disk: &SimDisk, at: u64, change: impl FnOnce(&mut [u8])) {
    let mut block = vec![0; 4096];
    disk.read_at(at, &mut block).unwrap();
    change(&mut block);
    disk.write_at(at, &[block.into()]).unwrap();
    disk.sync().unwrap();
}

fn patch_superblock(disk: &SimDisk, at: u64, change: impl FnOnce(&mut [u8])) {
    patch(disk, at, |block| {
        change(block);
        let crc = superblock::checksum(block);
        block[12..16].copy_from_slice(&crc.to_le_bytes());
    });
}

fn patch_root(disk: &SimDisk, change: impl FnOnce(&mut [u8])) {
    let superblock = read_superblock(disk).unwrap().unwrap();
    let mut crc = 0;
    patch(disk, superblock.checkpoint.root.unwrap().block * 4096, |node| {
        change(node);
        crc = crc32c::crc32c(node);
    });
    patch_superblock(disk, superblock.slot(), |block| block[140..144].copy_from_slice(&crc.to_le_bytes()));
}

fn assert_refused(disk: &SimDisk, cause: &str) {
    let before = disk.io_index();
    for error in [open(disk, small()).err(), verify(disk).err()] {
        let error = error.unwrap_or_else(|| panic!("not refused: {cause}"));
        let text = error.to_string();
        assert!(error.is_unsupported_format() && text.contains(cause), "{text}");
        assert!(text.ends_with("; run the newer release of Cairn that wrote it, or a later one"), "{text}");
    }
    assert_eq!(disk.io_index(), before, "nothing is written");
}

/// Gives the first row of a kind version 9.
fn assert_row_refused(what: &str, is_kind: fn(&RowKey) -> bool) {
    let disk = disk();
    patch_root(&disk, |leaf| {
        let mut at = 32;
        loop {
            let [key, value] = [at, at + 2].map(|at| usize::from(u16::from_le_bytes([leaf[at], leaf[at + 1]])));
            at += 4 + key;
            if is_kind(&RowKey::decode(&leaf[at - key..at]).unwrap().0) {
                leaf[at] = 9;
                return;
            }
            at += value;
        }
    });
    assert_refused(&disk, &format!("{what} has format version 9, and this build supports version 1"));
}

#[test]
fn a_newer_superblock_in_either_copy_is_refused() {
    for copy in COPIES {
        let disk = disk();
        patch_superblock(&disk, copy, |block| block[8] = 9);
        assert_refused(&disk, "superblock has format version 9, and this build supports version 2");
    }
}

#[test]
fn unknown_feature_bits_in_either_copy_are_refused() {
    for (field, at) in [("ro_compat", 24), ("incompat", 32)] {
        for copy in COPIES {
            let disk = disk();
            patch_superblock(&disk, copy, |block| block[at] = 0x80);
            assert_refused(&disk, &format!("{field} feature bits 0x80, and this build supports 0x"));
        }
    }
}

#[test]
fn a_newer_last_record_is_refused_and_is_no_torn_tail() {
    for disk in [disk(), filled(Bench::masked(1))] {
        let last = scan(&disk, &read_superblock(&disk).unwrap().unwrap()).unwrap().records.pop().unwrap();
        patch(&disk, REGIONS_START + last.pos, |block| {
            block[4] = 9;
            let crc = record::checksum(&block[..last.header.meta_len as usize]);
            block[8..12].copy_from_slice(&crc.to_le_bytes());
        });
        assert_refused(&disk, "WAL record has format version 9, and this build supports versions 1 to 2");
    }
}

#[test]
fn a_newer_index_node_is_refused() {
    let disk = disk();
    patch_root(&disk, |node| node[4] = 9);
    assert_refused(&disk, "index node has format version 9, and this build supports version 1");
}

#[test]
fn a_newer_segment_is_refused() {
    assert_row_refused("segment", |row| matches!(row, RowKey::Object(_, Part::Segment(_))));
}

#[test]
fn a_newer_object_row_is_refused() {
    assert_row_refused("object", |row| matches!(row, RowKey::Object(_, Part::Info)));
}

#[test]
fn newer_pg_log_and_attribute_rows_are_refused() {
    assert_row_refused("row", |row| matches!(row, RowKey::Pg(_)));
    assert_row_refused("row", |row| matches!(row, RowKey::Log(..)));
    assert_row_refused("row", |row| matches!(row, RowKey::Attribute(..)));
}
