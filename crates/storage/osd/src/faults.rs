//! Disk fault injection for tests with real processes. A file lists the faults and may change at any time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_disk::{Disk, FaultyDisk, parse_faults};
use tokio_util::sync::{CancellationToken, DropGuard};

/// How often the fault file is read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Wraps the disk so that it fails as the file specifies. The file is polled until the guard is dropped.
pub(crate) fn inject(disk: Arc<dyn Disk>, file: PathBuf) -> (Arc<dyn Disk>, DropGuard) {
    tracing::warn!(
        file = %file.display(),
        "DISK FAULT INJECTION IS ENABLED: for tests only; data on this OSD may be lost"
    );
    let faulty = Arc::new(FaultyDisk::new(disk, u64::from(std::process::id())));
    let mut known = String::new();
    reload(&file, &faulty, &mut known);
    let tally = file.with_extension("happened");
    let mut written = 0;
    let stop = CancellationToken::new();
    let (stopped, watched) = (stop.clone(), Arc::clone(&faulty));
    tokio::spawn(async move {
        let mut clock = tokio::time::interval(POLL_INTERVAL);
        while !stopped.is_cancelled() {
            tokio::select! {
                _ = clock.tick() => {
                    reload(&file, &watched, &mut known);
                    write_tally(&tally, watched.happened(), &mut written);
                }
                () = stopped.cancelled() => {}
            }
        }
    });
    (faulty, stop.drop_guard())
}

/// Applies the file if it has changed. A missing file means no faults; an invalid file changes nothing.
fn reload(file: &Path, disk: &FaultyDisk, known: &mut String) {
    let text = match std::fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return tracing::warn!(file = %file.display(), %error, "cannot read the fault injection file"),
    };
    if text == *known {
        return;
    }
    match parse_faults(&text) {
        Ok(faults) => {
            tracing::warn!(?faults, injected_so_far = disk.happened(), "injected disk faults changed");
            disk.set_faults(faults);
        }
        Err(error) => {
            tracing::warn!(file = %file.display(), %error, "invalid fault injection file; keeping the previous faults")
        }
    }
    *known = text;
}

/// Writes the number of injected faults to a file, so that a test can check that they happened.
fn write_tally(tally: &Path, happened: u64, written: &mut u64) {
    if happened == *written {
        return;
    }
    match std::fs::write(tally, happened.to_string()) {
        Ok(()) => *written = happened,
        Err(error) => tracing::warn!(file = %tally.display(), %error, "cannot write the count of injected faults"),
    }
}

#[cfg(test)]
mod tests {
    use cairn_disk::SimDisk;

    use super::*;

    #[test]
    fn a_changed_file_counts_and_nonsense_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("faults");
        let disk = FaultyDisk::new(Arc::new(SimDisk::new(1 << 20, 1)), 1);
        let mut known = String::new();
        for (text, fails) in [("sync-error", true), ("explode", true), ("# none", false), ("sync-error", true)] {
            std::fs::write(&file, text).unwrap();
            reload(&file, &disk, &mut known);
            assert_eq!(disk.sync().is_err(), fails, "{text}");
        }
        let (tally, mut written) = (file.with_extension("happened"), 0);
        write_tally(&tally, disk.happened(), &mut written);
        assert_eq!((std::fs::read_to_string(&tally).unwrap(), written), (disk.happened().to_string(), disk.happened()));
        std::fs::remove_file(&file).unwrap();
        reload(&file, &disk, &mut known);
        assert!(disk.sync().is_ok());
    }
}
