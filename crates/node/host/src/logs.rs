//! Finds a daemon's last error in its log file, for commands that wait for the daemon.
//!
//! A log cannot grow on a full filesystem. So a daemon also writes its fatal error over a small file that the supervisor
//! has allocated before.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::Layout;

/// Bytes read from the end of a log.
const TAIL: u64 = 64 << 10;
/// Bytes of an error that are kept.
const MAX_ERROR: usize = 1024;
/// Gives a daemon the path of its error file.
pub(crate) const ERROR_FILE_VARIABLE: &str = "CAIRN_ERROR_FILE";

/// Passes the error with which this process exits to its supervisor, if it has one.
pub fn report_fatal_error(error: &str) {
    if let Some(Ok(file)) = std::env::var_os(ERROR_FILE_VARIABLE).map(|path| File::options().write(true).open(path)) {
        let _ = file.write_all_at(shortened(error).as_bytes(), 0);
    }
}

/// The error that a role's last process reported. Leaves the file allocated and blank.
pub(crate) fn take_fatal_error(layout: &Layout, role: &str) -> Option<String> {
    let file =
        File::options().read(true).write(true).create(true).truncate(false).open(layout.error_file(role)).ok()?;
    let mut text = [b' '; MAX_ERROR];
    let _ = file.read_at(&mut text, 0);
    let _ = file.write_all_at(&[b' '; MAX_ERROR], 0);
    Some(String::from_utf8_lossy(&text).trim_matches([' ', '\0']).to_owned()).filter(|error| !error.is_empty())
}

/// One line of at most [`MAX_ERROR`] bytes.
pub(crate) fn shortened(error: &str) -> String {
    error[..error.floor_char_boundary(MAX_ERROR)].replace(char::is_control, " ")
}

/// A position in a daemon's log. Lines before it belong to earlier processes.
#[derive(Clone, Debug)]
pub struct LogMark {
    file: PathBuf,
    offset: u64,
}

impl LogMark {
    /// Marks the current end of a role's log.
    #[must_use]
    pub fn at_end(layout: &Layout, role: &str) -> Self {
        Self::at(layout, role, std::fs::metadata(layout.log_file(role)).map_or(0, |metadata| metadata.len()))
    }

    /// Marks a byte offset in a role's log.
    #[must_use]
    pub fn at(layout: &Layout, role: &str, offset: u64) -> Self {
        Self { file: layout.log_file(role), offset }
    }

    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// The log file.
    #[must_use]
    pub fn file(&self) -> &std::path::Path {
        &self.file
    }

    /// The last error after the mark, or else the last warning.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        last_error(&self.tail()?).map(str::to_owned)
    }

    /// The error with which the process has exited since the mark.
    #[must_use]
    pub fn fatal_error(&self) -> Option<String> {
        self.last_error().filter(|line| level(line).is_none())
    }

    fn tail(&self) -> Option<String> {
        let mut file = File::open(&self.file).ok()?;
        let len = file.metadata().ok()?.len();
        // A shorter file was rotated since.
        let start = if len < self.offset { 0 } else { self.offset };
        file.seek(SeekFrom::Start(start.max(len.saturating_sub(TAIL)))).ok()?;
        let mut tail = Vec::new();
        file.take(TAIL).read_to_end(&mut tail).ok()?;
        Some(String::from_utf8_lossy(&tail).into_owned())
    }
}

fn level(line: &str) -> Option<&str> {
    line.split_whitespace().nth(1).filter(|word| ["TRACE", "DEBUG", "INFO", "WARN", "ERROR"].contains(word))
}

/// A daemon prints its fatal error, like a panic message, without a time and a level.
fn last_error(log: &str) -> Option<&str> {
    let is_hint =
        |line: &str| ["note:", "tip:", "Usage:", "For more information"].iter().any(|hint| line.starts_with(hint));
    // containerd writes `time="..." level=info msg="..."`.
    let is_routine = |line: &str| ["level=info", "level=warning"].contains(&line.split(' ').nth(1).unwrap_or_default());
    let mut lines =
        log.lines().rev().map(str::trim).filter(|line| !line.is_empty() && !is_hint(line) && !is_routine(line));
    let error = lines.clone().find(|line| matches!(level(line), None | Some("ERROR")));
    error.or_else(|| lines.find(|line| level(line) == Some("WARN")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_is_found_among_other_lines() {
        let warning = "2026-01-01T00:00:00Z  WARN osd: slow";
        let info = "2026-01-01T00:00:01Z  INFO osd: opened";
        assert_eq!(last_error(info), None);
        assert_eq!(last_error(&format!("{warning}\n{info}\n")), Some(warning));
        assert_eq!(last_error(&format!("bad disk\n{warning}\n{info}\n")), Some("bad disk"));
        let usage = "error: unexpected argument '--x'\n\nUsage: cairn osd\n\nFor more information, try '--help'.\n";
        assert_eq!(last_error(usage), Some("error: unexpected argument '--x'"));
    }

    #[test]
    fn errors_before_the_mark_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let file = layout.log().join("osd-0.log");
        std::fs::write(&file, "an earlier error\n").unwrap();
        let mark = LogMark::at_end(&layout, "osd-0");
        assert_eq!(mark.last_error(), None);
        std::fs::write(&file, "an earlier error\nnew\n").unwrap();
        assert_eq!(mark.last_error().as_deref(), Some("new"));
        std::fs::write(&file, "rotated\n").unwrap();
        assert_eq!(mark.last_error().as_deref(), Some("rotated"));
    }
}
