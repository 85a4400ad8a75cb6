//! The Raft log of each golden cluster, applied by this build, gives the state that the cluster's own build stored.
//! Otherwise members of two builds would diverge during an upgrade.

use std::path::Path;
use std::process::Command;

use cairn_meta::disk::{Beginning, RocksStore};
use cairn_meta_core::{Machine, MemoryState};
use cairn_meta_raft::{Store, piece_of};

fn replay(archive: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzf").arg(archive).arg("-C").arg(dir.path()).arg("cluster/meta-1").status().unwrap().success());
    let store = RocksStore::open(&dir.path().join("cluster/meta-1"), 1, &Beginning::default()).unwrap();
    let applied = store.applied().index;
    assert!(store.truncated().index == 0 && applied > 100, "{} has no whole log", archive.display());

    let mut state = MemoryState::default();
    let mut machine = Machine::open(&state).unwrap();
    for entry in store.entries(1, applied + 1, u64::MAX).unwrap().into_iter().filter(|entry| !entry.data.is_empty()) {
        assert_eq!(entry.get_entry_type(), raft::eraftpb::EntryType::EntryNormal);
        let batch = machine.apply(&state, entry.index, &entry.data).unwrap().batch;
        state.write(&batch);
    }
    let (ours, theirs) =
        (piece_of(&state, None, usize::MAX).records, piece_of(store.state(), None, usize::MAX).records);
    for (ours, theirs) in ours.iter().zip(&theirs) {
        assert_eq!(ours, theirs, "{}: a change to `apply` needs a new cluster version", archive.display());
    }
    assert_eq!(ours.len(), theirs.len(), "{}", archive.display());
}

#[test]
fn golden_logs_replay_to_the_stored_state() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/golden");
    assert!(golden.join("v1").is_dir());
    for version in std::fs::read_dir(golden).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        replay(&version.join("clean.tar.gz"));
        replay(&version.join("killed.tar.gz"));
    }
}
