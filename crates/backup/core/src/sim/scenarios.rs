//! What a backup reads, uploads and frees, and what damage does, without other faults.

use bytes::Bytes;

use super::bucket::{Process, Store};
use super::volume::{GEOMETRY, Snapshot};
use super::{DAY_S, FAMILY, back_up, now, restore};
use crate::{CollectOptions, Collected, Error, Family, Progress, Reader};

const CHUNK: usize = GEOMETRY.chunk_bytes as usize;
const CHUNKS: usize = 32;

/// Chunks that differ from each other and do not compress. Those in `new` differ from the first version too.
fn content(new: impl Fn(usize) -> bool) -> Bytes {
    let mut content = vec![0; CHUNKS * CHUNK];
    for (at, chunk) in content.chunks_mut(CHUNK).enumerate() {
        blake3::Hasher::new().update(&[at as u8, new(at).into()]).finalize_xof().fill(chunk);
    }
    content.into()
}

fn first() -> Snapshot {
    Snapshot { content: content(|_| false), base: Bytes::new() }
}

fn next(new: impl Fn(usize) -> bool) -> Snapshot {
    Snapshot { content: content(new), base: first().content }
}

fn with_first_backup() -> Process {
    let process = Process::on(Store::default(), 1);
    now(back_up(&process, "a", &first(), None)).unwrap();
    process
}

fn open(process: &Process) -> Family {
    now(Family::open_or_create(process.environment(), FAMILY, GEOMETRY, process)).unwrap()
}

fn collect(process: &Process, delay_s: u64) -> Collected {
    now(open(process).collect(process, CollectOptions { delay_s, dry_run: false })).unwrap()
}

fn remove(process: &Process, id: &str) {
    let mut family = open(process);
    family.retain(|backup| backup.id != id);
    now(family.publish(process)).unwrap();
}

fn paths(process: &Process, prefix: &str) -> Vec<String> {
    process.network().store.objects.keys().filter(|path| path.starts_with(prefix)).cloned().collect()
}

fn flip(process: &Process, path: &str, at: impl Fn(usize) -> usize) {
    let mut network = process.network();
    let object = &mut network.store.objects.get_mut(path).unwrap().0;
    let mut bytes = object.to_vec();
    bytes[at(object.len())] ^= 1;
    *object = bytes.into();
}

#[test]
fn only_changes_are_read_and_only_unknown_chunks_are_uploaded() {
    let process = with_first_backup();
    let incremental = now(back_up(&process, "b", &next(|at| at == 5), Some("a"))).unwrap();
    assert_eq!((incremental.incremental, incremental.read_bytes), (true, CHUNK as u64));
    let full = now(back_up(&process, "c", &next(|at| at == 5), None)).unwrap();
    assert_eq!((full.incremental, full.read_bytes), (false, full.size));
    assert!(incremental.uploaded_bytes.max(full.uploaded_bytes) < full.size / 4, "{incremental:?} {full:?}");
    let plain = &first().content[..32];
    assert!(process.network().store.objects.values().all(|(object, _)| !object.windows(32).any(|part| part == plain)));
}

#[test]
fn an_interrupted_backup_uploads_nothing_again() {
    for base in [None, Some("a")] {
        let (process, snapshot) = (with_first_backup(), next(|_| true));
        now(open(&process).upload(&snapshot, base, &Progress::default())).unwrap();
        assert_eq!(collect(&process, 0).deleted, 0);
        let before = process.network().store.pack_bytes_put;
        now(back_up(&process, "b", &snapshot, base)).unwrap();
        assert_eq!(process.network().store.pack_bytes_put, before);
        assert_eq!(now(restore(&process, "b")).unwrap(), snapshot.content);
    }
}

#[test]
fn sparse_packs_are_rewritten_under_a_reader_and_all_space_returns() {
    let (process, snapshot) = (with_first_backup(), next(|at| at % 4 != 0));
    now(back_up(&process, "b", &snapshot, Some("a"))).unwrap();
    let [old, reader] = ["a", "b"].map(|id| now(Reader::open(process.environment(), FAMILY, id)).unwrap());
    let both = collect(&process, DAY_S).stored;
    remove(&process, "a");
    let waiting = collect(&process, DAY_S);
    assert!(waiting.deleted == 0 && waiting.stored < both * 3 / 4, "{waiting:?} of {both}");
    assert!(now(old.read(0..CHUNK as u64)).is_ok(), "a reader has the delay to finish");
    process.network().store.now_s += DAY_S;
    assert!(collect(&process, DAY_S).deleted >= waiting.condemned);
    assert_eq!(now(reader.read(0..snapshot.content.len() as u64)).unwrap(), snapshot.content);
    assert_eq!(now(old.read(0..4 * CHUNK as u64)), Err(Error::Deleted("a".into())));
    remove(&process, "b");
    collect(&process, 0);
    assert_eq!((paths(&process, "packs").len(), paths(&process, "states").len()), (0, 2));
}

#[test]
fn any_damaged_pack_is_found_fails_reads_and_is_replaced_by_the_next_backup() {
    for (number, truncate) in
        (0..paths(&with_first_backup(), "packs").len()).flat_map(|number| [(number, false), (number, true)])
    {
        let process = with_first_backup();
        let path = &paths(&process, "packs")[number];
        match truncate {
            true => process.network().store.objects.get_mut(path).unwrap().0.truncate(9),
            false => flip(&process, path, |_| 9),
        }
        assert!(matches!(now(restore(&process, "a")), Err(Error::Damaged { path: named, .. }) if named == *path));
        let mut family = open(&process);
        let verdicts = now(family.verify(&["a".into()], &Progress::default())).unwrap();
        now(family.record(&verdicts)).unwrap();
        now(family.publish(&process)).unwrap();
        assert!(open(&process).backup("a").unwrap().damage.contains(path));
        now(back_up(&process, "b", &next(|_| false), Some("a"))).unwrap();
        assert_eq!(now(restore(&process, "b")).unwrap(), first().content);
    }
}

#[test]
fn one_copy_of_the_state_may_be_damaged_anywhere() {
    let len = with_first_backup().network().store.objects.last_key_value().unwrap().1.0.len();
    for at in 0..len {
        let process = with_first_backup();
        let [older, newer] = &paths(&process, "states")[..] else { panic!() };
        flip(&process, newer, |_| at);
        assert_eq!(now(restore(&process, "a")).unwrap(), first().content, "byte {at}");
        flip(&process, older, |len| len - 1);
        assert!(now(Family::open_or_create(process.environment(), FAMILY, GEOMETRY, &process)).is_err());
    }
}

#[test]
fn a_later_format_is_refused_and_not_skipped() {
    let process = with_first_backup();
    let newest = paths(&process, "states").pop().unwrap();
    process.network().store.objects.get_mut(&newest).unwrap().0 = Bytes::from_static(b"CAIRNBS2 and so on");
    assert_eq!(now(restore(&process, "a")), Err(Error::Format(newest)));
}
