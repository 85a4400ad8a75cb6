//! The supervisor's state, shared by its tasks, and the state file. The file stays current on a full filesystem.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::SuperviseError;
use crate::Layout;
use crate::process::{self, ProcessId};
use crate::state::{FORMAT, Running, State};

/// Bytes allocated to the state file, so that it can grow in place on a full filesystem.
const RESERVED: u64 = 64 << 10;

pub(super) struct SharedState {
    file: PathBuf,
    state: Mutex<State>,
}

impl SharedState {
    /// Keeps the processes of an earlier supervisor that still run.
    pub(super) fn new(layout: &Layout, mut processes: BTreeMap<String, Running>) -> Self {
        processes.retain(|_, running| running.process.is_some_and(ProcessId::is_alive));
        let supervisor = Some(ProcessId::own());
        let state = State { format: FORMAT, boot: process::boot(), supervisor, processes, ..State::default() };
        Self { file: layout.state_file(), state: Mutex::new(state) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    pub(super) fn known(&self, name: &str) -> Option<Running> {
        self.state().processes.get(name).cloned()
    }

    pub(super) fn set(&self, name: &str, running: &Running) {
        self.change(|state| drop(state.processes.insert(name.to_owned(), running.clone())));
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        if let Err(error) = self.write() {
            tracing::error!(%error, "cannot update the state file run/state.json; its list of running daemons is out of date");
        }
    }

    pub(super) fn write(&self) -> Result<(), SuperviseError> {
        let state = self.state();
        let text = serde_json::to_string_pretty(&*state).expect("the state is plain data");
        let written = self.replace(&text).or_else(|error| self.overwrite(&text).map_err(|_| error));
        written.map_err(|error| SuperviseError::State(self.file.clone(), error))
    }

    /// Keeps the file's blocks for the next supervisor.
    pub(super) fn retire(&self) {
        let _ = std::fs::rename(&self.file, self.spare()).or_else(|_| std::fs::remove_file(&self.file));
    }

    fn spare(&self) -> PathBuf {
        self.file.with_extension("spare")
    }

    /// Writes a new file and renames it, so that a reader never sees half of it.
    fn replace(&self, text: &str) -> io::Result<()> {
        let beside = self.file.with_extension("new");
        let mut file = File::create(&beside)?;
        if let Err(errno @ (Errno::NOSPC | Errno::DQUOT)) =
            rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, RESERVED)
        {
            return Err(errno.into());
        }
        file.write_all(text.as_bytes())?;
        std::fs::rename(&beside, &self.file)
    }

    /// Needs no new block. Truncating would free the reserved ones, so the text is padded to the old length.
    fn overwrite(&self, text: &str) -> io::Result<()> {
        let path = if self.file.exists() { self.file.clone() } else { self.spare() };
        let mut file = File::options().write(true).create(true).truncate(false).open(&path)?;
        let mut padded = text.as_bytes().to_vec();
        padded.resize(text.len().max(file.metadata()?.len() as usize), b' ');
        file.write_all(&padded)?;
        std::fs::rename(&path, &self.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_ids_of_an_earlier_boot_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let shared = SharedState::new(&layout, BTreeMap::new());
        shared.write().unwrap();
        assert_eq!(State::running_supervisor(&layout).unwrap(), Some(ProcessId::own()));
        shared.change(|state| state.boot = "another".to_owned());
        assert_eq!(State::load(&layout).unwrap(), None);
    }

    #[test]
    fn the_file_is_kept_current_when_no_new_one_can_be_made() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let shared = SharedState::new(&layout, BTreeMap::new());
        shared.set("csi", &Running { last_error: Some("a long error".repeat(9)), ..Running::default() });
        shared.retire();
        assert_eq!(State::load(&layout).unwrap(), None);
        std::fs::create_dir(layout.state_file().with_extension("new")).unwrap();
        for restarts in [100, 1] {
            shared.set("csi", &Running { restarts, ..Running::default() });
            assert_eq!(State::load(&layout).unwrap().as_ref(), Some(&*shared.state()));
        }
    }
}
