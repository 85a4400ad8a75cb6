//! The supervisor's state file, `run/state.json`: which processes run now.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use cairn_types::UnsupportedFormat;
use serde::{Deserialize, Serialize};

use crate::format::{self, ParseError};
use crate::process::{self, ProcessId};
use crate::{Layout, relocation, roles};

/// The format that this build writes, and those that it reads.
pub(crate) const FORMAT: u32 = 1;
const SUPPORTED: RangeInclusive<u32> = 1..=FORMAT;

/// The contents of the state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The file's format version.
    pub format: u32,
    /// The kernel's boot id. The process ids mean nothing after a reboot.
    #[serde(default)]
    pub boot: String,
    /// The supervisor itself.
    pub supervisor: Option<ProcessId>,
    /// By role name.
    pub processes: BTreeMap<String, Running>,
    /// New OSDs that may still be restarted under another name, once the cluster has given them their numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unnumbered: Vec<String>,
    /// How often the supervisor has stopped its daemons on SIGUSR1.
    #[serde(default)]
    pub reloads: u32,
}

/// The current process of one role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// Absent between an exit and the next start.
    pub process: Option<ProcessId>,
    /// How often it was restarted.
    pub restarts: u32,
    /// How the previous process ended.
    pub last_exit: Option<String>,
    /// The error with which the previous process failed. Cleared when one has run for 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// How many processes in a row have failed. Cleared with `last_error`.
    #[serde(default)]
    pub failures: u32,
    /// Where the latest process's lines begin in the log, in bytes.
    #[serde(default)]
    pub log_offset: u64,
}

/// The state file exists and cannot be used, so it is not known what runs.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// Another release wrote it.
    #[error(transparent)]
    Unsupported(UnsupportedFormat),
    /// It cannot be opened or read.
    #[error("cannot read {0}: {1}; run this command as the user that started the cluster")]
    Io(PathBuf, std::io::Error),
    /// It is not a state file.
    #[error(
        "{0} is damaged ({1}), so it is not known which daemons run; if the supervisor runs, stop it with SIGTERM, \
         otherwise stop this directory's daemons and delete the file"
    )]
    Damaged(PathBuf, String),
}

#[derive(Deserialize)]
struct Boot {
    boot: String,
}

impl State {
    /// Reads the state file. `None`: there is none, it was written before the last reboot, or it was copied from a
    /// directory that is running.
    ///
    /// # Errors
    /// When the file cannot be read or has an unsupported format. Daemons may be running then.
    pub fn load(layout: &Layout) -> Result<Option<Self>, StateError> {
        // On a full filesystem the file is overwritten in place, and a read can overlap the write.
        let state = Self::read(layout).or_else(|_| Self::read(layout))?;
        Ok(state.filter(|state| !relocation::is_copied(layout, state)))
    }

    pub(crate) fn read(layout: &Layout) -> Result<Option<Self>, StateError> {
        let file = layout.state_file();
        let json = match std::fs::read(&file) {
            Ok(json) => json,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StateError::Io(file, error)),
        };
        let earlier_boot = |Boot { boot }| !boot.is_empty() && boot != process::boot();
        if serde_json::from_slice(&json).is_ok_and(earlier_boot) || lost_in_power_cut(layout, &json) {
            return Ok(None);
        }
        match format::parse(&json, SUPPORTED, file.display()) {
            Ok(state) => Ok(Some(state)),
            Err(ParseError::Unsupported(error)) => Err(StateError::Unsupported(error)),
            Err(ParseError::Malformed(error)) => Err(StateError::Damaged(file, error.to_string())),
        }
    }

    /// The supervisor of this directory, if one runs.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn running_supervisor(layout: &Layout) -> Result<Option<ProcessId>, StateError> {
        Ok(Self::load(layout)?.and_then(|state| state.live_supervisor()))
    }

    /// The supervisor, if it runs.
    #[must_use]
    pub fn live_supervisor(&self) -> Option<ProcessId> {
        self.supervisor.filter(|process| process.is_alive())
    }

    /// Every process that runs, the supervisor last.
    pub fn live_processes(&self) -> impl Iterator<Item = ProcessId> {
        let daemons = self.processes.values().filter_map(|running| running.process);
        daemons.chain(self.supervisor).filter(|process| process.is_alive())
    }

    /// A role's process, if it runs.
    #[must_use]
    pub fn live_process(&self, role: &str) -> Option<ProcessId> {
        self.processes.get(role)?.process.filter(|process| process.is_alive())
    }
}

/// The file is not synced, so a power cut can leave it empty or zeroed. That must not keep the host from starting.
/// A keeper that answers shows that there was no power cut.
fn lost_in_power_cut(layout: &Layout, json: &[u8]) -> bool {
    json.iter().all(|byte| *byte == 0)
        && std::os::unix::net::UnixStream::connect(roles::metrics_socket(layout, "keeper")).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_is_an_error_unless_a_power_cut_explains_it() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let load = |json: &str| {
            std::fs::write(layout.state_file(), json).unwrap();
            State::load(&layout)
        };
        assert!(matches!(load(r#"{"format": 1, "proc"#), Err(StateError::Damaged(..))));
        for stale in ["", "\0\0\0", r#"{"format": 99, "boot": "an earlier one"}"#] {
            assert_eq!(load(stale).unwrap(), None, "{stale:?}");
        }
        let _keeper = std::os::unix::net::UnixListener::bind(roles::metrics_socket(&layout, "keeper")).unwrap();
        assert!(matches!(load(""), Err(StateError::Damaged(..))));
    }
}
