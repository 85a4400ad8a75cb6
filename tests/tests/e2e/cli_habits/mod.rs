//! The command line as an administrator who is used to rbd, ceph and kubectl types it.

mod claims;
mod long;

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, binary, capture, output};
use serde_json::{Value, json};

/// Runs command lines, whose words are separated by spaces, on one cluster.
struct Shell(Cluster);

impl Shell {
    fn start() -> Result<Self> {
        Cluster::up(UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() }).map(Self)
    }

    fn command(&self, line: &str) -> Command {
        self.0.cairn(&line.split(' ').collect::<Vec<_>>())
    }

    fn run(&self, line: &str) -> Result<String> {
        capture(&mut self.command(line))
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} -o json"))?)?)
    }

    /// Checks the exit code, and returns standard error.
    fn stderr(&self, line: &str, code: i32) -> Result<String> {
        let answer = output(&mut self.command(line))?;
        let text = String::from_utf8(answer.stderr)?;
        ensure!(answer.status.code() == Some(code), "`{line}` ended with {}: {text}", answer.status);
        Ok(text)
    }
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is missing in:\n{text}");
}

#[test]
fn units_aliases_formats_and_claims_work_on_a_cluster() -> Result<()> {
    let mut shell = Shell::start()?;
    sizes_and_durations(&shell)?;
    claims::every_command_takes_a_claim(&shell)?;
    claims::an_ambiguous_claim_is_refused(&shell)?;
    formats(&shell)?;
    df_and_version(&shell)?;
    shell.0.reset()
}

fn sizes_and_durations(shell: &Shell) -> Result<()> {
    for (size, bytes) in [("1.5Gi", 3u64 << 29), ("1g", 1_000_000_000), ("500K", 500_000)] {
        assert_eq!(shell.json(&format!("volume create v --size {size}"))?["size"], bytes.next_multiple_of(4096));
        shell.run("volume remove v")?;
    }
    has(&shell.stderr("volume create v --size 1024", 0)?, "write 1024Mi for 1 GiB");
    assert_eq!(shell.json("volume info v")?["size"], 4096);
    assert_eq!(shell.stderr("volume resize v -s 8192B", 0)?, "");

    let confirmation = shell.run("volume set v --retention 90H")?;
    assert!(confirmation.contains("retention of 3d18h") && !confirmation.contains("limit"), "{confirmation}");
    has(&shell.run("volume set v --retention 0 --iops 10k")?, "is limited to 10000 IOPS and has no retention");
    let limits = &shell.json("volume set v --bandwidth 1.5MiB/s --burst 1m")?["limits"];
    assert_eq!(*limits, json!({"iops": 10_000, "bandwidth": 3 << 19, "burst_s": 60}));
    has(&shell.stderr("volume set v --retention 1M", 2)?, "minutes or months");
    shell.run("volume delete v")?;

    assert_eq!(shell.json("osd set down-out-after 1h30m")?["down_out_s"], 5400);
    assert_eq!(shell.json("osd set client-latency 0.5s")?["client_latency_ms"], 500);
    has(&shell.stderr("osd set backfills many", 2)?, "is not a number");
    has(&shell.run("health mute OSD_DOWN --for 24H")?, "OSD_DOWN is muted until 2");
    Ok(())
}

fn formats(shell: &Shell) -> Result<()> {
    shell.run("volume create off --size 4Mi")?;
    shell.run("snapshot-group create moment --volume off")?;
    shell.run("tenant create team --pool default")?;
    for noun in ["volume", "snapshot", "snapshot-group", "volume-group", "trash", "pool", "tenant", "node", "key"] {
        let yaml: Value = serde_yaml_ng::from_str(&shell.run(&format!("{noun} list -o yaml"))?)?;
        let mut both = [yaml, shell.json(&format!("{noun} ls"))?];
        // Free space changes between the two calls.
        both.iter_mut()
            .filter_map(|all| all.get_mut(0)?.as_object_mut())
            .for_each(|first| drop(first.remove("available")));
        assert_eq!(both[0], both[1], "{noun}");
    }
    has(&shell.run("volume info off -o yaml")?, "\nname: \"off\"\n");
    for noun in [
        "volume",
        "snapshot",
        "snapshot-group",
        "volume-group",
        "trash",
        "pool",
        "tenant",
        "node",
        "key",
        "osd",
        "pg",
        "meta",
    ] {
        let (plain, wide) = (shell.run(&format!("{noun} ls"))?, shell.run(&format!("{noun} list -o wide"))?);
        let heading =
            |table: &str| Vec::from_iter(table.lines().take(1).flat_map(str::split_whitespace).map(str::to_owned));
        assert!(heading(&wide).starts_with(&heading(&plain)) && heading(&wide) != heading(&plain), "{plain}{wide}");
        assert!(wide.lines().count() == plain.lines().count(), "{wide}");
    }
    Ok(())
}

fn df_and_version(shell: &Shell) -> Result<()> {
    shell.run("pool set default --quota 1.5Gi")?;
    let (df, status) = (shell.json("df")?, shell.json("status")?);
    assert_eq!(df["total"]["capacity"], status["usage"]["capacity"]);
    assert_eq!(df["classes"][0]["capacity"], status["usage"]["capacity"]);
    assert_eq!(df["pools"][0]["provisioned"], status["usage"]["provisioned"]);
    has(shell.run("df")?.lines().find(|line| line.starts_with("default")).context("no pool")?, "1.5 GiB");

    let version = shell.json("version")?;
    assert_eq!(version["cluster"]["cluster_version"], status["cluster_version"]);
    assert_eq!(version["cluster"]["builds"][0]["build"], version["client"]["build"]);
    assert_eq!(shell.json("version --client")?["cluster"], Value::Null);
    Ok(())
}

#[test]
fn version_succeeds_without_a_cluster() -> Result<()> {
    let (dir, silent) = (tempfile::tempdir()?, std::net::TcpListener::bind("127.0.0.1:0")?);
    let build = capture(Command::new(binary()?).arg("--version"))?;
    for flags in [vec![], vec![format!("--meta={}", silent.local_addr()?)]] {
        let answer =
            output(Command::new(binary()?).env_clear().arg("version").arg("--dir").arg(dir.path()).args(flags))?;
        assert!(answer.status.success());
        has(&String::from_utf8(answer.stdout)?, build.trim().trim_start_matches("cairn "));
        has(&String::from_utf8(answer.stderr)?, "the cluster's version is unknown");
    }
    Ok(())
}

#[test]
fn help_groups_the_commands_and_errors_name_the_equivalent() -> Result<()> {
    let cairn = |line: &str| output(Command::new(binary()?).args(line.split_whitespace()));
    let help = String::from_utf8(cairn("--help")?.stdout)?;
    let group = |heading: &str| help.split("\n\n").find(|part| part.starts_with(heading)).unwrap_or_default();
    has(group("Daily commands:"), "\n  volume ");
    has(group("Setup commands:"), "\n  init ");
    has(group("Kubernetes commands:"), "\n  apply ");
    has(group("Daemon commands:"), "\n  keeper ");
    assert!(!help.contains('\u{1b}') && !help.contains("supervise"), "{help}");
    has(&String::from_utf8(cairn("")?.stderr)?, "Daily commands:");
    has(&String::from_utf8(cairn("volume map v")?.stderr)?, "cairn volume attach VOLUME");
    has(&String::from_utf8(cairn("completion bash")?.stdout)?, "volume,list)");
    has(&String::from_utf8(cairn("man")?.stdout)?, "cairn\\-df");
    Ok(())
}
