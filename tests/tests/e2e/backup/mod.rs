//! Backups and restores. The tests of `s3` need MinIO; the others use a directory as their target.

mod faults;
mod golden;
mod long;
mod policies;
mod postgres;
mod s3;
mod volumes;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, Rng, UpOptions, capture, output, until};
use serde_json::Value;

const MIB: usize = 1 << 20;

/// A cluster, and a directory outside it with the key file `keys` and the target `bucket`.
struct Site {
    cluster: Cluster,
    files: Rc<tempfile::TempDir>,
}

fn small(storage_only: bool) -> Result<Cluster> {
    Cluster::up(UpOptions { storage_only, members: Some(1), osds: Some(1), ..UpOptions::default() })
}

fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    (0..len / 8).flat_map(|_| rng.word().to_le_bytes()).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn number(value: &Value) -> usize {
    value.as_u64().expect("it is a number") as usize
}

fn files_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let found = capture(Command::new("find").arg(directory).args(["-type", "f"]))?;
    Ok(found.lines().map(PathBuf::from).collect())
}

fn write(device: &str, offset: usize, data: &[u8], model: &mut [u8]) -> Result<()> {
    let file = File::options().write(true).open(device)?;
    file.write_all_at(data, offset as u64)?;
    model[offset..][..data.len()].copy_from_slice(data);
    Ok(file.sync_all()?)
}

/// Reads whole MiB of a device, past the page cache.
fn read(device: &str, mib: std::ops::Range<usize>) -> Result<Vec<u8>> {
    let line = format!("if={device} bs=1M skip={} count={} iflag=direct status=none", mib.start, mib.len());
    let read = output(Command::new("dd").args(line.split(' ')))?;
    ensure!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    Ok(read.stdout)
}

impl Site {
    fn on(cluster: Cluster) -> Result<Self> {
        let site = Self { cluster, files: Rc::new(tempfile::tempdir_in("/var/tmp")?) };
        site.run("key generate keys")?;
        Ok(site)
    }

    /// A storage cluster with the directory target `t`.
    fn new() -> Result<Self> {
        let site = Self::on(small(true)?)?;
        site.add_directory("")?;
        Ok(site)
    }

    /// Another cluster with the same files.
    fn beside(&self, cluster: Cluster) -> Self {
        Self { cluster, files: Rc::clone(&self.files) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    fn add_directory(&self, flags: &str) -> Result<String> {
        self.run(&format!("backup target add t {} --key-file keys {flags}", self.path("bucket").display()))
    }

    /// Words are separated by spaces, and `~` stands for a space within one.
    fn command(&self, line: &str) -> Command {
        let words: Vec<String> = line.split_whitespace().map(|word| word.replace('~', " ")).collect();
        let mut command = self.cluster.cairn(&words.iter().map(String::as_str).collect::<Vec<_>>());
        command.current_dir(self.files.path()).env("CAIRN_KEY_FILE", "keys").env_remove("KUBECONFIG");
        command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command
    }

    fn run(&self, line: &str) -> Result<String> {
        Ok(capture(&mut self.command(line))?.trim().to_owned())
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} -o json"))?)?)
    }

    fn list(&self, line: &str) -> Result<Vec<Value>> {
        self.json(line)?.as_array().cloned().context("not a list")
    }

    fn ids(&self, filter: &str) -> Result<Vec<String>> {
        Ok(self.list(&format!("backup ls {filter}"))?.iter().map(|backup| text(&backup["id"])).collect())
    }

    fn refuses(&self, line: &str, cause: &str) -> Result<()> {
        let answer = output(&mut self.command(line))?;
        let error = String::from_utf8_lossy(&answer.stderr);
        ensure!(!answer.status.success() && error.contains(cause), "`cairn {line}`: {}: {error}", answer.status);
        Ok(())
    }

    /// Creates a volume with this content.
    fn import(&self, name: &str, content: &[u8], flags: &str) -> Result<()> {
        std::fs::write(self.path("image"), content)?;
        self.run(&format!("volume import image {name} {flags}")).map(drop)
    }

    fn bytes(&self, line: &str) -> Result<Vec<u8>> {
        let answer = output(&mut self.command(line))?;
        ensure!(answer.status.success(), "`cairn {line}`: {}", String::from_utf8_lossy(&answer.stderr));
        Ok(answer.stdout)
    }

    fn back_up(&self, volume: &str) -> Result<Value> {
        Ok(self.json(&format!("backup create {volume}"))?["backups"][0].take())
    }

    /// Restores a backup in full into a volume, compares that, and deletes it.
    fn check_restore(&self, id: &str, expected: &[u8]) -> Result<()> {
        self.run(&format!("backup restore {id} --name check"))?;
        self.run("backup wait check --timeout 2m")?;
        ensure!(self.bytes("volume export check -")? == expected, "backup {id} has other content");
        self.run("volume rm check").map(drop)
    }

    fn await_health(&self, code: &str, is_raised: bool) -> Result<String> {
        until(&format!("{code} raised: {is_raised}"), 90, || {
            let health = String::from_utf8(output(&mut self.command("health detail"))?.stdout)?;
            Ok((health.contains(code) == is_raised).then_some(health))
        })
    }

    /// The job's entry once it has ended.
    fn await_job(&self, started: &Value) -> Result<Value> {
        until("the job to end", 180, || {
            let jobs = self.list("backup job ls")?;
            Ok(jobs.into_iter().find(|job| job["job"] == started["job"] && !job["finished_at_s"].is_null()))
        })
    }

    /// Without the files of unfinished uploads.
    fn packs(&self) -> Result<Vec<PathBuf>> {
        let mut files = files_in(&self.path("bucket/packs"))?;
        files.retain(|file| !file.to_string_lossy().contains('#'));
        Ok(files)
    }

    fn kube(&self, line: &str) -> Result<String> {
        capture(&mut self.cluster.kube(&line.split(' ').collect::<Vec<_>>()))
    }

    fn apply(&self, manifest: &str) -> Result<()> {
        std::fs::write(self.path("manifest.yaml"), manifest)?;
        self.kube(&format!("apply -f {}", self.path("manifest.yaml").display())).map(drop)
    }
}
