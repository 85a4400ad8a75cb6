//! Fuzz targets for what an import reads: rbd diffs and images, container signatures, and the content's superblocks.

use async_trait::async_trait;
use bytes::Bytes;
use cairn_client::VolumeError;
use cairn_fuzz::{Target, Verdict, rejected};
use cairn_types::SnapId;
use futures::FutureExt as _;

use crate::{
    Blocks, Content, DiffReader, ImageReader, PIECE, TRAILER_LEN, Trailer, TransferError, apply_diff, probe, start,
};

const SIZE: u64 = 8 << 20;

/// A volume that begins with these bytes, discards writes, and asserts that every request lies within it.
struct Checked<'a>(&'a [u8]);

#[async_trait]
impl Blocks for Checked<'_> {
    fn size(&self) -> u64 {
        SIZE
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, VolumeError> {
        assert!(offset + len <= SIZE && len <= PIECE);
        let mut bytes = vec![0; len as usize];
        let content = self.0.get(offset as usize..).unwrap_or_default();
        let common = content.len().min(bytes.len());
        bytes[..common].copy_from_slice(&content[..common]);
        Ok(bytes.into())
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), VolumeError> {
        assert!(offset + data.len() as u64 <= SIZE && (1..=PIECE).contains(&(data.len() as u64)));
        Ok(())
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), VolumeError> {
        assert!(offset + len <= SIZE && len > 0);
        Ok(())
    }

    async fn status(&self, _: u64, _: u64, _: SnapId, _: bool) -> Result<Bytes, VolumeError> {
        panic!("decoders do not ask for block status")
    }

    async fn copy_up(&self, _: u64, _: u64) -> Result<(), VolumeError> {
        panic!("decoders do not copy from parents")
    }
}

/// Gives the number of bytes that were consumed; `None` for a raw stream.
async fn import(input: &[u8]) -> Result<Option<usize>, TransferError> {
    let (mut stream, volume) = (input, Checked(&[]));
    match start(&mut stream).await?.content {
        Content::Raw => return Ok(None),
        Content::Image => {
            let mut image = ImageReader::open(&mut stream).await?;
            while image.next_header().await?.is_some() {
                apply_diff(&volume, image.diff(), &mut |_| {}).await?;
            }
        }
        content => {
            let mut diff =
                if content == Content::Diff { DiffReader::new(&mut stream) } else { DiffReader::v2(&mut stream) };
            diff.header().await?;
            apply_diff(&volume, &mut diff, &mut |_| {}).await?;
        }
    }
    Ok(Some(input.len() - stream.len()))
}

/// Streams and volumes in memory are ready at once. Only the set of writes in flight yields, and wakes itself.
fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    (0..1_000_000).find_map(|_| future.as_mut().now_or_never()).expect("the future makes progress")
}

fn check_export(input: &[u8]) -> Verdict {
    let len = finish(import(input)).map_err(rejected)?.ok_or("raw bytes")?;
    assert!(finish(import(&input[..len - 1])).is_err(), "an export without its last byte is accepted");
    Ok(())
}

fn diff(version: u8, from: Option<&str>, to: Option<&str>) -> Vec<u8> {
    let record = |tag: u8, body: &[u8]| {
        let len = (body.len() as u64).to_le_bytes();
        [&[tag][..], if version == 2 { &len[..] } else { &[] }, body].concat()
    };
    let name = |tag, name: &str| record(tag, &[&(name.len() as u32).to_le_bytes(), name.as_bytes()].concat());
    let range = |offset: u64, len: u64| [offset.to_le_bytes(), len.to_le_bytes()].concat();
    let parts = [
        format!("rbd diff v{version}\n").into_bytes(),
        from.map(|from| name(b'f', from)).unwrap_or_default(),
        to.map(|to| name(b't', to)).unwrap_or_default(),
        if version == 2 { record(b'p', &[0]) } else { Vec::new() },
        record(b's', &SIZE.to_le_bytes()),
        record(b'w', &[range(PIECE - 2, 4), b"data".to_vec()].concat()),
        record(b'z', &range(SIZE - 4096, 4096)),
        b"e".to_vec(),
    ];
    parts.concat()
}

#[test]
fn rbd_diff() {
    let seeds = [diff(1, None, None), diff(1, Some("a"), Some("b")), diff(2, Some("a"), Some("b"))];
    Target::new("rbd_diff", seeds)
        .words(&["f", "t", "s", "w", "z", "e"])
        .memory(2 * PIECE as usize, 8)
        .run(check_export);
}

#[test]
fn rbd_image() {
    let head = b"rbd image v2\nO\x08\0\0\0\0\0\0\0\x16\0\0\0\0\0\0\0Erbd image diffs v2\n\x02\0\0\0\0\0\0\0";
    let seed = [head.to_vec(), diff(2, None, Some("a")), diff(2, Some("a"), None)].concat();
    let target = Target::new("rbd_image", [seed]).words(&["M", "E", "p", "w", "z", "e"]);
    target.memory(2 * PIECE as usize, 8).short_runs(3000).run(check_export);
}

/// Format detection: signatures at both ends of a stream, and the layout of its content.
#[test]
fn disk_image() {
    let with = |len: usize, parts: &[(usize, &[u8])]| {
        let mut image = vec![0; len];
        parts.iter().for_each(|(at, bytes)| image[*at..][..bytes.len()].copy_from_slice(bytes));
        image
    };
    let seeds = [
        with(600, &[(512, b"EFI PART"), (544, b"\xff\x3f")]),
        with(64, &[(0, b"LUKS\xba\xbe\0\x02{\"sector_size\": 4096}")]),
        with(128, &[(0, b"XFSB\0\0\x10\0\0\0\0\0\0\0\x08\0"), (102, b"\x02\0")]),
        with(1400, &[(1024 + 4, b"\0\x08"), (1024 + 0x18, b"\x02"), (1024 + 0x38, b"\x53\xef")]),
        with(128, &[(3, b"NTFS    \0\x02"), (40, b"\0\x40")]),
        with(128, &[(3, b"EXFAT   "), (72, b"\0\x40"), (108, b"\x09")]),
        with(1152, &[(454, b"\x02\0\0\0\x08\0\0\0"), (510, b"\x55\xaa"), (1024, b"XFSB"), (1126, b"\x02\0")]),
        with(TRAILER_LEN, &[(0, b"koly\0\0\0\x04\0\0\x02\0")]),
    ];
    let words = &["QFI", "conectix", "ustar", "rbd diff v", "rbd image v9\n", "LABELONE", "FAT32", "]\0\0"];
    Target::new("disk_image", seeds).words(words).memory(PIECE as usize, 8).short_runs(150).run(|input| {
        let mut stream = input;
        let begun = finish(start(&mut stream)).map_err(rejected)?;
        assert!(begun.content != Content::Raw || [&begun.bytes, stream].concat() == input, "raw bytes were lost");
        let offset = input.len().saturating_sub(TRAILER_LEN);
        if Trailer::of(&input[offset..], offset as u64).is_some() {
            return Ok(());
        }
        let layout = finish(probe(&Checked(input))).map_err(rejected)?.ok_or("unknown content")?;
        assert!(matches!(layout.sector_size, None | Some(512 | 4096)), "{layout:?}");
        Ok(())
    });
}
