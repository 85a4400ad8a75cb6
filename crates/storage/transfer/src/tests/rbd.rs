//! Version 2 diffs and images: exports of a real Ceph, and damaged streams.

use super::{BLOCK, Memory, apply, wait};
use crate::{Content, DiffReader, Header, ImageReader, MAGIC, Rest, TransferError, apply_diff, clear_beyond, start};

const IMAGE: &[u8] = include_bytes!("../../fixtures/image.rbd2");
const KIB: usize = 1024;

/// The header of each diff, with the volume's content after it.
fn import(mut input: &[u8]) -> Result<Vec<(Header, Vec<u8>)>, TransferError> {
    wait(async {
        assert_eq!(start(&mut input).await?.content, Content::Image);
        let mut image = ImageReader::open(input).await?;
        let (volume, mut states) = (Memory { size: 32 * BLOCK, ..Memory::default() }, Vec::new());
        while let Some(header) = image.next_header().await? {
            clear_beyond(&volume, header.size).await?;
            apply_diff(&volume, image.diff(), &mut |_| {}).await?;
            let mut content = volume.bytes();
            content.truncate(header.size as usize);
            states.push((header, content));
        }
        Ok(states)
    })
}

fn record(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &(body.len() as u64).to_le_bytes(), body].concat()
}

fn name(kind: u8, name: &str) -> Vec<u8> {
    record(kind, &[&(name.len() as u32).to_le_bytes()[..], name.as_bytes()].concat())
}

fn range(offset: u64, len: u64) -> Vec<u8> {
    [offset.to_le_bytes(), len.to_le_bytes()].concat()
}

fn size() -> Vec<u8> {
    record(b's', &BLOCK.to_le_bytes())
}

fn image(count: u64, diffs: &[&[Vec<u8>]]) -> Vec<u8> {
    let diffs = diffs.iter().flat_map(|records| [b"rbd diff v2\n", &records.concat()[..], b"e"].concat());
    [&b"rbd image v2\nErbd image diffs v2\n"[..], &count.to_le_bytes()].concat().into_iter().chain(diffs).collect()
}

/// The expected content repeats the steps of `fixtures/make.py`.
#[test]
fn an_image_from_ceph_has_each_snapshot_and_its_present_state() {
    let mut daily = vec![0; 64 * KIB];
    daily[..1000].fill(b'a');
    daily[60 * KIB..60 * KIB + 700].fill(b'b');
    let mut small = daily[..32 * KIB].to_vec();
    small[512..1024].fill(b'c');
    let mut now = small.clone();
    now.resize(128 * KIB, 0);
    now[..4 * KIB].fill(0);
    now[100 * KIB + 3..100 * KIB + 303].fill(b'd');

    let states = import(IMAGE).unwrap();
    let names: Vec<_> = states.iter().map(|(header, _)| header.to.as_deref()).collect();
    assert_eq!(names, [Some("daily"), Some("small"), None]);
    assert!(states.into_iter().map(|(_, content)| content).eq([daily, small, now]));
    assert_eq!(wait(ImageReader::open(&IMAGE[13..])).unwrap().meta_keys(), 1);
}

#[test]
fn an_image_that_is_cut_off_anywhere_is_rejected() {
    let stream = image(2, &[&[name(b't', "a"), record(b'p', &[0]), size()], &[name(b'f', "a"), size()]]);
    let cuts = (13..stream.len()).map(|cut| &stream[..cut]);
    for cut in cuts.chain((13..IMAGE.len()).rev().step_by(97).map(|cut| &IMAGE[..cut])) {
        let error = import(cut).unwrap_err().to_string();
        assert!(error.contains("cut off"), "{} bytes: {error}", cut.len());
    }
}

#[test]
fn unknown_records_are_skipped_and_both_forms_of_the_protection_record_are_read() {
    let data = record(b'w', &[range(1, 2), vec![7, 8]].concat());
    for stated in [1_u64, 8] {
        let protected = [&b"p"[..], &stated.to_le_bytes(), &[1]].concat();
        let records = [record(b'x', &[9; 5000]), name(b't', "a"), protected, size(), record(b'y', &[]), data.clone()];
        let states = import(&image(1, &[&records])).unwrap();
        assert_eq!((states[0].0.to.as_deref(), &states[0].1[..4]), (Some("a"), &[0, 7, 8, 0][..]));
    }
}

#[test]
fn a_damaged_image_is_rejected_with_the_cause() {
    let huge = |kind: u8| [&[kind][..], &u64::MAX.to_le_bytes()].concat();
    let one = |records: &[Vec<u8>]| image(1, &[records]);
    let cases = [
        (image(0, &[]), "an image of 0 diffs"),
        (image(u64::MAX, &[]), "1 to 10000 are allowed"),
        ([b"rbd image v2\n", &huge(b'M')[..]].concat(), "the limit is 16777216"),
        (b"rbd image v2\nErbd image diffs v3\n".to_vec(), "expected `rbd image diffs v2`"),
        (one(&[huge(b'x')]), "the limit is 16777216"),
        (one(&vec![record(b'x', &[]); 70_000]), "more than 65536 metadata records"),
        (one(&[size(), vec![0; 100]]), "no record of kind '\\0'"),
        (one(&[record(b's', &u64::MAX.to_le_bytes())]), "the limit is 1 EiB"),
        (one(&[record(b's', &[0; 9])]), "states 9 bytes and has 8"),
        (one(&[name(b't', &"n".repeat(4097))]), "the limit is 4096"),
        (one(&[size(), size()]), "a second record of kind 's'"),
        (one(&[size(), record(b'w', &range(0, 5))]), "states 16 bytes and has 21"),
        (one(&[size(), record(b'z', &range(BLOCK, 1))]), "exceed the stated size"),
        (one(&[size(), record(b'z', &range(0, 1)), size()]), "after data"),
        (one(&[name(b'f', "a"), size()]), "does not start where the previous one ends"),
        (image(2, &[&[name(b't', "a"), size()], &[name(b'f', "b"), size()]]), "does not start where"),
        (image(2, &[&[size()], &[size()]]), "ends at no snapshot"),
    ];
    for (stream, cause) in cases {
        let error = import(&stream).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn a_version_2_diff_is_read_by_itself_and_tells_what_follows_it() {
    let diff = [b"rbd diff v2\n", &name(b'f', "a")[..], &size(), b"e"].concat();
    let at = diff.len() as u64;
    for (after, rest) in [(&[][..], Rest::Nothing), (MAGIC, Rest::Export { at }), (&[0; 99], Rest::Other { at })] {
        let stream = [&diff, after].concat();
        wait(async {
            let mut input = &stream[..];
            assert_eq!(start(&mut input).await.unwrap().content, Content::DiffV2);
            let mut reader = DiffReader::v2(input);
            assert_eq!(reader.header().await.unwrap(), Header { from: Some("a".into()), to: None, size: BLOCK });
            apply_diff(&Memory::new(), &mut reader, &mut |_| {}).await.unwrap();
            assert_eq!(reader.rest().await.unwrap(), rest);
        });
    }
}

#[test]
fn ranges_may_come_in_any_order_and_the_later_one_wins() {
    let write = |offset, fill| [&b"w"[..], &range(offset, 2), &[fill; 2]].concat();
    let header = Header { from: None, to: None, size: 2 * BLOCK }.encode();
    let stream = [&header[..], &write(BLOCK, 1), &write(1, 2), &write(0, 3), b"e"].concat();
    let volume = Memory::new();
    apply(&volume, &stream).unwrap();
    assert_eq!((&volume.block(0)[..4], &volume.block(1)[..3]), (&[3, 3, 2, 0][..], &[1, 1, 0][..]));
}

#[test]
fn clearing_starts_at_the_exact_byte() {
    let volume = Memory::new();
    [0, 1, 700].into_iter().for_each(|block| volume.put(block, 5));
    wait(clear_beyond(&volume, BLOCK + 512)).unwrap();
    let content = volume.bytes();
    let (kept, cleared) = content.split_at(BLOCK as usize + 512);
    assert!(kept.iter().all(|byte| *byte == 5) && cleared.iter().all(|byte| *byte == 0));
}
