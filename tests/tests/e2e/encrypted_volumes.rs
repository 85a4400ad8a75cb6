//! Encrypted volumes through the CLI and the attach daemon: what is stored, wrong keys, restarts, rotation and rekeying.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use cairn_client::{Holding, Options, Volume};
use cairn_meta_client::{Credentials, MetaClient};
use cairn_proto::meta;
use cairn_tests::{Cluster, UpOptions, capture, output, until};
use serde_json::Value;

const MARKER: &str = "a marker that only the owner of the key may see\n";
const BLOCK: usize = 4096;

/// A cluster, and a directory outside it with the key file `keys`.
struct Site {
    cluster: Cluster,
    files: tempfile::TempDir,
}

impl Site {
    fn new() -> Result<Self> {
        let cluster = Cluster::up(UpOptions { storage_only: true, members: Some(1), ..UpOptions::default() })?;
        let site = Self { cluster, files: tempfile::tempdir()? };
        site.run("key generate keys")?;
        Ok(site)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.cairn(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.files.path()).env_remove("CAIRN_KEY_FILE");
        command
    }

    fn run(&self, line: &str) -> Result<String> {
        Ok(capture(self.command(line).env("CAIRN_KEY_FILE", "keys"))?.trim().to_owned())
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} -o json"))?)?)
    }

    /// Runs a command that has only the key file that it names, and checks its error.
    fn refuses(&self, line: &str, cause: &str) -> Result<()> {
        let answer = output(&mut self.command(line))?;
        let error = String::from_utf8_lossy(&answer.stderr);
        ensure!(answer.status.code() == Some(1) && error.contains(cause), "`cairn {line}`: {}: {error}", answer.status);
        Ok(())
    }

    fn exported(&self, volume: &str) -> Result<Vec<u8>> {
        let answer = output(self.command(&format!("volume export {volume} -")).env("CAIRN_KEY_FILE", "keys"))?;
        ensure!(answer.status.success(), "{}", String::from_utf8_lossy(&answer.stderr));
        Ok(answer.stdout)
    }

    /// Whether a file of the cluster has this text: an OSD, a metadata member, a log or a backup.
    fn stores(&self, text: &str) -> Result<bool> {
        // Reading the holes of the OSD files would take most of the test's time.
        let script = r#"tar --sparse --one-file-system --warning=none -cf - -C "$0" . | grep -acF -- "$1""#;
        let found = output(Command::new("sh").args(["-c", script]).arg(self.cluster.dir()).arg(text.trim()))?;
        Ok(String::from_utf8(found.stdout)?.trim().parse::<u64>()? > 0)
    }
}

fn write(device: &str, offset: usize, data: &[u8], model: &mut [u8]) -> Result<()> {
    let file = File::options().write(true).open(device)?;
    file.write_all_at(data, offset as u64)?;
    model[offset..][..data.len()].copy_from_slice(data);
    Ok(file.sync_all()?)
}

/// Reads the device past the page cache.
fn content(device: &str) -> Result<Vec<u8>> {
    let read = output(Command::new("dd").args([&format!("if={device}"), "bs=1M", "iflag=direct", "status=none"]))?;
    ensure!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    Ok(read.stdout)
}

/// Reads a snapshot as a program that knows nothing of encryption does.
fn read_without_keys(site: &Site, snapshot: &str) -> Result<String> {
    let members = site.json("meta ls")?;
    let address = members[0]["address"].as_str().context("no member")?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client =
            MetaClient::with_credentials(&[address], Some(Credentials::open(&site.cluster.credentials("admin"))?))?;
        let snapshot = Some(meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Name(snapshot.into())) });
        let holding = Holding::of_snapshot(&client.get_snapshot(meta::GetSnapshotRequest { snapshot }).await?)?;
        let read = Volume::open(&holding, client.watch_map(), None, Options::default()).read_at(0, 4096).await;
        Ok(read.err().context("an OSD sent ciphertext to a client without keys")?.to_string())
    })
}

#[test]
fn an_encrypted_volume_works_like_any_other_and_is_stored_as_ciphertext() -> Result<()> {
    let mut site = Site::new()?;
    site.refuses("volume create e --size 8Mi --encryption secret", "--key-file")?;
    site.run("volume create e --size 8Mi --encryption secret --sector-size 512")?;
    site.run("key generate other")?;
    site.refuses("volume attach e", "volume e is encrypted; pass --key-file")?;
    site.refuses("volume attach e --key-file other", "cannot unlock volume e")?;
    ensure!(site.json("volume info e")?["attachments"] == serde_json::json!([]));

    let (device, mut model) = (site.run("volume attach e")?, vec![0; 8 << 20]);
    write(&device, 512, MARKER.repeat(2000).as_bytes(), &mut model)?;
    write(&device, (4 << 20) - 1000, MARKER.repeat(100).as_bytes(), &mut model)?;
    site.run("snapshot create s --volume e")?;
    let at_snapshot = model.clone();
    capture(Command::new("blkdiscard").args(["--offset=8192", "--length=8192", &device]))?;
    model[8192..16384].fill(0);
    site.run("volume resize e --size 12Mi")?;
    model.resize(12 << 20, 0);
    site.cluster.kill("attach")?;
    write(&device, (12 << 20) - 512, &[7; 512], &mut model)?;
    ensure!(content(&device)? == model, "the device differs after a restart of the attach daemon");

    let error = read_without_keys(&site, "e@s")?;
    ensure!(error == "the volume is encrypted, and was opened without its keys", "{error}");
    site.refuses("volume export e - --snapshot s", "snapshot s is encrypted")?;
    // None of these needs a key.
    let lines = ["volume create c --from e@s", "volume flatten c", "volume du", "pool scrub default --deep --wait"];
    lines.into_iter().try_for_each(|line| capture(&mut site.command(line)).map(drop))?;

    let first_key = std::fs::read_to_string(site.files.path().join("keys"))?;
    site.run("key generate keys")?;
    ensure!(site.run("volume rotate-key e")? == "volume e now needs secret key-2");
    ensure!(site.run("key ls")?.contains("secret key-1"), "the clone has its own envelope");
    site.run("key rotate")?;
    let both = std::fs::read_to_string(site.files.path().join("keys"))?;
    std::fs::write(site.files.path().join("keys"), both.strip_prefix(&first_key).context("a key was not appended")?)?;
    ensure!(site.exported("c")? == at_snapshot && site.exported("e")? == model);
    site.run("volume detach e")?;
    site.run("volume rollback e --to s")?;
    ensure!(site.exported("e")?[..8 << 20] == at_snapshot);

    site.run(&format!("meta backup {}", site.cluster.dir().join("metadata.backup").display()))?;
    ensure!(!site.stores(MARKER)?, "the cluster stores plaintext");
    for key in both.lines().filter(|line| line.starts_with("key-")).filter_map(|line| line.split_once('=')) {
        ensure!(!site.stores(key.1)?, "the cluster stores {}", key.0);
    }
    std::fs::write(site.files.path().join("plain.raw"), MARKER.repeat(1000))?;
    site.run("volume import plain.raw plain")?;
    ensure!(site.stores(MARKER)?, "the search does not find the data of a volume that is not encrypted");
    site.cluster.reset()
}

#[test]
fn a_volume_is_encrypted_and_re_encrypted_while_it_is_written() -> Result<()> {
    let mut site = Site::new()?;
    let mut model: Vec<u8> = (0..16_usize << 20).map(|at| (at / 509) as u8).collect();
    std::fs::write(site.files.path().join("disk.raw"), &model)?;
    site.run("volume import disk.raw v")?;
    let device = site.run("volume attach v")?;
    site.refuses("volume rekey v --key-file keys", "pass --encryption")?;

    let (stop, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let more_writes = || {
        let wanted = writes.load(Ordering::Relaxed) + 5;
        until("further writes", 60, || Ok((writes.load(Ordering::Relaxed) >= wanted).then_some(())))
    };
    let keys = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let count = writes.load(Ordering::Relaxed) as usize;
                write(&device, count * 613 % 4096 * BLOCK, &[count as u8; BLOCK], &mut model)?;
                writes.fetch_add(1, Ordering::Relaxed);
            }
            anyhow::Ok(())
        });
        let rekey = || {
            more_writes()?;
            let first = site.json("volume rekey v --encryption secret --wait")?;
            more_writes()?;
            // The successor needs both keys, and has only the keeper to get them from.
            let second = site.json("volume rekey v")?;
            site.cluster.kill("attach")?;
            site.run("volume move v --pool default --wait")?;
            more_writes()?;
            anyhow::Ok([first, second].map(|volume| volume["key_id"].clone()))
        };
        let keys = rekey();
        stop.store(true, Ordering::Relaxed);
        writer.join().unwrap().and(keys)
    })?;
    ensure!(keys[0].is_string() && keys[1].is_string() && keys[0] != keys[1], "{keys:?}");
    ensure!(content(&device)? == model);
    let listed = site.json("key ls")?;
    ensure!(
        listed[0]["keys"].as_array().map(Vec::len) == Some(1) && listed[0]["keys"][0]["key_id"] == keys[1],
        "{listed}"
    );

    // As after a reboot: no process has the keys, so the attachment ends.
    site.cluster.cut_power()?;
    site.cluster.start(true)?;
    until("the attachment to end", 60, || {
        Ok((site.json("volume info v")?["attachments"] == serde_json::json!([])).then_some(()))
    })?;
    ensure!(site.json("volume rekey v")?["key_id"] != keys[1]);
    site.run("pool create other --failure-domain osd --size 2 --pg-count 2 --wait")?;
    capture(&mut site.command("volume move v --pool other"))?;
    ensure!(content(&site.run("volume attach v")?)? == model);
    site.run("snapshot create s --volume v")?;
    site.refuses("volume rekey v --key-file keys", "has 1 snapshot")?;
    ensure!(content(&site.run("volume attach v")?)? == model, "a refused rekey changed the volume");
    site.cluster.reset()
}
