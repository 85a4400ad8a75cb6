//! A cluster directory that was moved or copied. It uses only its own files, and its original's daemons are not its own.
//!
//! `cluster.json` holds absolute paths, because release 0.1.0 needs them. They are rebased whenever it is read.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_proto::meta::StatusRequest;

use crate::cluster::OsdDisk;
use crate::process::{FileId, ProcessId};
use crate::state::State;
use crate::{Cluster, Layout, disks, roles, security};

/// For a connection to a port of this host, and for a reply on it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The directory in which the configuration was written, if that is another one. Release 0.1.0 does not record it.
pub(crate) fn origin(layout: &Layout, cluster: &Cluster, recorded: Option<PathBuf>) -> Option<PathBuf> {
    let of_socket = |disk: &OsdDisk| Some(Path::new(disk.listen.strip_prefix("unix:")?).parent()?.parent()?.to_owned());
    let origin = recorded.or_else(|| cluster.disks.iter().find_map(of_socket));
    let origin = origin.or_else(|| cluster.disks.iter().find_map(|disk| enclosing_directory(layout, disk)))?;
    (!is_same_file(&origin, layout.root())).then_some(origin)
}

/// Makes the paths that lay inside `origin` point into this directory.
pub(crate) fn rebase(layout: &Layout, cluster: &mut Cluster, origin: &Path) {
    let moved = |path: &Path, from: &Path| path.strip_prefix(from).ok().map(|rest| layout.root().join(rest));
    for disk in &mut cluster.disks {
        // The path may lead into the origin through a symbolic link.
        let device = moved(&disk.device, origin).or_else(|| moved(&disk.device, &enclosing_directory(layout, disk)?));
        if let Some(device) = device {
            disk.device = device;
        }
        if let Some(faults) = disk.inject_disk_faults.as_deref().and_then(|file| moved(file, origin)) {
            disk.inject_disk_faults = Some(faults);
        }
        if disk.listen.starts_with("unix:") {
            disk.listen = roles::osd_socket(layout, disk.slot);
        }
    }
}

/// The cluster directory that a disk's path leads into: one that still describes it, or one that was moved here.
fn enclosing_directory(layout: &Layout, disk: &OsdDisk) -> Option<PathBuf> {
    let describes_it = |folder: &Path| {
        let stored = Cluster::read(&Layout::of(folder)).ok().flatten();
        stored.is_some_and(|(cluster, _)| cluster.disks.iter().any(|known| known.device == disk.device))
    };
    let moved_here = |folder: &Path| {
        let Ok(here) = disk.device.strip_prefix(folder).map(|rest| layout.root().join(rest)) else { return false };
        let holds_it = || disks::identify(&here).identity().is_some_and(|found| Some(found.osd_uuid) == disk.uuid);
        !disk.device.exists() && here.is_file() && holds_it()
    };
    disk.device.ancestors().skip(1).find(|folder| describes_it(folder) || moved_here(folder)).map(Path::to_owned)
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || FileId::of(one).is_ok_and(|one| FileId::of(other).is_ok_and(|other| one == other))
}

/// Whether the state file was copied from a directory that runs these processes. Those of a directory that was moved
/// while it ran are still its own, so that `cairn down` can stop them.
pub(crate) fn is_copied(layout: &Layout, state: &State) -> bool {
    let found = state.live_processes().find_map(|process| Some((process, directory_of(process)?)));
    let Some((process, directory)) = found else { return false };
    let original = || State::read(&Layout::of(&directory)).ok().flatten();
    !is_same_file(&directory, layout.root())
        && original().is_some_and(|original| original.live_processes().any(|other| other == process))
}

/// The directory that a daemon or a supervisor was started for, from its command line.
fn directory_of(process: ProcessId) -> Option<PathBuf> {
    let proc = PathBuf::from(format!("/proc/{}", process.pid));
    let line = std::fs::read_to_string(proc.join("cmdline")).ok()?;
    let args: Vec<&str> = line.split('\0').collect();
    let value = |flag: &str| args.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
    if args.get(1) == Some(&"supervise") {
        return Some(proc.join("cwd").join(value("--dir")?));
    }
    let file = value("--metrics").and_then(|page| page.strip_prefix("unix:")).or_else(|| value("--config"))?;
    Some(Path::new(file).parent()?.parent()?.to_owned())
}

/// Refuses a start beside another copy of this host. Its OSDs would register with the other copy's metadata service,
/// and take the place of that copy's OSDs.
///
/// # Errors
/// What runs, and the remedy.
pub async fn check_no_running_copy(layout: &Layout, cluster: &Cluster) -> Result<(), String> {
    if let Some(origin) = running_origin(layout, cluster) {
        return Err(format!(
            "{} is a copy of {origin}, which is running on the same ports; `cairn down --dir {origin}` stops it, and a \
             copy is only consistent if it was made while the cluster was stopped",
            layout.root().display(),
            origin = origin.display()
        ));
    }
    let state = State::load(layout).ok().flatten().unwrap_or_default();
    for member in cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id)) {
        let name = roles::member_name(member.id);
        let has_page = || std::os::unix::net::UnixStream::connect(roles::metrics_socket(layout, &name)).is_ok();
        if state.live_process(&name).is_some() || has_page() || !is_local_listener(&member.address) {
            continue;
        }
        let Ok(client) = security::client(layout, std::slice::from_ref(&member.address)) else { continue };
        let answer = tokio::time::timeout(PROBE_TIMEOUT, client.status(StatusRequest::default())).await;
        // A member of another cluster refuses this host's certificate.
        if answer.is_ok_and(|answer| answer.err().is_none_or(|error| error.code() == tonic::Code::Unauthenticated)) {
            return Err(taken(layout, &member.address));
        }
    }
    Ok(())
}

/// Refuses to let a command for this directory act on a copy of it, or on another cluster with the same ports.
///
/// # Errors
/// When all members belong to this directory, none runs, and something else listens on a member's address.
pub fn check_members_are_own(layout: &Layout, cluster: &Cluster) -> Result<(), String> {
    let is_stopped = || State::load(layout).is_ok_and(|state| state.is_none_or(|s| s.live_processes().count() == 0));
    if cluster.members.len() != cluster.own_members.len() || !is_stopped() {
        return Ok(());
    }
    let listening = cluster.members.iter().find(|member| is_local_listener(&member.address));
    // The cluster may have been started meanwhile.
    listening.filter(|_| is_stopped()).map_or(Ok(()), |member| Err(taken(layout, &member.address)))
}

fn taken(layout: &Layout, address: &str) -> String {
    format!(
        "the cluster in {} is stopped, and {address} is in use by another process, such as a copy of this cluster; \
         name that one's directory with --dir, or stop it with `cairn down` before `cairn up` here",
        layout.root().display()
    )
}

fn running_origin(layout: &Layout, cluster: &Cluster) -> Option<PathBuf> {
    let (stored, recorded) = Cluster::read(layout).ok()??;
    let origin = Layout::of(&origin(layout, &stored, recorded)?);
    let original = Cluster::read(&origin).ok()??.0;
    let network = |process: ProcessId| std::fs::read_link(format!("/proc/{}/ns/net", process.pid)).ok();
    let runs_here = State::load(&origin).ok()??.live_processes().any(|p| network(p) == network(ProcessId::own()));
    let is_same = original.node == cluster.node && original.members.iter().any(|m| cluster.members.contains(m));
    (runs_here && is_same).then(|| origin.root().to_owned())
}

/// Whether `address` is one of this host's, and accepts a connection.
pub(crate) fn is_local_listener(address: &str) -> bool {
    let Ok(address) = address.parse::<SocketAddr>() else { return false };
    crate::readdress::is_local(address.ip()) && TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Network;
    use crate::cluster::tests::options;
    use crate::disks::format_for_test;

    fn copy(from: &Layout, to: &Path) -> Layout {
        assert!(std::process::Command::new("cp").arg("-a").args([from.root(), to]).status().unwrap().success());
        Layout::at(to).unwrap()
    }

    /// Release 0.1.0 does not record the directory.
    fn save_as_0_1_0(layout: &Layout, cluster: &Cluster) {
        std::fs::write(layout.cluster_file(), serde_json::to_string(cluster).unwrap()).unwrap();
    }

    #[test]
    fn a_copy_names_only_its_own_files() {
        let folder = tempfile::tempdir().unwrap();
        let old = Layout::at(&folder.path().join("old")).unwrap();
        let cluster = Cluster::create(&old, &options()).unwrap();
        let recorded = copy(&old, &folder.path().join("recorded"));
        save_as_0_1_0(&old, &cluster);
        for new in [recorded, copy(&old, &folder.path().join("inferred"))] {
            let roles = format!("{:?}", roles::all(&new, &Cluster::load(&new).unwrap().unwrap()));
            assert!(!roles.contains("/old/") && roles.contains(new.osd_device(2).to_str().unwrap()), "{roles}");
        }
    }

    #[test]
    fn a_host_of_release_0_1_0_takes_its_files_along_and_leaves_outside_disks() {
        let folder = tempfile::tempdir().unwrap();
        let old = Layout::at(&folder.path().join("old")).unwrap();
        let network = Network { address: [10, 0, 0, 2].into(), base_port: 7400, insecure_listen: true, door: false };
        let mut cluster = Cluster::of_host("b".into(), ("z".into(), "r".into()), Vec::new(), network);
        let (inside, outside) = (old.root().join("disk"), folder.path().join("disk"));
        for (device, id) in [(&outside, 0), (&inside, 1)] {
            let uuid = format_for_test(device, uuid::Uuid::from_u128(7), id);
            cluster.add_disk(&old, device.clone(), "ssd".into(), None).unwrap().uuid = Some(uuid);
        }
        save_as_0_1_0(&old, &cluster);
        let new = copy(&old, &folder.path().join("new"));
        let devices = || Cluster::load(&new).unwrap().unwrap().disks.into_iter().map(|disk| disk.device);
        assert_eq!(devices().collect::<Vec<_>>(), [outside.clone(), new.root().join("disk")], "copied");
        std::fs::remove_dir_all(old.root()).unwrap();
        assert_eq!(devices().collect::<Vec<_>>(), [outside, new.root().join("disk")], "moved");
    }
}
