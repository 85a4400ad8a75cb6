//! Fetches items concurrently, and writes them with a manifest as a .tar.gz. Every byte is redacted on its way in.

use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use super::item::{Content, Fetched, Item};
use super::redact::Redactor;
use crate::size;

/// Before compression. Items that no longer fit are listed as missing.
const MAX_TOTAL_BYTES: u64 = 1 << 30;
/// Items that one call of [`Collector::collect`] fetches at a time.
const CONCURRENCY: usize = 6;

/// An item's line in the manifest.
#[derive(Debug, Serialize)]
pub(super) struct Entry {
    pub(super) name: String,
    bytes: usize,
    truncated: bool,
    /// Why it is not in the archive.
    pub(super) error: Option<String>,
}

pub(super) struct Collector {
    sender: mpsc::Sender<(String, Fetched)>,
    /// Without it no manifest is written, so an interrupted bundle on standard output does not look complete.
    complete: oneshot::Sender<()>,
    pub(super) timeout: Duration,
}

/// The returned future gives the manifest's entries after [`Collector::close`], or an error as soon as a write fails.
pub(super) fn start(
    file: File,
    directory: String,
    now: Timestamp,
    timeout: Duration,
) -> (Collector, impl Future<Output = io::Result<Vec<Entry>>>) {
    let (sender, mut items) = mpsc::channel(1);
    let ((complete, is_complete), (done, result)) = (oneshot::channel(), oneshot::channel());
    // On its own thread, so that compression and a slow reader do not use up the items' time.
    std::thread::spawn(move || {
        let write = || {
            let mut writer = Writer::new(file, directory, now, MAX_TOTAL_BYTES);
            while let Some((name, content)) = items.blocking_recv() {
                writer.add(name, content)?;
            }
            is_complete.blocking_recv().map_err(io::Error::other)?;
            writer.finish()
        };
        drop(done.send(write()));
    });
    (Collector { sender, complete, timeout }, async { result.await.map_err(io::Error::other)? })
}

impl Collector {
    /// Returns the names of the items that could be fetched.
    pub(super) async fn collect(&self, items: Vec<Item>) -> Vec<String> {
        let one = async |Item { name, content }| {
            let late = |_| Err(format!("no result within {} s; raise --timeout", self.timeout.as_secs()));
            let content = tokio::time::timeout(self.timeout, content).await.unwrap_or_else(late);
            let fetched = content.is_ok().then(|| name.clone());
            // A writer that has stopped reports its own error.
            let _ = self.sender.send((name, content)).await;
            fetched
        };
        futures::stream::iter(items)
            .map(one)
            .buffer_unordered(CONCURRENCY)
            .filter_map(std::future::ready)
            .collect()
            .await
    }

    pub(super) fn close(self) {
        let _ = self.complete.send(());
    }
}

struct Writer<W: Write> {
    tar: tar::Builder<GzEncoder<W>>,
    /// The one top-level directory.
    directory: String,
    now: Timestamp,
    redactor: Redactor,
    entries: Vec<Entry>,
    bytes_left: u64,
}

impl<W: Write> Writer<W> {
    fn new(output: W, directory: String, now: Timestamp, max_bytes: u64) -> Self {
        let tar = tar::Builder::new(GzEncoder::new(output, Compression::default()));
        Self { tar, directory, now, redactor: Redactor::new(), entries: Vec::new(), bytes_left: max_bytes }
    }

    fn add(&mut self, name: String, content: Fetched) -> io::Result<()> {
        let mut entry = Entry { name: safe_name(&name), bytes: 0, truncated: false, error: None };
        match content {
            Ok(content) if content.bytes.len() as u64 > self.bytes_left => {
                entry.error = Some(format!("the bundle has reached its limit of {}", size::show(MAX_TOTAL_BYTES)));
            }
            Ok(Content { bytes, truncated }) => {
                self.bytes_left -= bytes.len() as u64;
                (entry.bytes, entry.truncated) = (self.append(&entry.name, bytes)?, truncated);
            }
            Err(error) => entry.error = Some(String::from_utf8_lossy(&self.redactor.apply(error.into())).into_owned()),
        }
        self.entries.push(entry);
        Ok(())
    }

    /// Returns the length after redaction.
    fn append(&mut self, name: &str, bytes: Vec<u8>) -> io::Result<usize> {
        let (bytes, mut header) = (self.redactor.apply(bytes), tar::Header::new_gnu());
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.now.as_second().max(0).unsigned_abs());
        self.tar.append_data(&mut header, format!("{}/{name}", self.directory), bytes.as_slice())?;
        Ok(bytes.len())
    }

    fn finish(mut self) -> io::Result<Vec<Entry>> {
        self.entries.sort_by(|a, b| a.name.cmp(&b.name));
        let manifest = json!({
            "created_at": self.now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            "build": env!("CAIRN_VERSION"),
            "host": crate::up::host_name(),
            "items": self.entries,
        });
        self.append("manifest.json", Content::json(&manifest).bytes)?;
        self.tar.into_inner()?.finish()?.flush()?;
        Ok(self.entries)
    }
}

/// Parts of a name come from file names and from the API server. They must not lead out of the directory.
fn safe_name(name: &str) -> String {
    let is_unsafe = |c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c);
    let part = |part: &str| if part.chars().all(|c| c == '.') { "_".to_owned() } else { part.replace(is_unsafe, "_") };
    name.split('/').map(part).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn unpack(archive: impl Read) -> Vec<(String, String)> {
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(archive));
        let file = |entry: io::Result<tar::Entry<'_, _>>| {
            let entry = entry.unwrap();
            (entry.path().unwrap().display().to_string(), io::read_to_string(entry).unwrap())
        };
        archive.entries().unwrap().map(file).collect()
    }

    fn text(text: &str) -> Fetched {
        Ok(Content { bytes: text.into(), truncated: false })
    }

    #[test]
    fn names_contents_and_errors_are_filtered_and_the_total_is_limited() {
        let mut output = Vec::new();
        let mut writer = Writer::new(&mut output, "b".into(), Timestamp::UNIX_EPOCH, 20);
        writer.add("../a b\n".into(), text("password=hunter2")).unwrap();
        writer.add("large".into(), text("12345")).unwrap();
        writer.add("failed".into(), Err("refused token=hunter2".into())).unwrap();
        let errors: Vec<_> =
            writer.finish().unwrap().into_iter().map(|entry| entry.error.unwrap_or_default()).collect();
        assert_eq!(errors, ["", "refused token=[REDACTED]", "the bundle has reached its limit of 1 GiB"]);
        let files = unpack(output.as_slice());
        assert_eq!(files[0], ("b/_/a_b_".to_owned(), "password=[REDACTED]".to_owned()));
        assert!(files.len() == 2 && files[1].0 == "b/manifest.json" && !files[1].1.contains("hunter2"));
    }

    #[tokio::test]
    async fn an_item_that_hangs_does_not_hold_up_the_others() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (collector, writer) =
            start(file.reopen().unwrap(), "b".into(), Timestamp::UNIX_EPOCH, Duration::from_millis(20));
        let items = vec![Item::new("hung", std::future::pending()), Item::ready("ready", text("x"))];
        assert_eq!(collector.collect(items).await, ["ready"]);
        collector.close();
        assert!(writer.await.unwrap()[0].error.as_ref().unwrap().contains("--timeout"));
        assert_eq!(unpack(file).len(), 2);
    }
}
