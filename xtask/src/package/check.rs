//! Checks a package without installing it: the unit, the man pages, the completions, and the quick start's commands.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, find_program, output, root};

/// The quick start page, and the heading above its commands.
const QUICK_START: &str = "docs/operating/quick-start.md";
const COMMANDS: &str = "## Commands";
/// The results that the page describes: for each, the words of one line of output. The second list needs kubectl.
const RESULTS: &[&str] = &["health OK", "POOL_SINGLE_HOST", "osd-2 up", "disk 1 GiB", "copy 1 GiB"];
const KUBECTL_RESULTS: &[&str] = &["data Bound 1Gi", "/dev/ /data", "/restored created", "/copy created"];

pub(super) fn run(package: &Path) -> Result<()> {
    // Short and on disk: the cluster's unix sockets and OSD files are below it.
    let folder = tempfile::Builder::new().prefix("cairn-deb-").tempdir_in("/var/tmp")?;
    let tree = folder.path().join("root");
    capture(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&tree))?;
    unit(&tree)?;
    manual(&tree)?;
    let help = capture(Command::new(tree.join("usr/bin/kubectl-cairn")).arg("--help"))?;
    ensure!(help.contains("Usage: kubectl cairn"), "the kubectl plugin prints another help: {help}");
    quick_start(&tree.join("usr/bin"), folder.path())?;
    println!("the package passed its checks");
    Ok(())
}

/// `systemd-analyze verify` reports an unknown setting with a warning only, so any line about the unit is a failure.
fn unit(tree: &Path) -> Result<()> {
    let text = fs::read_to_string(tree.join("lib/systemd/system/cairn.service"))?;
    let unit = tree.join("cairn.service");
    fs::write(&unit, text.replace("=/usr/bin/cairn ", &format!("={}/usr/bin/cairn ", tree.display())))?;
    let mut verify = Command::new("systemd-analyze");
    let verified = output(verify.arg("verify").arg(&unit).env("MANPATH", tree.join("usr/share/man")))?;
    let messages = String::from_utf8_lossy(&verified.stderr);
    ensure!(verified.status.success() && !messages.contains("cairn.service"), "systemd-analyze verify: {messages}");
    Ok(())
}

fn manual(tree: &Path) -> Result<()> {
    let page = capture(Command::new("man").arg("cairn-volume-create").env("MANPATH", tree.join("usr/share/man")))?;
    ensure!(page.contains("--size"), "the man page of `cairn volume create` lacks --size: {page}");
    let complete =
        r#". "$0"; COMP_WORDS=(cairn volume cr); COMP_CWORD=2; _cairn cairn cr volume; echo "${COMPREPLY[@]}""#;
    let script = tree.join("usr/share/bash-completion/completions/cairn");
    let offered = capture(Command::new("bash").args(["-c", complete]).arg(script))?;
    ensure!(offered.trim() == "create", "bash completes `cairn volume cr` with {offered:?}");
    Ok(())
}

/// Runs the quick start as printed, outside the checkout. Only its directory and ports are changed.
fn quick_start(bin: &Path, folder: &Path) -> Result<()> {
    let page = fs::read_to_string(root().join(QUICK_START))?;
    let block = page.split_once(COMMANDS).and_then(|(_, rest)| rest.split_once("```sh\n")?.1.split_once("```"));
    let (commands, _) = block.with_context(|| format!("{QUICK_START} has no commands below `{COMMANDS}`"))?;
    let has_kubectl = find_program("kubectl").is_some();
    if !has_kubectl {
        println!("kubectl is missing: the quick start's kubectl commands are NOT CHECKED");
    }
    let lines: Vec<&str> = commands.lines().filter(|line| has_kubectl || !line.contains("kubectl")).collect();
    let script = lines.join("\n").replace("/var/lib/cairn", "$CAIRN_DIR").replace("cairn up", "cairn up --base-port 0");

    let dir = folder.join("c");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([bin.to_owned()].into_iter().chain(std::env::split_paths(&path)))?;
    let mut bash = Command::new("bash");
    bash.args(["-e", "-x", "-o", "pipefail", "-c", &script]).current_dir(folder);
    bash.env("PATH", path).env("CAIRN_DIR", &dir).env("HOME", folder);
    // Ctrl-C ends the shell, and this process lives on to remove the cluster.
    cairn_tests::interrupt::install()?;
    let printed = folder.join("quick-start.out");
    bash.stdout(fs::File::create(&printed)?);
    let status = bash.env_remove("HTTPS_PROXY").env_remove("https_proxy").env_remove("CAIRN_META").status();
    let printed = fs::read_to_string(printed).unwrap_or_default();
    print!("{printed}");
    let left = dir.exists();
    if left {
        cairn_tests::run(Command::new(bin.join("cairn")).args(["reset", "--yes", "--dir"]).arg(&dir))?;
    }
    ensure!(status.context("cannot start bash")?.success(), "the quick start failed at the last command above");
    ensure!(!left, "the quick start did not remove its cluster");
    for result in RESULTS.iter().chain(KUBECTL_RESULTS.iter().filter(|_| has_kubectl)) {
        let shows = |line: &str| result.split(' ').all(|word| line.contains(word));
        ensure!(printed.lines().any(shows), "the quick start printed no line with `{result}`");
    }
    Ok(())
}
