//! Containers are told from raw bytes. The end-to-end tests do the same with the output of the real tools.

use bytes::Bytes;

use super::{Memory, wait};
use crate::{Content, Copied, PIECE, TransferError, import_disk, import_raw, start};

fn vhd_footer(size: u64) -> Vec<u8> {
    let mut footer = vec![0; 512];
    footer[..8].copy_from_slice(b"conectix");
    footer[48..56].copy_from_slice(&size.to_be_bytes());
    footer[63] = 2;
    let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
    footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    footer
}

fn import(volume: &Memory, stream: &[u8]) -> Result<Copied, TransferError> {
    wait(import_disk(volume, Bytes::copy_from_slice(&stream[..7]), &mut &stream[7..], &mut |_| {}))
}

#[test]
fn containers_are_rejected_by_name() {
    let cases: [(usize, &[u8], &str); 7] = [
        (0, b"QFI\xfb\0\0\0\x03", "a qcow2 image"),
        (0, b"\x3a\xff\x26\xed\x01\0", "Android sparse"),
        (0, b"\x5d\0\0\x80\0\xff\xff\xff\xff\xff\xff\xff\xff", "lzma"),
        (0, b"BZh91AY&SY", "bzip2"),
        (257, b"ustar\x0000", "tar"),
        (0, b"PK\x03\x04", "zip"),
        (0, b"\xff\xfer\0b\0d\0 \0d\0", "UTF-16"),
    ];
    for (at, magic, name) in cases {
        let stream = [&vec![0; at][..], magic].concat();
        let error = wait(start(&mut &stream[..])).unwrap_err().to_string();
        assert!(error.contains(name), "{name}: {error}");
    }
}

#[test]
fn raw_disks_and_parts_of_signatures_are_raw() {
    for head in [&[0; 600][..], &[0xff; 600], b"XFSB\0\0\x10\0", b"\x1f\x8b", b"\x5d\0\0\0\0", b"LUKS\xba\xbe", b"QFI"]
    {
        let mut rest = head;
        let first = wait(start(&mut rest)).unwrap();
        assert_eq!((first.content, &[&first.bytes[..], rest].concat()[..]), (Content::Raw, head));
    }
}

#[test]
fn the_footer_of_a_fixed_vhd_is_left_out_wherever_the_pieces_end() {
    for size in [8192, PIECE - 512, PIECE, PIECE + 512] {
        let stream = [vec![1; size as usize], vhd_footer(size)].concat();
        let volume = Memory { size: size.next_multiple_of(4096), ..Memory::default() };
        assert_eq!(import(&volume, &stream).unwrap(), Copied { bytes: size, vhd_footer: true });
        assert_eq!(volume.bytes().iter().map(|byte| u64::from(*byte)).sum::<u64>(), size);
    }
}

#[test]
fn a_footer_stays_unless_it_describes_the_whole_stream() {
    let disk = vec![1; 8192];
    let mut bad_checksum = vhd_footer(8192);
    bad_checksum[100] = 1;
    for tail in [vhd_footer(4096), bad_checksum, [vhd_footer(8192), vec![0; 512]].concat()] {
        let (volume, stream) = (Memory::new(), [&disk[..], &tail].concat());
        assert_eq!(import(&volume, &stream).unwrap(), Copied { bytes: stream.len() as u64, vhd_footer: false });
        assert_eq!(volume.block(2)[..512], tail[..512]);
    }
    let stream = [disk, vhd_footer(8192)].concat();
    assert_eq!(wait(import_raw(&Memory::new(), Bytes::new(), &mut &stream[..], &mut |_| {})).unwrap(), 8192 + 512);
}

#[test]
fn an_apple_disk_image_is_rejected_at_its_end() {
    let stream = [&[1; 777][..], b"koly\0\0\0\x04\0\0\x02\0", &[0; 500]].concat();
    assert!(import(&Memory::new(), &stream).unwrap_err().to_string().contains("Apple disk image"));
}
