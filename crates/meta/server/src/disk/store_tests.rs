//! Tests of the RocksDB store: the property suite, power failures and damaged files.

use bytes::Bytes;
use cairn_meta_core::Change;
use cairn_meta_raft::suite::{self, Rig};
use tempfile::TempDir;

use super::*;

struct OnDisk {
    dirs: Vec<TempDir>,
}

impl Rig for OnDisk {
    type Store = RocksStore;

    fn fresh(&mut self) -> RocksStore {
        self.dirs.push(tempfile::tempdir().unwrap());
        self.open()
    }

    /// The power goes. What was synced is there, and of what was written since, as much as the dice say: with 0 nothing.
    fn crash(&mut self, store: RocksStore, dice: u64) -> RocksStore {
        if dice % 2 == 1 {
            store.view.write_out().unwrap();
        }
        let after = tempfile::tempdir().unwrap();
        let databases = [Some(&*store.db), store.install.as_ref().map(|install| &install.db)];
        let mut ends = Vec::new();
        for db in databases.into_iter().flatten() {
            // No file may come or go while all are copied.
            db.cancel_all_background_work(true);
            let log = newest_log(db.path());
            let written = || log.metadata().unwrap().len();
            // In tests the file has only what was synced (`database::options`).
            let synced = written();
            db.flush_wal(false).unwrap();
            let end = synced + dice % (written() - synced + 1);
            ends.push((log.strip_prefix(&store.dir).unwrap().to_owned(), end));
        }
        copy_all(&store.dir, after.path());
        for (log, end) in ends {
            std::fs::File::options().write(true).open(after.path().join(log)).unwrap().set_len(end).unwrap();
        }
        drop(store);
        self.dirs.push(after);
        self.open()
    }
}

/// The file of the write-ahead log that is being written.
fn newest_log(database: &Path) -> PathBuf {
    let files = std::fs::read_dir(database).unwrap().map(|e| e.unwrap().path());
    files.filter(|p| p.extension().is_some_and(|e| e == "log")).max().expect("there is a write-ahead log")
}

fn copy_all(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let copy = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            std::fs::create_dir(&copy).unwrap();
            copy_all(&entry.path(), &copy);
        } else {
            std::fs::copy(entry.path(), copy).unwrap();
        }
    }
}

impl OnDisk {
    fn open(&self) -> RocksStore {
        RocksStore::open(self.dirs.last().unwrap().path(), 2, &Beginning::of(&[3, 1, 2])).unwrap()
    }
}

fn three() -> Beginning {
    Beginning::of(&[1, 2, 3])
}

#[test]
fn rocksdb_passes_the_suite() {
    for seed in 100..103 {
        suite::run(&mut OnDisk { dirs: Vec::new() }, seed, 110);
    }
}

fn entries(range: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    range.map(|index| Entry { index, term: 1, data: vec![7; 100].into(), ..Entry::default() }).collect()
}

#[test]
fn every_reader_sees_what_was_applied_and_not_written_yet() {
    let mut rig = OnDisk { dirs: Vec::new() };
    let mut store = rig.fresh();
    store.append(&entries(1..=5), None, true).unwrap();
    let (view, key) = (store.view(), || Bytes::from("key"));
    let mut apply = |index, change| store.apply(Position { term: 1, index }, &Batch { changes: vec![change] }).unwrap();
    apply(1, Change::Put(key(), "one".into()));
    assert_eq!(view.get(b"key"), Some("one".into()));
    assert_eq!(view.frozen(|state| state.get(b"key")), Ok(Some("one".into())));
    apply(2, Change::Delete(key()));
    assert_eq!(view.get(b"key"), None);
    view.scan(b"", false, &mut |_, _| panic!("it is deleted"));
    apply(3, Change::Put(key(), "three".into()));
    assert_eq!(view.frozen_at(|state, at| (state.get(b"key"), at.index)), Ok((Some("three".into()), 3)));
    apply(4, Change::Put(key(), "four".into()));
    store.append(&entries(6..=6), None, true).unwrap();
    let store = rig.crash(store, 0);
    assert_eq!((store.state().get(b"key"), store.applied().index), (Some("four".into()), 4), "a sync takes it along");
}

#[test]
fn what_was_promised_outlives_a_loss_of_power() {
    let mut rig = OnDisk { dirs: Vec::new() };
    let mut store = rig.fresh();
    store.append(&entries(1..=4), None, true).unwrap();
    store = rig.crash(store, 0);
    assert_eq!(store.last().index, 4);
    store.append(&[], Some(&HardState { term: 3, vote: 2, ..HardState::default() }), true).unwrap();
    store = rig.crash(store, 0);
    assert_eq!((store.hard_state().term, store.hard_state().vote), (3, 2));

    // Unsynced writes must be lost, or the rest of the test proves nothing.
    let apply = |store: &mut RocksStore, index| store.apply(Position { term: 1, index }, &Batch::default()).unwrap();
    store.append(&entries(5..=6), None, false).unwrap();
    apply(&mut store, 1);
    store = rig.crash(store, 0);
    assert_eq!((store.last().index, store.applied().index), (4, 0));

    (1..=3).for_each(|index| apply(&mut store, index));
    make_checkpoint(&mut store);
    store.truncate(2).unwrap();
    store = rig.crash(store, 0);
    assert_eq!((store.truncated().index, store.applied().index), (2, 3));
    assert_eq!(store.checkpoint().map(|manifest| manifest.index), Some(3));
}

#[test]
fn a_directory_belongs_to_one_member_of_one_set() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    drop(rig.open());
    let dir = rig.dirs[0].path();
    let first = rig.open();
    let twice = RocksStore::open(dir, 2, &three()).err().unwrap().to_string();
    assert!(twice.starts_with("another process has this directory"), "{twice}");
    drop(first);
    let other = RocksStore::open(dir, 3, &three()).err().unwrap().to_string();
    assert!(other.contains("directory of member 2, and this is member 3"), "{other}");
    // Who is a member is part of the state, and not of what the program is told.
    let mut again = RocksStore::open(dir, 2, &Beginning::of(&[1, 2])).unwrap();
    assert_eq!(again.conf_state().voters, [1, 2, 3]);
    again.update_member(|file| file.removed = true).unwrap();
    drop(again);
    let removed = RocksStore::open(dir, 2, &three()).err().unwrap().to_string();
    assert!(removed.contains("which was removed from its cluster"), "{removed}");
}

#[test]
fn a_log_that_lost_its_synced_end_is_refused() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let dir = rig.dirs[0].path();
    let mut store = rig.open();
    store.append(&entries(1..=20), Some(&HardState { term: 1, vote: 1, ..HardState::default() }), true).unwrap();
    let before = copy_of(&state_dir(dir, 1));
    store.append(&entries(21..=40), None, true).unwrap();
    drop(store);
    // The write-ahead log is put back to an earlier length: to RocksDB a clean end.
    std::fs::remove_dir_all(state_dir(dir, 1)).unwrap();
    std::fs::rename(before.path(), state_dir(dir, 1)).unwrap();
    let error = RocksStore::open(dir, 2, &three()).err().unwrap().to_string();
    assert!(error.contains("is damaged") && error.contains("ending with entry 40"), "{error}");
}

#[test]
fn a_torn_unsynced_end_of_the_log_is_dropped_and_a_damaged_synced_one_is_left_as_it_is() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let dir = rig.dirs[0].path();
    let mut store = rig.open();
    store.append(&entries(1..=20), None, true).unwrap();
    let wal = newest_log(store.db.path()).strip_prefix(dir).unwrap().to_owned();
    let synced = dir.join(&wal).metadata().unwrap().len() as usize;
    store.append(&entries(21..=400), None, false).unwrap();
    store.db.flush_wal(false).unwrap();
    drop(store);
    // A power cut keeps the file's length, and any of its unsynced sectors.
    let with_sector = |at: usize, byte: u8| {
        let copy = copy_of(dir);
        let mut bytes = std::fs::read(dir.join(&wal)).unwrap();
        bytes[at..at + 512].fill(byte);
        std::fs::write(copy.path().join(&wal), &bytes).unwrap();
        (copy, bytes)
    };
    for (at, byte) in [(synced, 0xa5), (synced + 1000, 0), (synced + 40_000, 0)] {
        let (copy, _) = with_sector(at, byte);
        assert!(database::open(&state_dir(copy.path(), 1)).is_err(), "the strict recovery mode takes it for damage");
        let mut store = RocksStore::open(copy.path(), 2, &three()).unwrap();
        assert_eq!(store.last().index, 20);
        store.append(&entries(21..=22), None, true).unwrap();
        drop(store);
        assert_eq!(RocksStore::open(copy.path(), 2, &three()).unwrap().last().index, 22);
    }
    let (copy, bytes) = with_sector(synced - 600, 0);
    let error = RocksStore::open(copy.path(), 2, &three()).err().unwrap().to_string();
    assert!(error.contains("is damaged"), "{error}");
    assert!(std::fs::read(copy.path().join(&wal)).unwrap() == bytes, "the damaged log is kept for repair");
}

#[test]
fn a_flipped_bit_in_the_log_is_refused() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let dir = rig.dirs[0].path();
    let mut store = rig.open();
    for n in 0..50 {
        store.append(&entries(n * 2 + 1..=n * 2 + 2), None, true).unwrap();
    }
    drop(store);
    let wal = std::fs::read_dir(state_dir(dir, 1)).unwrap().map(|e| e.unwrap().path());
    let wal = wal.filter(|p| p.extension().is_some_and(|e| e == "log")).max_by_key(|p| p.metadata().unwrap().len());
    let wal = wal.expect("there is a write-ahead log");
    let mut bytes = std::fs::read(&wal).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&wal, bytes).unwrap();
    let error = RocksStore::open(dir, 2, &three()).err().unwrap().to_string();
    assert!(error.contains("is damaged"), "{error}");
}

#[test]
fn entries_of_a_newer_format_are_refused_in_words() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let mut store = rig.open();
    store.append(&entries(1..=3), None, true).unwrap();
    let entry = entries(2..=2)[0].write_to_bytes().unwrap();
    store.db.put_cf(family(&store.db, LOG), 2u64.to_be_bytes(), [&[9], &entry[..]].concat()).unwrap();
    drop(store);
    let error = RocksStore::open(rig.dirs[0].path(), 2, &three()).err().unwrap().to_string();
    assert!(error.contains("log entry 2") && error.contains("format 9"), "{error}");
}

#[test]
fn a_checkpoint_of_a_newer_format_is_refused_and_kept() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let mut store = rig.open();
    store.append(&entries(1..=3), None, true).unwrap();
    store.apply(Position { term: 1, index: 1 }, &Batch::default()).unwrap();
    make_checkpoint(&mut store);
    let mut manifest = store.checkpoint().unwrap().clone();
    drop(store);
    let folders = std::fs::read_dir(rig.dirs[0].path()).unwrap();
    let file = folders.map(|folder| folder.unwrap().path().join("SNAPSHOT")).find(|file| file.exists()).unwrap();
    manifest.format = 9;
    let mut bytes = prost::Message::encode_to_vec(&manifest);
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    std::fs::write(&file, &bytes).unwrap();
    let error = RocksStore::open(rig.dirs[0].path(), 2, &three()).err().unwrap().to_string();
    assert!(error.contains("has format 9, and this program knows formats up to 1; start it"), "{error}");
    assert_eq!(std::fs::read(&file).unwrap(), bytes);
}

fn copy_of(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir_in(dir.parent().unwrap()).unwrap();
    copy_all(dir, copy.path());
    copy
}

fn make_checkpoint(store: &mut RocksStore) {
    store.start_checkpoint().unwrap();
    while store.poll_checkpoint().unwrap().is_none() {
        std::hint::spin_loop();
    }
}

/// What a damaged member does: it refuses to open, stops when it reads, or has what it had.
#[derive(Debug, PartialEq)]
enum Outcome {
    Refused(String),
    Same,
    Wrong,
}

/// Keys and values.
type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// A directory with some of everything: a checkpoint, a truncated log, a hard state, a state.
fn lived_in() -> (OnDisk, Pairs) {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let mut store = rig.open();
    let hard_state = HardState { term: 3, vote: 2, commit: 30, ..HardState::default() };
    store.append(&entries(1..=40), Some(&hard_state), true).unwrap();
    for index in 1..=30 {
        let key = Bytes::from(format!("key-{index:02}"));
        let changes = vec![Change::Put(key, Bytes::from(vec![index as u8; 60]))];
        let conf_state = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
        store.apply_change(Position { term: 1, index }, &Batch { changes }, &conf_state).unwrap();
    }
    make_checkpoint(&mut store);
    store.truncate(20).unwrap();
    store.append(&entries(41..=45), None, true).unwrap();
    let all = seen(&store).unwrap();
    drop(store);
    (rig, all)
}

/// Everything that the member would act upon.
fn seen(store: &RocksStore) -> Result<Pairs, StoreError> {
    let mut all = Vec::new();
    store.state().scan(b"", false, &mut |key, value| {
        all.push((key.to_vec(), value.to_vec()));
        true
    });
    if let Some(failure) = store.view().failure() {
        return Err(failure);
    }
    let entries = store.entries(store.truncated().index + 1, store.last().index + 1, u64::MAX)?;
    let hard_state = store.hard_state();
    let map_state = format!(
        "{:?} {:?} {:?} {hard_state:?} {:?}",
        store.applied(),
        store.truncated(),
        store.last(),
        store.conf_state()
    );
    all.push((b"facts".to_vec(), map_state.into_bytes()));
    all.extend(entries.iter().map(|e| (e.index.to_be_bytes().to_vec(), e.write_to_bytes().unwrap())));
    Ok(all)
}

fn after(rig: &OnDisk, expected: &[(Vec<u8>, Vec<u8>)]) -> Outcome {
    match RocksStore::open(rig.dirs[0].path(), 2, &three()).map_err(|e| e.to_string()).and_then(|store| {
        let found = seen(&store).map_err(|e| e.to_string())?;
        Ok(if found == expected { Outcome::Same } else { Outcome::Wrong })
    }) {
        Ok(outcome) => outcome,
        Err(words) => Outcome::Refused(words),
    }
}

#[test]
fn no_flipped_byte_of_any_record_is_believed() {
    let (rig, expected) = lived_in();
    let state = state_dir(rig.dirs[0].path(), 1);
    let first: [u8; 8] = 21u64.to_be_bytes();
    let middle: [u8; 8] = 33u64.to_be_bytes();
    let newest: [u8; 8] = 45u64.to_be_bytes();
    let records: [(&str, &[u8]); 10] = [
        ("default", HARD),
        ("default", CONF),
        ("default", APPLIED),
        ("default", TRUNCATED),
        ("default", BATCH),
        (LOG, &first),
        (LOG, &middle),
        (LOG, &newest),
        (STATE, b"key-01"),
        (STATE, b"key-30"),
    ];
    for (name, key) in records {
        let whole = {
            let db = database::open(&state).unwrap();
            db.get_cf(family(&db, name), key).unwrap().unwrap_or_else(|| panic!("{name} has {key:?}"))
        };
        // The ends and the middle of each; every byte of the small ones is the unit test of the frame below.
        for at in [0, 1, whole.len() / 2, whole.len() - 1] {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x10;
            let write = |value: &[u8]| {
                let db = database::open(&state).unwrap();
                db.put_cf(family(&db, name), key, value).unwrap();
            };
            write(&damaged);
            let outcome = after(&rig, &expected);
            assert!(matches!(outcome, Outcome::Refused(_)), "{name} {key:?} byte {at}: {outcome:?}");
            write(&whole);
            assert_eq!(after(&rig, &expected), Outcome::Same, "{name} {key:?} put back");
        }
    }
}

#[test]
fn every_byte_of_a_frame_and_of_a_value_counts() {
    let dir = Path::new("here");
    let frame = framed(b"hard", b"term and vote");
    assert_eq!(database::unframed(dir, &"`hard`", b"hard", &frame).unwrap(), b"term and vote");
    assert!(database::unframed(dir, &"`hard`", b"conf", &frame).is_err(), "a record under another's key");
    let value = sealed(b"key", b"value");
    assert_eq!(database::unsealed(b"key", &value), Some(&b"value"[..]));
    for bit in 0..8 {
        for at in 0..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 1 << bit;
            assert!(database::unframed(dir, &"`hard`", b"hard", &damaged).is_err(), "byte {at}");
        }
        for at in 0..value.len() {
            let mut damaged = value.clone();
            damaged[at] ^= 1 << bit;
            assert_eq!(database::unsealed(b"key", &damaged), None, "byte {at}");
        }
    }
    for short in 0..frame.len() {
        assert!(database::unframed(dir, &"`hard`", b"hard", &frame[..short]).is_err(), "cut at {short}");
    }
}

#[test]
fn a_damaged_manifest_is_made_anew_and_damaged_files_are_refused_or_healed() {
    let (rig, expected) = lived_in();
    let dir = rig.dirs[0].path().to_owned();
    let checkpoint = std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().path());
    let checkpoint =
        checkpoint.into_iter().find(|p| p.file_name().unwrap().to_string_lossy().starts_with("checkpoint-0"));
    let manifest = checkpoint.unwrap().join("SNAPSHOT");
    let whole = std::fs::read(&manifest).unwrap();
    for at in [0, whole.len() / 2, whole.len() - 1] {
        let mut damaged = whole.clone();
        damaged[at] ^= 4;
        std::fs::write(&manifest, &damaged).unwrap();
        assert_eq!(after(&rig, &expected), Outcome::Same, "healed from the state");
        let store = rig.open();
        assert!(store.checkpoint().is_some_and(|m| m.index >= store.truncated().index), "there is one again");
        drop(store);
        // The recreated checkpoint may be at a different position.
        if !manifest.exists() {
            break;
        }
    }
    let member = dir.join("MEMBER");
    let (whole, original) = (std::fs::read(&member).unwrap(), MemberFile::load(&dir).unwrap());
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        std::fs::write(&member, &damaged).unwrap();
        let outcome = MemberFile::load(&dir);
        assert!(outcome.as_ref().map_or(true, |found| *found == original), "MEMBER byte {at}: {outcome:?}");
    }
    std::fs::write(&member, &whole).unwrap();
    // One slot of the witness may rot: the other one speaks.
    let witness = dir.join("WITNESS");
    let whole = std::fs::read(&witness).unwrap();
    for slot in [0, 4096] {
        let mut damaged = whole.clone();
        damaged[slot + 20] ^= 1;
        std::fs::write(&witness, &damaged).unwrap();
        assert_eq!(after(&rig, &expected), Outcome::Same);
        std::fs::write(&witness, &whole).unwrap();
    }
}

#[test]
fn no_flipped_byte_of_a_table_file_is_believed() {
    let (rig, expected) = lived_in();
    let state = state_dir(rig.dirs[0].path(), 1);
    {
        let db = database::open(&state).unwrap();
        db.flush_cf(family(&db, STATE)).unwrap();
        db.flush_cf(family(&db, LOG)).unwrap();
    }
    let tables = std::fs::read_dir(&state).unwrap().map(|e| e.unwrap().path());
    let tables: Vec<_> = tables.filter(|p| p.extension().is_some_and(|e| e == "sst")).collect();
    assert!(!tables.is_empty(), "there are tables");
    for table in tables {
        let whole = std::fs::read(&table).unwrap();
        for part in 1..8 {
            let mut damaged = whole.clone();
            damaged[whole.len() * part / 8] ^= 0x40;
            // A checkpoint shares the file by a hard link: it is replaced, not rewritten.
            std::fs::remove_file(&table).unwrap();
            std::fs::write(&table, &damaged).unwrap();
            let outcome = after(&rig, &expected);
            assert_ne!(outcome, Outcome::Wrong, "{} at part {part}", table.display());
        }
        std::fs::remove_file(&table).unwrap();
        std::fs::write(&table, &whole).unwrap();
    }
    assert_eq!(after(&rig, &expected), Outcome::Same);
}

#[test]
fn a_missing_member_file_clears_nothing_away() {
    let (rig, expected) = lived_in();
    let dir = rig.dirs[0].path();
    let member = std::fs::read(dir.join("MEMBER")).unwrap();
    std::fs::remove_file(dir.join("MEMBER")).unwrap();
    let refused = || RocksStore::open(dir, 2, &three()).err().unwrap().to_string();
    let words = refused();
    assert!(words.contains("MEMBER is damaged") && words.contains("synced"), "{words}");
    // Without the witness too: a creation that did not end never leaves a database alone.
    let witness = std::fs::read(dir.join("WITNESS")).unwrap();
    std::fs::remove_file(dir.join("WITNESS")).unwrap();
    assert!(refused().contains("beside state-1"), "{}", refused());
    std::fs::write(dir.join("WITNESS"), witness).unwrap();
    // And where the living database is another one.
    std::fs::rename(state_dir(dir, 1), state_dir(dir, 3)).unwrap();
    assert!(refused().contains("state-3"), "{}", refused());
    std::fs::rename(state_dir(dir, 3), state_dir(dir, 1)).unwrap();
    std::fs::write(dir.join("MEMBER"), member).unwrap();
    assert_eq!(after(&rig, &expected), Outcome::Same, "nothing was lost by asking");
}

#[test]
fn a_creation_that_did_not_end_is_begun_again() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    let dir = rig.dirs[0].path();
    drop(rig.open());
    std::fs::remove_file(dir.join("MEMBER")).unwrap();
    assert_eq!(rig.open().last(), Position::default(), "nothing was synced in it");
}

#[test]
fn a_damaged_checkpoint_is_made_anew_when_somebody_needs_it() {
    for part in 1..8 {
        let (rig, _) = lived_in();
        let names = std::fs::read_dir(rig.dirs[0].path()).unwrap().map(|e| e.unwrap().path());
        let is_checkpoint = |p: &PathBuf| p.file_name().unwrap().to_string_lossy().starts_with("checkpoint-0");
        let checkpoint = names.into_iter().find(is_checkpoint).unwrap();
        let tables = std::fs::read_dir(checkpoint).unwrap().map(|e| e.unwrap().path());
        for table in tables.filter(|p| p.extension().is_some_and(|e| e == "sst")) {
            let mut damaged = std::fs::read(&table).unwrap();
            let at = damaged.len() * part / 8;
            damaged[at] ^= 0x40;
            // The state shares the file by a hard link.
            std::fs::remove_file(&table).unwrap();
            std::fs::write(&table, &damaged).unwrap();
        }
        let mut store = rig.open();
        let manifest = store.checkpoint().cloned().unwrap();
        let piece = store.read_piece(position_of(&manifest), None, 1 << 20).unwrap();
        let manifest = store.checkpoint().cloned().unwrap();
        let again = store.read_piece(position_of(&manifest), None, 1 << 20).unwrap().expect("there is a good one");
        assert!(manifest.index >= store.truncated().index);
        assert_eq!(again.records.len() as u64, manifest.records);
        assert!(piece.is_none_or(|piece| piece == again), "part {part}: what is read is what was written");
    }
}

#[test]
fn a_damaged_snapshot_that_was_half_received_is_received_anew() {
    let records: Vec<Record> =
        (0..60u8).map(|n| Record { key: vec![b'k', n].into(), value: vec![n; 90].into() }).collect();
    let pairs = || records.iter().map(|r| (r.key.as_ref(), r.value.as_ref()));
    let digest = cairn_meta_raft::digest_records(0, pairs());
    let manifest = SnapshotManifest {
        format: cairn_meta_raft::SNAPSHOT_FORMAT,
        index: 90,
        term: 4,
        conf_state: membership::encode(&ConfState { voters: vec![1, 2, 3], ..ConfState::default() }),
        records: 60,
        bytes: pairs().map(|(k, v)| (k.len() + v.len()) as u64).sum(),
        digest,
    };
    let (rig, _) = lived_in();
    let half = |rig: &OnDisk| {
        let mut store = rig.open();
        store.drop_install().unwrap();
        assert_eq!(store.begin_install(&manifest).unwrap(), None);
        store.install_piece(&records[..30]).unwrap();
    };
    half(&rig);
    let scratch = state_dir(rig.dirs[0].path(), 2);
    let files = std::fs::read_dir(&scratch).unwrap().map(|e| e.unwrap().file_name());
    let is_data = |name: &std::ffi::OsString| !["LOCK", "LOG", "IDENTITY"].contains(&name.to_str().unwrap());
    for name in files.filter(is_data).collect::<Vec<_>>() {
        for part in 0..8 {
            half(&rig);
            // A database that was opened again has other files.
            let Ok(mut damaged) = std::fs::read(scratch.join(&name)) else { continue };
            if damaged.is_empty() {
                continue;
            }
            let at = damaged.len() * part / 8;
            damaged[at] ^= 0x10;
            std::fs::write(scratch.join(&name), &damaged).unwrap();
            let mut store = rig.open();
            let mut verified = false;
            for _ in 0..3 {
                let cursor = store.begin_install(&manifest).unwrap();
                let rest = records.iter().filter(|r| cursor.as_ref().is_none_or(|c| r.key[..] > c[..])).cloned();
                store.install_piece(&rest.collect::<Vec<_>>()).unwrap();
                verified = verified || store.verify_install().unwrap();
                if verified {
                    break;
                }
            }
            assert!(verified, "{} at part {part}: it is received again, and is whole then", name.display());
        }
    }
}

/// Also where a checkpoint is being made meanwhile.
#[test]
fn a_directory_that_was_let_go_can_be_opened_at_once() {
    let rig = OnDisk { dirs: vec![tempfile::tempdir().unwrap()] };
    for _ in 0..30 {
        let mut store = rig.open();
        store.start_checkpoint().unwrap();
    }
}
