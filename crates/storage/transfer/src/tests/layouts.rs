//! The sector size that a volume's content needs. The end-to-end tests do the same with real filesystems.

use bytes::Bytes;
use proptest::prelude::{ProptestConfig, any, prop_assert, proptest};

use super::{Memory, wait};
use crate::{Blocks as _, Layout, probe};

type Parts<'a> = &'a [(u64, &'a [u8])];

fn layout(parts: Parts<'_>) -> Option<Layout> {
    let volume = Memory { size: 64 << 20, ..Memory::default() };
    for (offset, bytes) in parts {
        wait(volume.write(*offset, Bytes::copy_from_slice(bytes))).unwrap();
    }
    wait(probe(&volume)).unwrap()
}

const ASHIFT: &[u8] = b"\0\0\0\x06ashift\0\0\0\0\0\x08\0\0\0\x01\0\0\0\0\0\0\0";

const CASES: &[(Parts<'_>, &str, Option<u32>)] = &[
    (&[(0, b"XFSB"), (102, &[2, 0])], "xfs", Some(512)),
    (&[(0, b"XFSB"), (102, &[16, 0])], "xfs", None),
    (&[(1080, b"\x53\xef")], "1024-byte blocks", Some(512)),
    (&[(1080, b"\x53\xef"), (1048, &[1])], "2048-byte blocks", Some(512)),
    (&[(1080, b"\x53\xef"), (1048, &[2])], "4096-byte blocks", None),
    (&[(512, b"EFI PART")], "GPT", Some(512)),
    (&[(4096, b"EFI PART")], "GPT", Some(4096)),
    (&[(512, b"LABELONE"), (536, b"LVM2 001")], "LVM", Some(512)),
    (&[(4096, b"\xfc\x4e\x2b\xa9\x01")], "RAID", Some(512)),
    (&[(0, b"LUKS\xba\xbe\0\x01")], "LUKS1", Some(512)),
    (&[(0, b"LUKS\xba\xbe\0\x02"), (4200, b"\"sector_size\":512}")], "LUKS2", Some(512)),
    (&[(0, b"LUKS\xba\xbe\0\x02"), (4200, b"\"sector_size\": 4096}")], "LUKS2", None),
    (&[(3, b"NTFS    \0\x02"), (510, b"\x55\xaa")], "NTFS", Some(512)),
    (&[(3, b"NTFS    \0\x10"), (510, b"\x55\xaa")], "NTFS", Some(4096)),
    (&[(3, b"EXFAT   "), (108, &[9])], "exFAT", Some(512)),
    (&[(11, &[0, 2]), (54, b"FAT16")], "FAT", Some(512)),
    (&[(11, &[0, 2]), (82, b"FAT32")], "FAT", Some(512)),
    (&[(0x10040, b"_BHRfS_M"), (0x10090, &[0, 16])], "btrfs", None),
    (&[(0x8001, b"CD001")], "ISO 9660", Some(512)),
    (&[(17_000, ASHIFT), (17_027, &[9])], "ZFS", Some(512)),
    (&[(17_000, ASHIFT), (17_027, &[12])], "ZFS", None),
];

#[test]
fn headers_give_the_sector_size() {
    for (parts, what, sector_size) in CASES {
        let layout = layout(parts).unwrap_or_else(|| panic!("{what} is not recognised"));
        assert!(layout.what.contains(what) && layout.sector_size == *sector_size, "{what}: {layout:?}");
    }
}

#[test]
fn other_content_is_not_recognised() {
    let bad_status: Parts<'_> = &[(446, &[7; 64]), (510, b"\x55\xaa")];
    for parts in [&[], &[(510, &b"\x55\xaa"[..])][..], bad_status, &[(1080, b"\x53\xef"), (1048, &[99])]] {
        assert_eq!(layout(parts), None);
    }
    assert_eq!(wait(probe(&Memory { size: 4096, ..Memory::default() })).unwrap(), None);
}

#[test]
fn an_mbr_counts_in_the_unit_at_which_its_partition_is_found() {
    let sector_size = |start: u32, count: u32, content_at: u64| {
        let entry = [start.to_le_bytes(), count.to_le_bytes()].concat();
        let parts: Parts<'_> =
            &[(454, &entry), (510, b"\x55\xaa"), (content_at, b"XFSB"), (content_at + 102, &[16, 0])];
        layout(parts).unwrap().sector_size.unwrap()
    };
    let elsewhere = 50 << 20;
    assert_eq!(sector_size(2048, 100_000, elsewhere), 512, "too large for 4096");
    assert_eq!((sector_size(2048, 1000, 2048 * 512), sector_size(2048, 1000, 2048 * 4096)), (512, 4096));
    assert_eq!((sector_size(256, 1000, 256 * 512), sector_size(256, 1000, 256 * 4096)), (512, 4096));
    assert_eq!((sector_size(2048, 1000, elsewhere), sector_size(256, 1000, elsewhere)), (512, 4096));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_field_value_gives_a_valid_sector_size(case in 0..CASES.len(), fill in any::<u8>()) {
        let background = vec![fill; 68 << 10];
        let parts = [(0, &background[..]), CASES[case].0[0]];
        let sector_size = layout(&parts).and_then(|layout| layout.sector_size);
        prop_assert!(matches!(sector_size, None | Some(512 | 4096)));
    }
}
