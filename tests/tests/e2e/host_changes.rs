//! Changes to a host's environment: its directory, disk names, flags, address and free space.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cairn_tests::{Hosts, address, binary, capture, output, until};
use serde_json::Value;

/// A cluster directory. Dropping it removes the cluster.
struct Directory(PathBuf);

impl Directory {
    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(binary()?);
        command.args(line.split(' ')).arg("--dir").arg(&self.0).current_dir(self.0.parent().context("no parent")?);
        Ok(command)
    }

    fn run(&self, line: &str) -> Result<String> {
        capture(&mut self.command(line)?)
    }

    fn fails(&self, line: &str) -> Result<String> {
        fails(self.command(line)?)
    }

    fn json(&self, file: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&std::fs::read(self.0.join(file))?)?)
    }

    fn copy_to(&self, name: &str) -> Result<Self> {
        let copy = Self(self.0.with_file_name(name));
        // A running member deletes files meanwhile.
        output(Command::new("cp").args(["-a", "--sparse=always"]).args([&self.0, &copy.0]))?;
        Ok(copy)
    }

    /// Asserts that each OSD's process, socket, log and file have its number. Returns the numbers.
    fn osd_numbers(&self) -> Result<Vec<u64>> {
        let (osds, state): (Value, _) =
            (serde_json::from_str(&self.run("osd ls -o json")?)?, self.json("run/state.json")?);
        let mut numbers = Vec::new();
        for osd in osds.as_array().into_iter().flatten() {
            let (id, dir) = (osd["id"].as_u64().context("no id")?, self.0.display());
            let pid = &state["processes"][format!("osd-{id}")]["process"]["pid"];
            let args = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
            assert!(args.contains(&format!("{dir}/osd-{id}.img\0")), "osd-{id}: {args}");
            assert_eq!(osd["addresses"][0], format!("unix:{dir}/run/osd-{id}.sock"));
            let log = std::fs::read_to_string(self.0.join(format!("log/osd-{id}.log")))?;
            assert!(
                log.lines()
                    .filter(|line| line.contains(" registered "))
                    .all(|line| line.contains(&format!("osd-{id} ")))
            );
            numbers.push(id);
        }
        Ok(numbers)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.0.join("cluster.json").exists() {
            let _ = self.run("reset --yes");
        }
    }
}

/// Returns standard error, which never advises deleting the cluster.
fn fails(mut command: Command) -> Result<String> {
    let output = output(&mut command)?;
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && !error.contains("cairn reset"), "{command:?}: {error}");
    Ok(error)
}

fn swap(one: &Path, other: &Path) -> Result<()> {
    let aside = one.with_extension("aside");
    Ok([(one, &*aside), (other, one), (&aside, other)]
        .into_iter()
        .try_for_each(|(from, to)| std::fs::rename(from, to))?)
}

const UP: &str = "up --storage-only --members 1 --osds 2 --osd-size 1Gi --base-port 0 --restart-delay-ms 100";

#[test]
fn a_copied_directory_runs_on_its_own_files_under_the_right_names() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    let (old, data) = (Directory(folder.path().join("old")), "0123456789abcdef".repeat(1 << 16));
    std::fs::write(folder.path().join("data"), &data)?;
    assert!(!old.run(UP)?.contains("reset"));
    assert_eq!(old.osd_numbers()?, [0, 1]);
    old.run("volume import data v")?;

    let hot = old.copy_to("hot")?;
    assert!(hot.fails("up")?.contains("is a copy of"));
    assert!(hot.fails("volume rm v")?.contains("in use by another process"));
    assert_eq!(hot.run("down")?.trim(), "it did not run");
    hot.run("reset --yes")?;
    assert_eq!(old.osd_numbers()?, [0, 1]);
    old.run("down")?;

    // As release 0.1.0 leaves it when the OSDs have registered in the other order.
    let mut description = old.json("cluster.json")?;
    description.as_object_mut().context("no object")?.remove("directory");
    for disk in description["disks"].as_array_mut().into_iter().flatten() {
        disk.as_object_mut().context("no object")?.remove("uuid");
    }
    std::fs::write(old.0.join("cluster.json"), description.to_string())?;
    swap(&old.0.join("osd-0.img"), &old.0.join("osd-1.img"))?;
    swap(&old.0.join("log/osd-0.log"), &old.0.join("log/osd-1.log"))?;
    let new = old.copy_to("new")?;
    let rejected = new.fails("up --members 3 --osds 1")?;
    assert!(rejected.contains("cairn meta add") && rejected.contains("cairn osd drain"), "{rejected}");
    new.run("up --osds 3 --osd-size 2Gi")?;
    assert_eq!(new.osd_numbers()?, [0, 1, 2]);
    until("the OSDs to use their larger files", 60, || {
        let osds: Value = serde_json::from_str(&new.run("osd ls -o json")?)?;
        Ok(osds.as_array().into_iter().flatten().all(|osd| osd["capacity"].as_u64() > Some(1 << 30)).then_some(()))
    })?;
    assert!(old.fails("up")?.contains("in use by another process"));
    old.run("reset --yes")?;
    assert!(new.run("volume export v -")? == data);
    Ok(())
}

#[test]
fn disks_are_recognised_by_their_contents() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    let cluster = Directory(folder.path().join("c"));
    let [a, b, renamed] = ["a", "b", "renamed"].map(|name| folder.path().join(name));
    cluster.run(UP)?;
    cluster.run("osd create b --size 1Gi")?;
    cluster.run("osd drain 2 --wait")?;
    cluster.run("osd remove 2")?;
    std::fs::remove_file(&b)?;
    // The number after the highest in the map is 2 again, and the cluster gives 3.
    assert!(cluster.run("osd create a --size 1Gi")?.starts_with("osd-3 is up"));
    cluster.run("osd create b --size 1Gi")?;
    let device = |role: &str| -> Result<String> {
        let pid = cluster.json("run/state.json")?["processes"][role]["process"]["pid"].take();
        let args = std::fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
        Ok(args.split('\0').nth(3).and_then(|path| path.rsplit('/').next()).context("no device")?.to_owned())
    };
    assert_eq!([device("osd-3")?, device("osd-4")?], ["a", "b"]);
    cluster.run("down")?;

    swap(&a, &b)?;
    std::fs::rename(&a, &renamed)?;
    let foreign = std::fs::File::create(&a)?;
    foreign.set_len(1 << 30)?;
    foreign.write_all_at(b"another owner's data", 1024)?;
    let modified = foreign.metadata()?.modified()?;
    let error = cluster.fails(UP)?;
    assert!(error.starts_with("osd-4 does not start: its disk") && error.contains("cairn osd create"), "{error}");
    let health = String::from_utf8(output(&mut cluster.command("health")?)?.stdout)?;
    assert!(health.contains("DAEMON_FAILING: osd-4") && health.contains("was not found"), "{health}");
    assert!(cluster.run("osd create renamed")?.starts_with("osd-4 is back"));
    assert_eq!([device("osd-3")?, device("osd-4")?], ["b", "renamed"]);
    assert_eq!(foreign.metadata()?.modified()?, modified);
    Ok(())
}

struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

#[test]
fn a_member_that_cannot_start_on_a_full_disk_is_quoted_and_recovers() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    capture(Command::new("mount").args(["-t", "tmpfs", "-o", "size=600m", "cairn-test"]).arg(folder.path()))?;
    let _mounted = Mounted(folder.path().to_owned());
    let (cluster, ballast) = (Directory(folder.path().join("c")), folder.path().join("ballast"));
    cluster.run("up --storage-only --members 1 --osds 1 --osd-size 1Gi --base-port 0 --restart-delay-ms 100")?;
    cluster.run("down")?;
    let fill = output(Command::new("cp").arg("--sparse=never").arg("/dev/zero").arg(&ballast))?;
    assert!(String::from_utf8_lossy(&fill.stderr).contains("No space left"));

    for line in ["up", "health"] {
        let error = cluster.fails(line)?;
        assert!(error.contains("No space left") && error.contains("meta-1") && error.contains("is full"), "{error}");
    }
    std::fs::remove_file(&ballast)?;
    until("the daemons to recover", 120, || Ok(cluster.run("volume create v --size 8Mi").ok()))?;
    Ok(())
}

/// Gives a host another address, which it returns, and takes the old one away.
fn renumber(hosts: &Hosts, host: usize) -> Result<String> {
    let new = address(host + 100);
    for change in [format!("del {}/24", address(host)), format!("add {new}/24")] {
        capture(hosts.network().enter(host, "ip").args(format!("addr {change} dev eth0").split(' ')))?;
    }
    Ok(new.to_string())
}

#[test]
fn the_only_member_changes_its_address_and_the_other_host_follows() -> Result<()> {
    let mut hosts = Hosts::bare(3)?;
    hosts.init(1)?;
    hosts.join(1, &hosts.token()?)?;
    hosts.create_osd(0)?;
    let cairn = |host, line: &str| hosts.cairn(host, &line.split(' ').collect::<Vec<_>>());
    let data = "0123456789abcdef".repeat(1 << 16);
    std::fs::write(hosts.root().join("data"), &data)?;
    for line in ["pool create default --size 1 --failure-domain osd", "volume import data v", "down"] {
        capture(&mut cairn(0, line))?;
    }
    let new = renumber(&hosts, 0)?;
    let error = fails(cairn(0, "up"))?;
    assert!(error.contains(&address(0).to_string()) && error.contains("cairn up --address"), "{error}");
    let said = capture(&mut cairn(0, &format!("up --address {new}")))?;
    let follow = format!("up --meta {new}:7400");
    assert!(said.contains(&follow), "{said}");
    capture(&mut cairn(1, &follow))?;
    assert!(capture(&mut cairn(1, "volume export v -"))? == data);
    hosts.join(2, &hosts.token()?)?;
    hosts.reset()
}

#[test]
fn running_hosts_of_an_orchestrator_change_their_addresses_one_by_one() -> Result<()> {
    let mut hosts = Hosts::form_with(3, 3, &["--orchestrator"])?;
    let kubectl = |host, line: &str| capture(&mut hosts.kubectl(host, &line.split(' ').collect::<Vec<_>>()));
    let on_b = r#"--overrides={"spec":{"nodeName":"b","terminationGracePeriodSeconds":1}}"#;
    kubectl(0, &format!("run p --image=busybox --image-pull-policy=Never {on_b} -- sleep infinity"))?;
    kubectl(0, "wait pod/p --for=condition=Ready --timeout=120s")?;
    for host in [0, 1] {
        let new = renumber(&hosts, host)?;
        capture(&mut hosts.cairn(host, &["up", "--address", &new]))?;
        until("the third host to store the new address", 60, || {
            let description = std::fs::read_to_string(hosts.dir(2).join("cluster.json"))?;
            Ok(description.contains(&format!("\"{new}:7400\"")).then_some(()))
        })?;
        hosts.healthy(2, 120)?;
        assert_eq!(hosts.osd_role(host)?, format!("osd-{host}"));
    }
    // The API server checks the agent's certificate against the node's new address.
    assert_eq!(kubectl(1, "exec p -- echo reached")?.trim(), "reached");
    assert_eq!(kubectl(2, "get pod p -o jsonpath={.status.containerStatuses[0].restartCount}")?.trim(), "0");
    hosts.reset()
}
