//! Finds a daemon's last error in its log file, for commands that wait for the daemon.

use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;

use crate::Layout;

/// Bytes read from the end of a log.
const TAIL: u64 = 64 << 10;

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
        let file = layout.log().join(format!("{role}.log"));
        let offset = std::fs::metadata(&file).map_or(0, |metadata| metadata.len());
        Self { file, offset }
    }

    /// The log file.
    #[must_use]
    pub fn file(&self) -> &std::path::Path {
        &self.file
    }

    /// The last error after the mark, or else the last warning.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        let mut file = std::fs::File::open(&self.file).ok()?;
        let len = file.metadata().ok()?.len();
        // A shorter file was rotated since.
        let start = if len < self.offset { 0 } else { self.offset };
        file.seek(SeekFrom::Start(start.max(len.saturating_sub(TAIL)))).ok()?;
        let mut tail = Vec::new();
        file.take(TAIL).read_to_end(&mut tail).ok()?;
        last_error(&String::from_utf8_lossy(&tail)).map(str::to_owned)
    }
}

/// A daemon prints its fatal error, like a panic message, without a time and a level.
fn last_error(log: &str) -> Option<&str> {
    fn level(line: &str) -> Option<&str> {
        line.split_whitespace().nth(1).filter(|word| ["TRACE", "DEBUG", "INFO", "WARN", "ERROR"].contains(word))
    }
    let is_hint =
        |line: &str| ["note:", "tip:", "Usage:", "For more information"].iter().any(|hint| line.starts_with(hint));
    let mut lines = log.lines().rev().map(str::trim).filter(|line| !line.is_empty() && !is_hint(line));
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
