//! Local files and pipes for import and export. An output file gets its final name only when it is complete.

use std::io::{Read, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_transfer::{Sink, TRAILER_LEN, Trailer};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncRead, AsyncSeekExt as _, AsyncWriteExt as _, Stdout};
use tokio_util::io::StreamReader;

use super::frames;
use crate::failure::{Code, Failure};

/// Zeros written to a pipe at once.
pub(super) const ZEROS: &[u8] = &[0; 1 << 20];

enum Place {
    File { file: File, name: PathBuf, part: PathBuf },
    Pipe(Stdout),
    Framed(Stdout),
}

/// Where an export goes.
pub(crate) struct Output {
    place: Place,
    at: u64,
    /// Pending zeros that have not been written.
    hole: u64,
    /// Bytes written.
    bytes: u64,
}

impl Output {
    /// Opens a temporary file next to `name`, or standard output for `-`.
    pub(crate) async fn create(name: &str) -> Result<Self, Failure> {
        let place = if name == "-" {
            Place::Pipe(tokio::io::stdout())
        } else {
            let (part, name) = (PathBuf::from(format!("{name}.part")), PathBuf::from(name));
            if name.exists() {
                let message = format!("{} exists already; remove it, or name another file", name.display());
                return Err(Failure::new(Code::Failed, message));
            }
            let opened = OpenOptions::new().write(true).create(true).truncate(true).open(&part).await;
            let file = opened.map_err(Failure::while_(format!("cannot write {}", part.display())))?;
            Place::File { file, name, part }
        };
        Ok(Self { place, at: 0, hole: 0, bytes: 0 })
    }

    /// Standard output, read by `kubectl cairn`.
    pub(super) fn framed() -> Self {
        Self { place: Place::Framed(tokio::io::stdout()), at: 0, hole: 0, bytes: 0 }
    }

    /// Syncs and renames a complete file, or deletes an incomplete one. Returns the bytes written.
    pub(crate) async fn end(mut self, whole: bool) -> Result<u64, Failure> {
        match &mut self.place {
            Place::Framed(out) if whole => {
                frames::write_end(out).await.map_err(Failure::while_("cannot send the export"))?
            }
            Place::Pipe(out) | Place::Framed(out) => {
                out.flush().await.map_err(Failure::while_("cannot write to standard output"))?
            }
            Place::File { file, name, part } => {
                let saved = async {
                    file.flush().await?;
                    file.set_len(self.at + self.hole).await?;
                    file.sync_all().await?;
                    tokio::fs::rename(&part, &name).await
                };
                if whole {
                    saved.await.map_err(Failure::while_(format!("cannot write {}", name.display())))?;
                } else {
                    // The export has failed already, so a failed cleanup is not reported.
                    let _ = tokio::fs::remove_file(&part).await;
                }
            }
        }
        Ok(self.bytes)
    }
}

#[async_trait]
impl Sink for Output {
    async fn write(&mut self, data: Bytes) -> std::io::Result<()> {
        match &mut self.place {
            Place::Pipe(out) => out.write_all(&data).await?,
            Place::Framed(out) => frames::write_data(out, &data).await?,
            Place::File { file, .. } => {
                if self.hole > 0 {
                    self.at += std::mem::take(&mut self.hole);
                    file.seek(SeekFrom::Start(self.at)).await?;
                }
                file.write_all(&data).await?;
            }
        }
        self.at += data.len() as u64;
        self.bytes += data.len() as u64;
        Ok(())
    }

    async fn zeros(&mut self, len: u64) -> std::io::Result<()> {
        if let Place::Framed(out) = &mut self.place {
            return frames::write_zeros(out, len).await;
        }
        let Place::Pipe(out) = &mut self.place else {
            self.hole += len;
            return Ok(());
        };
        let mut left = len;
        while left > 0 {
            let part = left.min(ZEROS.len() as u64);
            out.write_all(&ZEROS[..part as usize]).await?;
            left -= part;
        }
        self.bytes += len;
        Ok(())
    }
}

pub(super) type Input = Box<dyn AsyncRead + Unpin + Send>;

/// The input of an import.
pub(crate) struct Source {
    pub(super) input: Input,
    /// The length of a file or a block device; `None` for a pipe.
    pub(super) len: Option<u64>,
    /// The end of a file. Zeros for a pipe or a shorter file.
    pub(super) tail: [u8; TRAILER_LEN],
}

impl Source {
    /// What the end of a file reveals about its format.
    pub(super) fn trailer(&self) -> Option<Trailer> {
        Trailer::of(&self.tail, self.len?.checked_sub(TRAILER_LEN as u64)?)
    }
}

/// Standard input, written by `kubectl cairn`.
pub(super) async fn open_framed() -> Result<Source, Failure> {
    frames::receive_import(read_ahead(std::io::stdin())).await.map_err(Failure::while_("cannot read the input"))
}

/// Opens a file, or standard input for `-`.
pub(crate) fn open(name: &str) -> Result<Source, Failure> {
    if name == "-" {
        return Ok(Source { input: read_ahead(std::io::stdin()), len: None, tail: [0; TRAILER_LEN] });
    }
    let cannot = || Failure::while_::<std::io::Error>(format!("cannot read {name}"));
    let mut file = std::fs::File::open(name).map_err(cannot())?;
    if file.metadata().map_err(cannot())?.is_dir() {
        return Err(Failure::new(Code::Failed, format!("{name} is a directory; name a file, a device, or -")));
    }
    // Seeking also gives the length of a block device.
    let len = file.seek(SeekFrom::End(0)).ok();
    if len.is_some() {
        file.rewind().map_err(cannot())?;
    }
    let mut tail = [0; TRAILER_LEN];
    if let Some(offset) = len.and_then(|len| len.checked_sub(TRAILER_LEN as u64)) {
        file.read_exact_at(&mut tail, offset).map_err(cannot())?;
    }
    Ok(Source { input: read_ahead(file), len, tail })
}

/// Reads on a detached thread, at most 4 MiB ahead. Tokio's own file I/O would keep an interrupted command from exiting
/// until a silent pipe is closed.
fn read_ahead(mut source: impl Read + Send + 'static) -> Input {
    const CHUNK: usize = 256 << 10;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(16);
    std::thread::spawn(move || {
        let mut buffer = vec![0; CHUNK];
        loop {
            let chunk = match source.read(&mut buffer) {
                Ok(0) => return,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                read => read.map(|len| Bytes::copy_from_slice(&buffer[..len])),
            };
            let failed = chunk.is_err();
            if sender.blocking_send(chunk).is_err() || failed {
                return;
            }
        }
    });
    Box::new(StreamReader::new(futures::stream::poll_fn(move |context| receiver.poll_recv(context))))
}
