//! A verifying writer on an ext4 filesystem on a `fuse-loop` volume of one host.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::history::History;
use cairn_tests::{capture, until};

use super::Cluster;

pub(super) const VOLUME_MIB: usize = 48;
/// Each start writes a new file of this size.
const FILE_BYTES: usize = 8 << 20;
/// A request that takes longer is lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// How many more requests a check waits for.
const REQUESTS_PER_CHECK: u64 = 300;

pub(super) struct Writer<'a> {
    cluster: &'a Cluster<'a>,
    pub(super) host: usize,
    pub(super) volume: String,
    mountpoint: PathBuf,
    /// While mounted: the device, and the mount's line in `mountinfo`, which has its id and its options.
    mounted: Option<(String, String)>,
    /// One for each start, with its file. Only the last can be running.
    histories: Vec<(PathBuf, History)>,
    /// Small files that went through the page cache and the journal. Each contains its number.
    notes: u32,
}

impl<'a> Writer<'a> {
    pub(super) fn create(cluster: &'a Cluster<'a>, host: usize) -> Result<Self> {
        let volume = format!("writer-{}", cluster.hosts.name(host));
        cluster.cairn(&cluster.old, host, &format!("volume create {volume} --size {VOLUME_MIB}Mi"))?;
        let mountpoint = cluster.hosts.root().join(&volume);
        std::fs::create_dir(&mountpoint)?;
        let writer = Self { cluster, host, volume, mountpoint, mounted: None, histories: Vec::new(), notes: 0 };
        capture(Command::new("mkfs.ext4").args(["-q", "-b", "4096", &writer.attach()?]))?;
        Ok(writer)
    }

    /// Mounts the volume, verifies what was written before, and starts to write.
    pub(super) fn start(&mut self, seed: u64) -> Result<()> {
        let device = self.attach()?;
        capture(Command::new("mount").args(["-o", "errors=remount-ro", &device]).arg(&self.mountpoint))?;
        self.mounted = Some((device, self.mount_line()?));
        self.verify()?;
        let path = self.mountpoint.join(format!("history-{}", self.histories.len()));
        let mut file = File::create(&path)?;
        file.write_all(&vec![0; FILE_BYTES])?;
        file.sync_all()?;
        let history = History::start(&path, seed)?;
        self.histories.push((path, history));
        self.check()
    }

    /// Checks that requests complete, that none was wrong, and that the mount is still the same.
    pub(super) fn check(&mut self) -> Result<()> {
        let (history, volume) = (self.history(), &self.volume);
        let enough = history.requests() + REQUESTS_PER_CHECK;
        until(&format!("requests on {volume}"), REQUEST_TIMEOUT.as_secs(), || {
            Ok((history.requests() >= enough || !history.wrong().is_empty()).then_some(()))
        })?;
        ensure!(history.wrong().is_empty(), "{volume}: {:?}", history.wrong()[0]);
        let mut note = File::create(self.mountpoint.join(format!("note-{}", self.notes)))?;
        write!(note, "{}", self.notes)
            .and_then(|()| note.sync_all())
            .with_context(|| format!("cannot write to {volume}"))?;
        let (now, (_, before)) = (self.mount_line()?, self.mounted.as_ref().context("it is not mounted")?);
        ensure!(now == *before, "the mount of {volume} changed from `{before}` to `{now}`");
        self.notes += 1;
        Ok(())
    }

    /// Stops writing, verifies all data and the filesystem, and detaches the volume.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.check()?;
        self.histories.last_mut().expect("it was started").1.stop(REQUEST_TIMEOUT)?;
        self.verify()?;
        capture(Command::new("umount").arg(&self.mountpoint))?;
        let (device, _) = self.mounted.take().expect("it was checked");
        capture(Command::new("e2fsck").args(["-fn", &device]))?;
        self.cluster.cairn(self.cluster.cli(), self.host, &format!("volume detach {}", self.volume)).map(drop)
    }

    /// The longest request that was in flight between two moments.
    pub(super) fn longest(&self, from: Instant, to: Instant) -> Duration {
        let history = self.history();
        let [from, to] = [from, to].map(|moment| history.now().saturating_sub(moment.elapsed()));
        history.latency(from, to).longest
    }

    fn history(&self) -> &History {
        &self.histories.last().expect("it was started").1
    }

    fn attach(&self) -> Result<String> {
        let line = format!("volume attach {} --exporter fuse-loop", self.volume);
        Ok(self.cluster.cairn(self.cluster.cli(), self.host, &line)?.trim().to_owned())
    }

    fn verify(&self) -> Result<()> {
        for (file, history) in &self.histories {
            history.check_everything(file)?;
            ensure!(history.wrong().is_empty(), "{}: {:?}", file.display(), history.wrong()[0]);
        }
        for number in 0..self.notes {
            let file = self.mountpoint.join(format!("note-{number}"));
            let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
            ensure!(text == number.to_string(), "{} contains `{text}`", file.display());
        }
        Ok(())
    }

    fn mount_line(&self) -> Result<String> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        let line = mounts.lines().find(|line| line.split(' ').nth(4) == self.mountpoint.to_str());
        line.map(str::to_owned).with_context(|| format!("{} is not mounted", self.mountpoint.display()))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if self.mounted.is_none() {
            return;
        }
        // After a failure the device may not answer, so nothing here waits for it for long.
        if let Some((_, history)) = self.histories.last_mut() {
            let _ = history.stop(Duration::from_secs(5));
        }
        let _ =
            Command::new("timeout").args(["--kill-after=1", "10", "umount", "--lazy"]).arg(&self.mountpoint).status();
    }
}
