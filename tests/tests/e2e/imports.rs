//! `cairn volume import` with exports of Ceph, containers and filesystems; snapshot names per volume; `-o json` of the
//! commands that delete.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::golden::{self, Ending, Opened};
use cairn_tests::{Cluster, UpOptions, binary, until};
use serde_json::{Value, json};

/// Exported by Ceph: snapshots `daily` (64 KiB) and `small` (32 KiB), and a present state of 128 KiB.
const IMAGE: &[u8] = include_bytes!("../../../crates/storage/transfer/fixtures/image.rbd2");
const KIB: usize = 1024;

/// Runs shell lines in a scratch directory, with `cairn` on the path.
struct Shell {
    cluster: Cluster,
    folder: tempfile::TempDir,
}

impl Shell {
    fn new() -> Result<Self> {
        let cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
        let folder = tempfile::tempdir()?;
        std::os::unix::fs::symlink(binary()?, folder.path().join("cairn"))?;
        Ok(Self { cluster, folder })
    }

    fn command(&self, line: &str) -> Result<Command> {
        let path = format!("{}:{}:/usr/sbin:/sbin", self.folder.path().display(), std::env::var("PATH")?);
        let mut command = Command::new("sh");
        command.args(["-ec", line]).current_dir(&self.folder).env("PATH", path).env("CAIRN_DIR", self.cluster.dir());
        Ok(command)
    }

    fn exits(&self, code: i32, line: &str) -> Result<Output> {
        let output = self.command(line)?.output()?;
        ensure!(output.status.code() == Some(code), "`{line}`: {}: {}", output.status, text(&output.stderr));
        Ok(output)
    }

    /// Returns standard error.
    fn run(&self, line: &str) -> Result<String> {
        Ok(text(&self.exits(0, line)?.stderr))
    }

    /// Checks the exit code and standard error, and returns the latter.
    fn says(&self, code: i32, line: &str, part: &str) -> Result<String> {
        let said = text(&self.exits(code, line)?.stderr);
        ensure!(said.contains(part), "`{line}` must say `{part}`, and says: {said}");
        Ok(said)
    }

    fn json(&self, args: &str) -> Result<Value> {
        let output = self.exits(0, &format!("cairn {args} -o json"))?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("`{args}` printed {}", text(&output.stdout)))
    }

    fn content(&self, args: &str) -> Result<Vec<u8>> {
        Ok(self.exits(0, &format!("cairn volume export {args} -"))?.stdout)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        Ok(std::fs::write(self.folder.path().join(name), bytes)?)
    }

    /// The names in a listing, without the snapshots that are being deleted.
    fn names(&self, args: &str) -> Result<Vec<String>> {
        let listing = self.json(args)?;
        let entries = listing.as_array().context("not a list")?.iter().filter(|entry| entry["state"] != "going");
        Ok(entries.filter_map(|entry| entry["name"].as_str().map(str::to_owned)).collect())
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The content of `daily`, `small` and the present state. A volume does not shrink, so `small` is padded.
fn image_states() -> [Vec<u8>; 3] {
    let mut daily = vec![0; 64 * KIB];
    daily[..1000].fill(b'a');
    let mut small = daily.clone();
    small[512..1024].fill(b'c');
    daily[60 * KIB..][..700].fill(b'b');
    let mut now = vec![0; 128 * KIB];
    now[100 * KIB + 3..][..300].fill(b'd');
    [daily, small, now]
}

/// The version 2 diffs in [`IMAGE`].
fn image_diffs() -> Vec<&'static [u8]> {
    let starts = (0..IMAGE.len()).filter(|at| IMAGE[*at..].starts_with(b"rbd diff v2\n"));
    let bounds: Vec<usize> = starts.chain([IMAGE.len()]).collect();
    bounds.windows(2).map(|pair| &IMAGE[pair[0]..pair[1]]).collect()
}

#[test]
fn ceph_images_are_imported_with_their_snapshots_and_sector_sizes_are_detected() -> Result<()> {
    let mut shell = Shell::new()?;
    let [daily, small, now] = image_states();
    shell.write("image", IMAGE)?;
    shell.run("cairn volume import image a; cat image | cairn volume import - b")?;
    ensure!(shell.content("a --snapshot daily")? == daily && shell.content("b --snapshot b@small")? == small);
    ensure!(shell.content("b")? == now);
    ensure!(shell.json("snapshot info b@daily")?["volume_name"] == "b");
    shell.says(1, "cairn snapshot info daily", "a@daily")?;
    shell.says(1, "cairn volume rollback a --to b@daily", "not of a")?;

    shell.write("cut", &IMAGE[..IMAGE.len() - 1])?;
    shell.says(1, "cairn volume import cut c", "cut off; export or copy it again; no volume was created")?;
    ensure!(shell.names("volume ls")? == ["a", "b"] && shell.names("snapshot ls")?.len() == 4);

    shell.run("truncate -s 4M small.ext4 large.ext4; mkfs.ext4 -qb 1024 small.ext4; mkfs.ext4 -qb 4096 large.ext4")?;
    shell.says(0, "cat small.ext4 | cairn volume import - c --size 4Mi --snapshot daily", "c has 512-byte sectors")?;
    ensure!(shell.json("volume create d --from c@daily")?["sector_size"] == 512);
    ensure!(shell.json("volume set d --sector-size 4096")?["sector_size"] == 4096);
    ensure!(shell.json("volume import large.ext4 e")?["sector_size"] == 4096);
    shell.cluster.reset()
}

#[test]
fn containers_are_named_with_a_command_that_imports_them() -> Result<()> {
    let mut shell = Shell::new()?;
    shell.run("truncate -s 4M disk; mkfs.ext4 -qb 1024 disk")?;
    let disk = std::fs::read(shell.folder.path().join("disk"))?;
    let formats =
        ["qcow", "qcow2", "qed", "vmdk", "vmdk -o subformat=streamOptimized", "vpc -o force_size", "vhdx", "vdi"];
    let packers = formats.map(|format| format!("qemu-img convert -f raw -O {format} disk"));
    for (number, packer) in packers.iter().map(String::as_str).chain(["gzip <disk >"]).enumerate() {
        shell.run(&format!("{packer} 'my disk {number}'"))?;
        let said = shell.says(1, &format!("cairn volume import 'my disk {number}' v{number}"), "--raw")?;
        shell.run(said.split('`').nth(1).context("no command")?)?;
        ensure!(shell.content(&format!("v{number}"))? == disk, "{packer}");
    }
    let said = shell.says(1, "tar -cf vm.ova disk; cairn volume import vm.ova x", "OVA")?;
    shell.run(&format!("{} && cmp disk vm.d/disk", said.split('`').nth(1).context("no command")?))?;
    shell.says(1, "gzip <disk | cairn volume import - x --size 4Mi", "insert `gzip -dc` into the pipe")?;
    shell.run(
        "cairn volume import --raw vm.ova tar; cairn volume export tar out; cmp -n $(stat -c %s vm.ova) vm.ova out",
    )?;

    shell.run("qemu-img convert -f raw -O vpc -o subformat=fixed,force_size disk fixed.vhd")?;
    shell.says(0, "cairn volume import fixed.vhd file", "footer")?;
    shell.says(0, "cat fixed.vhd | cairn volume import - pipe --size 4Mi", "footer")?;
    ensure!(shell.content("file")? == disk && shell.content("pipe")? == disk);

    shell.says(1, "true | cairn volume import - x --size 4Mi", "the input is empty")?;
    shell.says(0, "head -c 1M disk | cairn volume import - short --size 4Mi", "probably truncated")?;
    shell.says(0, "cairn volume import disk forced --sector-size 4096", "cairn volume set forced --sector-size 512")?;
    ensure!(shell.json("volume info forced")?["sector_size"] == 4096);
    shell.cluster.reset()
}

#[test]
fn diffs_names_and_flags_do_what_they_say() -> Result<()> {
    let mut shell = Shell::new()?;
    let [_, small, now] = image_states();
    for (number, diff) in image_diffs().into_iter().enumerate() {
        shell.write(&format!("diff{number}"), diff)?;
    }
    shell.says(1, "cat diff0 diff1 | cairn volume import - a", "another export starts")?;
    shell.run("cairn snapshot create a@small")?;
    shell.says(1, "cairn volume import diff1 a", "has a snapshot `small` already")?;
    ensure!(shell.json("snapshot rm a@small --dry-run")?["dry_run"] == true);
    ensure!(shell.json("snapshot rm a@small")?["dry_run"] == false);
    shell.says(1, "cairn volume import diff1 a --pool other", "leave out --pool")?;
    shell.says(0, "cairn volume import diff1 a", "volumes do not shrink")?;
    ensure!(shell.content("a --snapshot small")? == small);
    shell.run("cairn volume import diff1 a --force; cairn volume import diff2 a")?;
    ensure!(shell.content("a")? == now);

    // Names with `@` in them, and a plain name that two volumes have.
    shell.run("cairn volume create b@c --size 1Mi --sector-size 512; cairn snapshot create b@c@d@e --no-freeze")?;
    let snapshot = shell.json("snapshot info b@c@d@e")?;
    ensure!((&snapshot["name"], &snapshot["freeze"]) == (&json!("d@e"), &json!("skipped")), "{snapshot}");
    ensure!(snapshot["sector_size"] == 512, "{snapshot}");
    shell.run("cairn snapshot create daily --volume b@c; cairn volume diff b@c --from d@e --to daily")?;
    shell.says(4, "cairn volume diff a --from missing", "no snapshot `missing` of volume a")?;
    shell.says(2, "cairn snapshot create plain", "--volume")?;

    let clone = format!("cairn volume create clone --from id:{}", snapshot["id"]);
    shell.run(&format!("{clone}; {clone}"))?;
    for flag in ["--label a=b", "--iops 100", "--retention 1h", "--sector-size 4096"] {
        shell.says(1, &format!("{clone} {flag}"), "already")?;
    }
    for verb in ["rm clone", "flatten clone", "rollback a --to daily", "move clone --pool default"] {
        ensure!(shell.json(&format!("volume {verb} --dry-run"))?["dry_run"] == true, "{verb}");
    }
    shell.run("cairn snapshot-group create moment --volume a --no-freeze; cairn volume-group create group")?;
    ensure!(shell.json("snapshot-group rm moment")?["snapshots"][0]["freeze"] == "skipped");
    ensure!(shell.json("volume-group rm group")?["deleted"] == "group");
    shell.run("cairn volume attach a --nbd")?;
    ensure!(shell.json("volume detach a")?["attachments"] == json!([]));
    shell.run("cairn volume set clone --retention 1h; cairn volume rm clone")?;
    ensure!(shell.json("volume undelete clone --pvc data")?["items"][0]["kind"] == "PersistentVolume");
    shell.cluster.reset()
}

#[test]
fn an_import_that_is_stopped_leaves_nothing_or_can_be_replaced() -> Result<()> {
    let mut shell = Shell::new()?;
    shell.write("image", IMAGE)?;
    // The pipe stays open, and lacks the last byte. Both snapshots exist by the time the import waits for it.
    let stop = |name: &str, signal: &str| -> Result<Output> {
        let mut command = shell.command(&format!("exec cairn volume import - {name}"))?;
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut pipe = child.stdin.take().context("no pipe")?;
        pipe.write_all(&IMAGE[..IMAGE.len() - 1])?;
        until("the last diff to begin", 60, || {
            let staged = shell.json(&format!("volume info {name}.importing")).ok();
            Ok(staged.filter(|volume| volume["size"] == 128 * KIB && volume["attachments"] != json!([])))
        })?;
        shell.run(&format!("kill -{signal} {}", child.id()))?;
        Ok(child.wait_with_output()?)
    };
    let said = text(&stop("a", "TERM")?.stderr);
    ensure!(said.contains("interrupted; no volume was created"), "{said}");
    ensure!(shell.names("volume ls")?.is_empty() && shell.names("snapshot ls")?.is_empty());

    stop("a", "KILL")?;
    shell.says(1, "cairn volume import image a", "--force")?;
    shell.run("cairn volume import image a --force")?;
    ensure!(shell.names("volume ls")? == ["a"] && shell.names("snapshot ls")? == ["daily", "small"]);
    ensure!(shell.json("volume info a")?["labels"] == json!({}));

    stop("b", "KILL")?;
    shell.run("cairn volume detach b.importing; cairn volume rm b.importing --now")?;
    shell.cluster.reset()
}

#[test]
fn before_finalize_an_import_has_4096_byte_sectors_and_names_the_remedy() -> Result<()> {
    let cluster = Opened::unpack(&binary()?, &golden::folder(1), 1, Ending::Clean)?;
    cluster.cairn("up")?;
    let folder = tempfile::tempdir()?;
    let (disk, image) = (folder.path().join("disk"), folder.path().join("image"));
    std::fs::write(&disk, [&[0; 512][..], b"EFI PART", &[0; 7672]].concat())?;
    std::fs::write(&image, IMAGE)?;
    let import = |file: &std::path::Path, name: &str| -> Result<(bool, String)> {
        let output = cluster.command(&["volume", "import", "--pool", "default"]).arg(file).arg(name).output()?;
        Ok((output.status.success(), text(&output.stderr)))
    };
    let (imported, said) = import(&disk, "vm")?;
    ensure!(
        imported && said.contains("`cairn upgrade finalize`, then run `cairn volume set vm --sector-size 512`"),
        "{said}"
    );
    ensure!(cluster.json("volume info vm")?["sector_size"] == 4096);
    ensure!(import(&image, "one")?.0);
    cluster.cairn("volume create of-one --from one@daily")?;
    let (imported, said) = import(&image, "two")?;
    ensure!(!imported && said.contains("cairn upgrade finalize") && said.contains("no volume was created"), "{said}");

    cluster.cairn("upgrade finalize")?;
    ensure!(cluster.json("volume set vm --sector-size 512")?["sector_size"] == 512);
    ensure!(import(&image, "two")?.0);
    cluster.remove()
}
