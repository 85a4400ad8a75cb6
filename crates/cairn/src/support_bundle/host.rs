//! The items of this host: configuration, logs, metrics, doctor's findings and kernel facts.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use cairn_host::{Cluster, Layout, roles};
use serde_json::json;
use tokio::process::Command;

use super::item::{self, Content, DOCUMENT, Item, LOG};
use super::metrics;
use crate::admin::Target;

/// Not `cmdline`, which can have passwords.
const PROC_FILES: [&str; 7] = ["version", "uptime", "loadavg", "meminfo", "vmstat", "diskstats", "partitions"];
/// Several times what a host with the most OSDs has.
const MAX_LOGS: usize = 512;

/// The layout, if a cluster is or was in the directory. Nothing is created.
pub(super) fn layout(dir: &Path) -> Option<Layout> {
    let layout = Layout::inspect(&dir.canonicalize().ok()?).ok()?;
    (layout.cluster_file().exists() || layout.log().is_dir()).then_some(layout)
}

/// Whether this user cannot tell if there is a cluster in the directory.
pub(super) fn is_forbidden(dir: &Path) -> bool {
    dir.join("cluster.json").try_exists().is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

/// This binary, even if its file has been replaced. A process of its own can be stopped wherever it hangs.
fn cairn(args: &[&str], dir: &Path) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("cairn").args(args).arg(flag("--dir=", dir)).env_remove("CAIRN_KEY_FILE");
    command
}

fn flag(name: &str, path: &Path) -> OsString {
    [name.as_ref(), path.as_os_str()].into_iter().collect()
}

/// An admin command for the cluster that the bundle is about.
pub(super) fn cluster_command(target: &Target, args: &[&str]) -> Command {
    let mut command = cairn(args, &target.dir);
    command.args(target.meta.iter().map(|member| format!("--meta={member}")));
    command.args(target.credentials.iter().map(|dir| flag("--credentials=", dir)));
    command
}

pub(super) fn items(dir: &Path, layout: Option<&Layout>) -> Vec<Item> {
    let Some(layout) = layout else {
        let reason =
            format!("this host has no cluster in {}; run the command on each host for its logs", dir.display());
        return vec![Item::ready("host", Err(reason))];
    };
    let program = |name: &str, args: &[&str]| {
        let mut command = Command::new(name);
        command.args(args);
        item::output(command, LOG)
    };
    let mut items = vec![
        Item::new("host/doctor.json", item::output(cairn(&["doctor", "--output=json"], dir), DOCUMENT)),
        Item::new("host/cluster.json", item::file(layout.cluster_file(), DOCUMENT)),
        Item::new("host/state.json", item::file(layout.state_file(), DOCUMENT)),
        Item::new("host/kernel/dmesg.log", program("dmesg", &["--level=emerg,alert,crit,err,warn"])),
        Item::ready("host/kernel/mounts.json", mounts()),
    ];
    let proc_file =
        |name| Item::new(format!("host/kernel/{name}"), item::file(Path::new("/proc").join(name), DOCUMENT));
    items.extend(PROC_FILES.map(proc_file));
    if let Ok(path) = Path::new("/etc/os-release").canonicalize() {
        items.push(Item::new("host/os-release", item::file(path, DOCUMENT)));
    }
    // Under the package's unit, the supervisor logs to the journal.
    if Path::new("/run/systemd/system").exists() {
        items.push(Item::new(
            "host/journal.log",
            program("journalctl", &["--unit=cairn", "--no-pager", "--lines=20000"]),
        ));
    }
    items.extend(daemons(layout).into_iter().map(|daemon| {
        Item::new(format!("host/metrics/{daemon}.txt"), metrics::from_socket(roles::metrics_socket(layout, &daemon)))
    }));
    items.extend(logs(&layout.log()));
    items
}

/// The names in a directory that have this suffix, without it.
fn stems(dir: &Path, suffix: &str) -> std::io::Result<BTreeSet<String>> {
    let names = std::fs::read_dir(dir)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter_map(|name| name.strip_suffix(suffix).map(str::to_owned)).collect())
}

/// The daemons that should have a metrics socket, and those that have one although `cluster.json` is damaged.
fn daemons(layout: &Layout) -> BTreeSet<String> {
    let configured = Cluster::load(layout).ok().flatten().map(|cluster| roles::all(layout, &cluster));
    let configured = configured.into_iter().flatten().filter(|role| role.program.is_none()).map(|role| role.name);
    configured.chain(stems(&layout.run(), ".metrics.sock").unwrap_or_default()).collect()
}

fn logs(dir: &Path) -> Vec<Item> {
    let names = match stems(dir, ".log") {
        Ok(names) => names,
        Err(error) => return vec![Item::ready("host/log", Err(format!("cannot list {}: {error}", dir.display())))],
    };
    let path = |name: &String| -> PathBuf { dir.join(format!("{name}.log")) };
    let log = |name| Item::new(format!("host/log/{name}.log"), item::file(path(name), LOG));
    let mut items: Vec<Item> = names.iter().take(MAX_LOGS).map(log).collect();
    if names.len() > MAX_LOGS {
        items.push(Item::ready("host/log", Err(format!("only {MAX_LOGS} of {} logs were collected", names.len()))));
    }
    items
}

/// Only mounts of block devices, and without their options: those of network filesystems can have credentials.
fn mounts() -> item::Fetched {
    let mounts = cairn_mountinfo::read().map_err(|error| format!("cannot read the mount table: {error}"))?;
    let shown = mounts.iter().filter(|mount| mount.source.starts_with("/dev")).map(|mount| {
        json!({
            "source": mount.source.to_string_lossy(), "point": mount.point.to_string_lossy(), "filesystem": mount.filesystem,
            "read_only": mount.read_only, "forced_read_only": mount.forced_read_only,
        })
    });
    Ok(Content::json(&shown.collect()))
}
