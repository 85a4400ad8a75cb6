//! A writer that cycles through one file. Each block contains its sequence number, which exposes lost and reordered writes.
//! It also measures the pauses between acknowledged writes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use cairn_tests::until;

const BLOCK: usize = 8192;
/// Blocks in the file.
const ROUND: u64 = 1024;

/// A running writer.
pub(super) struct Writer {
    file: PathBuf,
    shared: Arc<Shared>,
    thread: JoinHandle<Result<()>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    written: AtomicU64,
    longest_ms: AtomicU64,
}

impl Writer {
    pub(super) fn start(file: &Path) -> Result<Self> {
        let out = File::create(file).with_context(|| format!("cannot make {}", file.display()))?;
        let shared = Arc::<Shared>::default();
        let seen = Arc::clone(&shared);
        let thread = std::thread::spawn(move || seen.write(&out));
        Ok(Self { file: file.to_owned(), shared, thread })
    }

    /// Waits until `blocks` more blocks are durable, and returns the longest pause since the previous call.
    pub(super) fn wait_for_blocks(&self, blocks: u64, seconds: u64) -> Result<Duration> {
        let before = self.shared.written.load(Ordering::SeqCst);
        until("writes to continue", seconds, || {
            ensure!(!self.thread.is_finished(), "a write failed");
            Ok((self.shared.written.load(Ordering::SeqCst) >= before + blocks).then_some(()))
        })?;
        Ok(Duration::from_millis(self.shared.longest_ms.swap(0, Ordering::SeqCst)))
    }

    /// Stops the writer and returns what it wrote, or an error if a write failed.
    pub(super) fn finish(self) -> Result<Written> {
        self.shared.stop.store(true, Ordering::SeqCst);
        until("the writer's last write", 120, || Ok(self.thread.is_finished().then_some(())))?;
        self.thread.join().map_err(|_| anyhow!("the writer panicked"))??;
        Ok(Written { file: self.file, blocks: self.shared.written.load(Ordering::SeqCst) })
    }
}

impl Shared {
    fn write(&self, file: &File) -> Result<()> {
        let mut last = Instant::now();
        while !self.stop.load(Ordering::SeqCst) {
            let number = self.written.load(Ordering::SeqCst);
            file.write_all_at(&block(number), number % ROUND * BLOCK as u64)?;
            file.sync_data().with_context(|| format!("block {number} is not durable"))?;
            self.written.fetch_add(1, Ordering::SeqCst);
            self.longest_ms.fetch_max(last.elapsed().as_millis() as u64, Ordering::SeqCst);
            last = Instant::now();
        }
        Ok(())
    }
}

/// The file that a writer left, and the number of blocks written.
pub(super) struct Written {
    file: PathBuf,
    pub(super) blocks: u64,
}

impl Written {
    /// Checks that each position in the file has the last block that was written there.
    pub(super) fn verify(&self) -> Result<()> {
        let bytes = std::fs::read(&self.file).context("cannot read what was written")?;
        for number in self.blocks.saturating_sub(ROUND)..self.blocks {
            let at = (number % ROUND) as usize * BLOCK;
            if bytes.get(at..at + BLOCK) != Some(&block(number)[..]) {
                bail!("block {number} of {} is not what was written", self.blocks);
            }
        }
        Ok(())
    }
}

fn block(number: u64) -> Vec<u8> {
    (0..BLOCK as u64 / 8).flat_map(|word| (number * 1_000_003 + word).to_le_bytes()).collect()
}
