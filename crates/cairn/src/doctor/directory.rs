//! Checks the cluster's directory: its path, filesystem and free space, and flush latency and io_uring on a temporary file.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairn_disk::{Access, AlignedBuf, Disk, FileDisk, OpenOptions};
use cairn_host::{Layout, diagnosis};

use super::check::Check;
use super::setup::{Profile, Setup};
use crate::size;

/// With less, the metadata, the logs and one OSD file of the smallest size do not fit for long.
const MIN_FREE: u64 = 2 << 30;
/// The test overwrites each block of the file once, and stops early when its time is over.
const BLOCK: usize = 4096;
const BLOCKS: usize = 256;
const TEST_TIME: Duration = Duration::from_secs(1);
/// For the whole test, including a flush that does not return.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);
/// A median above this is typical of a spinning disk without a protected cache.
const SLOW_MEDIAN: Duration = Duration::from_millis(10);
const SLOW_OUTLIER: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Facts {
    dir: PathBuf,
    /// Why `cairn up` would refuse the directory.
    refusal: Option<String>,
    /// Why its `cluster.json` cannot be used.
    unreadable: Option<String>,
    has_cluster: bool,
    filesystem: String,
    free: Option<u64>,
    is_full: bool,
    /// `None` if the test did not end in time.
    test: Option<Result<FlushTest, String>>,
}

#[derive(Clone)]
struct FlushTest {
    /// Sorted, and not empty.
    latencies: Vec<Duration>,
    has_io_uring: bool,
}

pub(super) fn gather(setup: &Setup) -> Facts {
    let existing = setup.existing.clone();
    let refusal = match Layout::inspect(&setup.dir) {
        _ if !existing.is_dir() => Some(format!("{} is not a directory; choose another --dir", existing.display())),
        // The chart keeps its sockets elsewhere.
        Err(error) if !setup.profile.in_pod => Some(error.to_string()),
        _ => None,
    };
    let mounts = cairn_mountinfo::read().unwrap_or_default().into_iter();
    // Of several mounts on one point, this returns the last, which hides the others.
    let mount =
        mounts.filter(|mount| existing.starts_with(&mount.point)).max_by_key(|mount| mount.point.as_os_str().len());
    let space = rustix::fs::statvfs(&existing).ok().filter(|space| space.f_blocks > 0);
    let is_full = Layout::inspect(&existing).is_ok_and(|layout| diagnosis::full_filesystem(&layout).is_some());
    let (sender, receiver) = std::sync::mpsc::channel();
    // A thread whose flush hangs is left behind.
    std::thread::spawn(move || drop(sender.send(flush_test(&existing).map_err(|error| error.to_string()))));
    Facts {
        dir: setup.dir.clone(),
        refusal,
        unreadable: setup.cluster.as_ref().err().cloned(),
        has_cluster: setup.cluster().is_some(),
        filesystem: mount.map_or_else(|| "an unknown filesystem".to_owned(), |mount| mount.filesystem),
        free: space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)),
        is_full,
        test: receiver.recv_timeout(TEST_TIMEOUT).ok(),
    }
}

/// Writes and flushes with the OSD's own code. The file has no name, so it is gone however this process ends.
fn flush_test(dir: &Path) -> Result<FlushTest, Box<dyn std::error::Error>> {
    let file = tempfile::tempfile_in(dir)?;
    file.set_len((BLOCKS * BLOCK) as u64)?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd()).into();
    let disk = FileDisk::open(&OpenOptions { path, create_len: None, read_only: false })?;
    let data = |len| {
        let mut buffer = AlignedBuf::zeroed(len);
        // Some storage skips blocks of zeros.
        buffer.fill(0xa5);
        [buffer.freeze()]
    };
    // An OSD's log is written in place, so allocation is not measured.
    disk.write_at(0, &data(BLOCKS * BLOCK))?;
    disk.sync()?;
    let (block, mut latencies, started) = (data(BLOCK), Vec::new(), Instant::now());
    while latencies.is_empty() || (latencies.len() < BLOCKS && started.elapsed() < TEST_TIME) {
        let before = Instant::now();
        disk.write_at((latencies.len() * BLOCK) as u64, &block)?;
        disk.sync()?;
        latencies.push(before.elapsed());
    }
    latencies.sort();
    Ok(FlushTest { latencies, has_io_uring: !matches!(disk.access(), Access::Threads) })
}

pub(super) fn judge(facts: &Facts, profile: Profile) -> Vec<Check> {
    let mut checks = vec![directory(facts, profile).about(facts.dir.display())];
    if facts.refusal.is_none() {
        checks.push(flush(facts.test.as_ref(), profile));
        // On a tmpfs an OSD uses plain system calls, and the flush time means nothing.
        if let Some(Ok(test)) = facts.test.as_ref().filter(|_| facts.filesystem != "tmpfs") {
            checks.push(io_uring(test.has_io_uring, profile));
        }
    }
    checks
}

fn directory(facts: &Facts, profile: Profile) -> Check {
    const NAME: &str = "directory";
    let elsewhere = if profile.in_pod { "set the chart's dataDir" } else { "choose another --dir" };
    if let Some(refusal) = &facts.refusal {
        let (finding, remedy) = refusal.rsplit_once("; ").unwrap_or((refusal, elsewhere));
        return Check::failed(NAME, finding, remedy);
    }
    if let Some(error) = &facts.unreadable {
        return match profile.is_root {
            true => Check::failed(NAME, error, "restore cluster.json from a copy, or run the release that wrote it"),
            false => Check::warning(NAME, error, "run this again with sudo"),
        };
    }
    let free = facts.free.map_or_else(|| "unknown space".to_owned(), size::show);
    let found =
        format!("{}on {}, {free} free", if facts.has_cluster { "has a cluster, " } else { "" }, facts.filesystem);
    if facts.is_full {
        Check::failed(NAME, format!("{found}; it is out of space or inodes"), format!("free space, or {elsewhere}"))
    } else if ["tmpfs", "devtmpfs", "ramfs", "overlay"].contains(&facts.filesystem.as_str()) {
        let finding = format!("{found}; its data is lost with a reboot or with the container");
        Check::warning(NAME, finding, format!("mount a disk there, or {elsewhere}"))
    } else if facts.free.is_some_and(|free| free < MIN_FREE) {
        Check::warning(NAME, found, format!("keep at least {} free, or {elsewhere}", size::show(MIN_FREE)))
    } else {
        Check::ok(NAME, found)
    }
}

fn flush(test: Option<&Result<FlushTest, String>>, profile: Profile) -> Check {
    const NAME: &str = "flush-latency";
    let latencies = match test {
        Some(Ok(test)) => &test.latencies,
        Some(Err(error)) => {
            let remedy = match profile.is_root {
                true => "check that the directory's filesystem is writable and has space, and read `dmesg`",
                false => "run this again with sudo",
            };
            return Check::problem(profile.is_root, NAME, format!("cannot write a temporary file: {error}"), remedy);
        }
        None => {
            let finding = format!("writing and flushing 1 MiB took more than {} s", TEST_TIMEOUT.as_secs());
            return Check::failed(
                NAME,
                finding,
                "read `dmesg` for disk errors, and look for programs that load the disk",
            );
        }
    };
    let (median, slowest) = (latencies[latencies.len() / 2], latencies[latencies.len() - 1]);
    let [median_ms, slowest_ms] = [median, slowest].map(|latency| latency.as_secs_f64() * 1e3);
    let finding =
        format!("median {median_ms:.2} ms, slowest {slowest_ms:.2} ms, in {} writes of 4 KiB", latencies.len());
    match median > SLOW_MEDIAN || slowest > SLOW_OUTLIER {
        true => Check::warning(
            NAME,
            format!("{finding}; each metadata change, and each write to an OSD file here, waits for a flush"),
            "put the directory on an SSD that other programs do not load",
        ),
        false => Check::ok(NAME, finding),
    }
}

fn io_uring(is_available: bool, profile: Profile) -> Check {
    if is_available {
        return Check::ok("io-uring", "io_uring and direct I/O are available");
    }
    let remedy = match profile.in_pod {
        true => {
            "allow io_uring with the chart's osds[].seccompProfile, and set the sysctl kernel.io_uring_disabled to 0"
        }
        false => {
            "set the sysctl kernel.io_uring_disabled to 0, and use a filesystem with direct I/O, such as ext4 or xfs"
        }
    };
    Check::warning("io-uring", "io_uring or direct I/O is not available, so OSDs use slower threads", remedy)
}

#[cfg(test)]
mod tests {
    use super::super::check::Status;
    use super::*;

    fn measured(millis: &[u64]) -> Result<FlushTest, String> {
        Ok(FlushTest { latencies: millis.iter().copied().map(Duration::from_millis).collect(), has_io_uring: true })
    }

    #[test]
    fn a_directory_must_be_usable_persistent_and_have_space() {
        let good = || Facts {
            dir: "/d".into(),
            refusal: None,
            unreadable: None,
            has_cluster: false,
            filesystem: "ext4".into(),
            free: Some(2 << 30),
            is_full: false,
            test: Some(measured(&[1])),
        };
        let as_root = |facts| directory(&facts, Profile::NODE);
        as_root(good()).assert(Status::Ok, "on ext4, 2 GiB free");
        as_root(Facts { free: Some(1 << 30), ..good() }).assert(Status::Warning, "at least 2 GiB");
        as_root(Facts { is_full: true, ..good() }).assert(Status::Failed, "out of space");
        let in_memory = Facts { filesystem: "tmpfs".into(), ..good() };
        directory(&in_memory, Profile::POD).assert(Status::Warning, "dataDir");
        let unreadable = Facts { unreadable: Some("damaged".into()), ..good() };
        directory(&unreadable, Profile::USER).assert(Status::Warning, "sudo");
        as_root(unreadable).assert(Status::Failed, "restore cluster.json");
        let refused = Facts { refusal: Some("too deep; shorten it".into()), ..good() };
        assert_eq!([&good(), &in_memory, &refused].map(|facts| judge(facts, Profile::NODE).len()), [3, 2, 1]);
        as_root(refused).assert(Status::Failed, "shorten it");
    }

    #[test]
    fn slow_flushes_are_a_warning_and_none_is_a_failure() {
        flush(Some(&measured(&[1, 10, 900])), Profile::NODE).assert(Status::Ok, "median 10.00 ms, slowest 900.00 ms");
        flush(Some(&measured(&[1, 11, 12])), Profile::NODE).assert(Status::Warning, "SSD");
        flush(Some(&measured(&[1, 1, 1001])), Profile::NODE).assert(Status::Warning, "SSD");
        flush(None, Profile::NODE).assert(Status::Failed, "more than 15 s");
        flush(Some(&Err("read-only".into())), Profile::NODE).assert(Status::Failed, "read-only");
        flush(Some(&Err("denied".into())), Profile::USER).assert(Status::Warning, "sudo");
    }

    #[test]
    fn io_uring_is_optional() {
        io_uring(true, Profile::NODE).assert(Status::Ok, "available");
        io_uring(false, Profile::NODE).assert(Status::Warning, "io_uring_disabled");
        io_uring(false, Profile::POD).assert(Status::Warning, "seccompProfile");
    }

    #[test]
    fn the_flush_test_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!flush_test(dir.path()).unwrap().latencies.is_empty());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
