//! Recognises files that wrap a disk's bytes (VM images, compressed files, archives), and says how to unpack each.

use crate::fields::Fields;

/// Bytes that [`Container::of_head`] needs.
pub(crate) const HEAD_LEN: usize = 512;
/// Bytes that [`Trailer::of`] needs.
pub const TRAILER_LEN: usize = 512;

/// A format that import does not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Container {
    /// Completes the sentence "the input is ...".
    pub name: &'static str,
    /// How to get the disk's bytes out of it.
    pub unpack: Unpack,
}

/// A shell command in which `{in}` stands for the input file and `{out}` for a path that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unpack {
    /// `qemu-img` reads it under this format name.
    QemuImg(&'static str),
    /// This command decompresses standard input to standard output.
    Filter(&'static str),
    /// This command writes the disk's bytes to the file `{out}`.
    Convert(&'static str),
    /// This command extracts the members into the directory `{out}`.
    Extract(&'static str),
    /// No command does it; this is advice instead.
    Advice(&'static str),
}

use Unpack::{Advice, Convert, Extract, Filter, QemuImg};

const DOWNLOAD: Unpack = Advice("download the image itself");
const AS_TEXT: Unpack = Advice("export it again, and copy it in binary mode (PowerShell's `>` converts to text)");
const RECEIVE: Unpack = Advice("receive it into a filesystem on a volume");

/// Offset, signature, name, and how to unpack it.
const SIGNATURES: &[(usize, &[u8], &str, Unpack)] = &[
    (0, b"QFI\xfb\0\0\0\x01", "a qcow image", QemuImg("qcow")),
    (0, b"QFI\xfb", "a qcow2 image", QemuImg("qcow2")),
    (0, b"QED\0", "a QED image", QemuImg("qed")),
    (0, b"KDMV", "a VMDK image", QemuImg("vmdk")),
    (0, b"COWD", "a VMDK image", QemuImg("vmdk")),
    (0, b"# Disk DescriptorFile", "a VMDK descriptor", QemuImg("vmdk")),
    (0, b"\xef\xbb\xbf# Disk DescriptorFile", "a VMDK descriptor", QemuImg("vmdk")),
    (0, b"conectix", "a dynamic VHD image", QemuImg("vpc")),
    (0, b"vhdxfile", "a VHDX image", QemuImg("vhdx")),
    (64, b"\x7f\x10\xda\xbe", "a VDI image", QemuImg("vdi")),
    (0, b"WithoutFreeSpace", "a Parallels image", QemuImg("parallels")),
    (0, b"WithouFreSpacExt", "a Parallels image", QemuImg("parallels")),
    (0, b"Bochs Virtual HD Image", "a Bochs image", QemuImg("bochs")),
    (0, b"#!/bin/sh\n#V2.0 Format\n", "a cloop image", QemuImg("cloop")),
    (0, b"\x3a\xff\x26\xed", "an Android sparse image", Convert("simg2img {in} {out}")),
    (0, b"XFSM", "an xfs metadata dump", Convert("xfs_mdrestore {in} {out}")),
    (0, b"partclone-image", "a Partclone image", Convert("partclone.restore --restore_raw_file -C -s {in} -o {out}")),
    (0, b"EVF\t\r\n\xff\0", "an EWF (E01) image", Advice("convert it to raw with `ewfexport`")),
    (0, b"\x1f\x8b\x08", "compressed with gzip", Filter("gzip -dc")),
    (0, b"\x1f\x9d\x90", "compressed with compress", Filter("gzip -dc")),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", Filter("zstd -dc --long=31")),
    // The skippable frame with which pzstd starts.
    (0, b"\x50\x2a\x4d\x18", "compressed with zstd", Filter("zstd -dc --long=31")),
    (0, b"\xfd7zXZ\0", "compressed with xz", Filter("xz -dc")),
    (4, b"1AY&SY", "compressed with bzip2", Filter("bzip2 -dc")),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", Filter("lz4 -dc")),
    (0, b"\x02\x21\x4c\x18", "compressed with lz4", Filter("lz4 -dc")),
    (0, b"LZIP\x01", "compressed with lzip", Filter("lzip -dc")),
    (0, b"\x89LZO\0\r\n\x1a\n", "compressed with lzop", Filter("lzop -dc")),
    (257, b"ustar", "a tar archive or an OVA", Extract("mkdir {out} && tar -xSf {in} -C {out}")),
    (0, b"PK\x03\x04", "a zip archive", Extract("unzip {in} -d {out}")),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7-Zip archive", Extract("7z x -o{out} {in}")),
    (0, b"Rar!\x1a\x07", "a RAR archive", Extract("unrar x {in} {out}/")),
    (0, b"070701", "a cpio archive", Extract("mkdir {out} && cpio -id --no-absolute-filenames -D {out} < {in}")),
    (0, b"VMA\0\0\0\0\x01", "a Proxmox VMA backup", Extract("vma extract {in} {out}")),
    (0, b"MSWIM\0\0\0", "a WIM archive", Advice("apply it to a filesystem on a volume")),
    (0, b"btrfs-stream\0", "a `btrfs send` stream", RECEIVE),
    (8, b"\xac\xcb\xba\xf5\x02\0\0\0", "a `zfs send` stream", Advice("receive it, and import the zvol's device")),
    (0, b"age-encryption.org/", "encrypted with age", Advice("decrypt it with `age -d`")),
    (0, b"Salted__", "encrypted with OpenSSL", Advice("decrypt it with `openssl enc -d`")),
    (0, b"-----BEGIN PGP MESSAGE", "encrypted with OpenPGP", Advice("decrypt it with `gpg -d`")),
    (0, b"version https://git-lfs", "a Git LFS pointer", Advice("fetch the image with `git lfs pull`")),
    (0, b"<!DOCTYPE html", "an HTML page", DOWNLOAD),
    (0, b"<!doctype html", "an HTML page", DOWNLOAD),
    (0, b"<!DOCTYPE HTML", "an HTML page", DOWNLOAD),
    (0, b"<html", "an HTML page", DOWNLOAD),
    (0, b"<?xml ", "an XML document, such as an OVF descriptor", Advice("import the disk image that belongs to it")),
    (0, b"\xff\xfer\0b\0d\0 \0", "an rbd export that was converted to UTF-16", AS_TEXT),
    (0, b"\xef\xbb\xbfrbd ", "an rbd export that was converted to UTF-8", AS_TEXT),
];

impl Container {
    /// The format of a stream that starts with `head`: its first 512 bytes, or all of a shorter one.
    #[must_use]
    pub fn of_head(head: &[u8]) -> Option<Self> {
        let head = Fields(head);
        let known = SIGNATURES.iter().find(|(at, magic, ..)| head.has(*at, magic));
        let lzma = || is_lzma(head).then_some(Self { name: "compressed with lzma", unpack: Filter("xz -dc") });
        known.map(|&(_, _, name, unpack)| Self { name, unpack }).or_else(lzma)
    }
}

/// The format has no signature. This matches what encoders write: default properties, a dictionary size, an unknown length.
fn is_lzma(head: Fields<'_>) -> bool {
    head.has(0, b"\x5d\0\0") && head.le(1, 4).is_some_and(u64::is_power_of_two) && head.has(5, &[0xff; 8])
}

/// A format that only the last bytes of a stream reveal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trailer {
    /// The footer of a fixed VHD. The disk's raw bytes precede it.
    FixedVhd,
    /// The trailer of a format that import does not read.
    Container(Container),
}

impl Trailer {
    /// Examines `last`, the last 512 bytes of a stream, which start at `offset`.
    #[must_use]
    pub fn of(last: &[u8], offset: u64) -> Option<Self> {
        let last = Fields(last);
        if last.has(0, b"koly\0\0\0\x04\0\0\x02\0") {
            return Some(Self::Container(Container { name: "an Apple disk image", unpack: QemuImg("dmg") }));
        }
        if !last.has(0, b"conectix") || last.0.len() != TRAILER_LEN {
            return None;
        }
        let (size, kind, checksum) = (last.be(48, 8)?, last.be(60, 4)?, last.be(64, 4)?);
        let sum: u32 = last.0[..64].iter().chain(&last.0[68..]).map(|byte| u32::from(*byte)).sum();
        // A raw disk may end with the footer of a VHD that is stored on it. That footer states another size.
        (kind == 2 && size == offset && checksum == u64::from(!sum)).then_some(Self::FixedVhd)
    }
}
