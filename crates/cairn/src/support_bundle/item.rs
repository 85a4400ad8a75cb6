//! One file of the bundle, and how its content is read from a program or a file within a size limit.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::Stdio;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rustix::fs::{Mode, OFlags};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use crate::failure::Code;

/// The end of a log is kept.
pub(super) const LOG: Limit = Limit::Last(8 << 20);
/// The start of anything else is kept.
pub(super) const DOCUMENT: Limit = Limit::First(32 << 20);
const ERROR: Limit = Limit::First(4 << 10);

/// Which bytes are kept of content that is too long.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    First(usize),
    Last(usize),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) bytes: Vec<u8>,
    pub(super) truncated: bool,
}

impl Content {
    pub(super) fn json(value: &serde_json::Value) -> Self {
        Self { bytes: format!("{value:#}\n").into_bytes(), truncated: false }
    }

    /// Cuts at the end of a line, so that no part of a secret remains that would not be recognized.
    fn limited(mut bytes: Vec<u8>, limit: Limit) -> Self {
        let is_newline = |byte: &u8| *byte == b'\n';
        match limit {
            Limit::First(max) | Limit::Last(max) if bytes.len() <= max => return Self { bytes, truncated: false },
            Limit::First(max) => bytes.truncate(bytes[..max].iter().rposition(is_newline).map_or(0, |at| at + 1)),
            Limit::Last(max) => {
                let before = bytes.len() - max - 1;
                let start = bytes[before..].iter().position(is_newline).map_or(bytes.len(), |at| before + at + 1);
                bytes.drain(..start);
            }
        }
        Self { bytes, truncated: true }
    }
}

/// The content, or why there is none.
pub(super) type Fetched = Result<Content, String>;

pub(super) struct Item {
    /// The path in the archive.
    pub(super) name: String,
    /// Does nothing until it is polled, and stops its program when it is dropped.
    pub(super) content: LocalBoxFuture<'static, Fetched>,
}

impl Item {
    pub(super) fn new(name: impl Into<String>, content: impl Future<Output = Fetched> + 'static) -> Self {
        Self { name: name.into(), content: content.boxed_local() }
    }

    pub(super) fn ready(name: impl Into<String>, content: Fetched) -> Self {
        Self::new(name, std::future::ready(content))
    }
}

pub(super) async fn read(mut reader: impl AsyncRead + Unpin, limit: Limit) -> io::Result<Content> {
    let mut bytes = Vec::new();
    // Reads to the end in any case, so that a program can finish.
    while (&mut reader).take(1 << 20).read_to_end(&mut bytes).await? > 0 {
        match limit {
            Limit::First(max) => bytes.truncate(max + 1),
            Limit::Last(max) => drop(bytes.drain(..bytes.len().saturating_sub(max + 1))),
        }
    }
    Ok(Content::limited(bytes, limit))
}

/// A program's standard output. `health` and `doctor` also have one when they exit as unhealthy.
pub(super) async fn output(mut command: Command, limit: Limit) -> Fetched {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let failed = |error: io::Error| format!("cannot run {program}: {error}");
    let mut child = command.spawn().map_err(failed)?;
    let (stdout, stderr) = (child.stdout.take().expect("it is piped"), child.stderr.take().expect("it is piped"));
    let (content, errors, status) =
        tokio::try_join!(read(stdout, limit), read(stderr, ERROR), child.wait()).map_err(failed)?;
    if status.success() || (status.code() == Some(Code::Unhealthy as i32) && !content.bytes.is_empty()) {
        return Ok(content);
    }
    let errors = String::from_utf8_lossy(&errors.bytes).trim().to_owned();
    Err(if errors.is_empty() { format!("{program} ended with {status}") } else { errors })
}

/// A regular file's content. A symbolic link is not followed, because it could lead to a key.
pub(super) async fn file(path: PathBuf, limit: Limit) -> Fetched {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // Not one of the runtime's threads: it would wait at its end for a read that hangs.
    std::thread::spawn(move || {
        drop(sender.send(read_file(&path, limit).map_err(|error| format!("cannot read {}: {error}", path.display()))));
    });
    receiver.await.map_err(|error| error.to_string())?
}

fn read_file(path: &std::path::Path, limit: Limit) -> io::Result<Content> {
    if !path.symlink_metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let (Limit::First(max) | Limit::Last(max)) = limit;
    if matches!(limit, Limit::Last(_)) {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(max as u64 + 1)))?;
    }
    let mut bytes = Vec::new();
    file.take(max as u64 + 1).read_to_end(&mut bytes)?;
    Ok(Content::limited(bytes, limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn streams_and_files_are_cut_between_lines() {
        let (dir, text) = (tempfile::tempdir().unwrap(), "one\ntwo\nthree\n");
        let path = dir.path().join("a.log");
        std::fs::write(&path, text).unwrap();
        for (limit, kept) in [
            (Limit::First(14), text),
            (Limit::Last(14), text),
            (Limit::First(13), "one\ntwo\n"),
            (Limit::Last(10), "two\nthree\n"),
            (Limit::Last(9), "three\n"),
            (Limit::Last(3), ""),
        ] {
            let expected = Content { bytes: kept.into(), truncated: kept != text };
            assert_eq!(read(text.as_bytes(), limit).await.unwrap(), expected);
            assert_eq!(file(path.clone(), limit).await.unwrap(), expected);
        }
        std::os::unix::fs::symlink(&path, dir.path().join("link.log")).unwrap();
        assert!(file(dir.path().join("link.log"), LOG).await.unwrap_err().contains("not a regular file"));
    }

    #[tokio::test]
    async fn a_program_that_fails_gives_its_error_unless_it_reports_ill_health() {
        let run = async |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            output(command, Limit::Last(7)).await.map(|content| String::from_utf8(content.bytes).unwrap())
        };
        assert_eq!(run("seq 400000").await, Ok("400000\n".to_owned()));
        assert_eq!(run("echo WARN; exit 5").await, Ok("WARN\n".to_owned()));
        assert_eq!(run("echo part; echo why >&2; exit 3").await, Err("why".to_owned()));
        assert!(run("exit 5").await.unwrap_err().contains("status: 5"));
        assert!(output(Command::new("/nonexistent"), LOG).await.unwrap_err().contains("cannot run"));
    }
}
