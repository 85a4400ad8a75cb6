//! What this host knows about its own daemons without the metadata service.

use crate::logs::LogMark;
use crate::state::State;
use crate::{Cluster, Layout, readdress, roles};

/// A filesystem with fewer free bytes is reported as full.
const FULL_BELOW: u64 = 16 << 20;

/// The daemons whose last `starts` starts failed, each with its own last error.
#[must_use]
pub fn failing(state: &State, starts: u32) -> Vec<(String, String)> {
    let failing = state.processes.iter().filter(|(_, running)| running.failures >= starts);
    failing.filter_map(|(name, running)| Some((name.clone(), running.last_error.clone()?))).collect()
}

/// The remedy, if the filesystem of the cluster's directory is full.
#[must_use]
pub fn full_filesystem(layout: &Layout) -> Option<String> {
    let stat = rustix::fs::statvfs(layout.root()).ok()?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let lacks = match stat.f_files > 0 && stat.f_favail == 0 {
        true => "no inodes".to_owned(),
        false => (stat.f_blocks > 0 && free < FULL_BELOW).then(|| format!("{} KiB", free >> 10))?,
    };
    Some(format!(
        "the filesystem of {} is full ({lacks} free); free space on it, and the daemons recover by themselves",
        layout.root().display()
    ))
}

/// One line for each local reason why the metadata service may not answer.
#[must_use]
pub fn outage(layout: &Layout, cluster: &Cluster) -> Vec<String> {
    let mut lines: Vec<String> = readdress::missing_address(cluster).into_iter().collect();
    lines.extend(full_filesystem(layout));
    let state = match State::load(layout) {
        Ok(state) => state.unwrap_or_default(),
        Err(error) => return [lines, vec![error.to_string()]].concat(),
    };
    if state.live_supervisor().is_none() {
        lines.push("this host's supervisor is not running; `cairn up` starts it".to_owned());
        return lines;
    }
    let failing = failing(&state, 1);
    for name in cluster.own_members.iter().map(|id| roles::member_name(*id)) {
        if failing.iter().any(|(other, _)| *other == name) {
            continue;
        }
        let Some(running) = state.processes.get(&name) else { continue };
        if running.process.is_none() {
            lines.push(format!("{name} is not running ({})", running.last_exit.as_deref().unwrap_or("starting")));
        } else if let Some(error) = LogMark::at(layout, &name, running.log_offset).last_error() {
            lines.push(format!("{name} last logged: {error}"));
        }
    }
    lines.extend(failing.into_iter().map(|(name, error)| format!("{name} failed: {error}")));
    lines
}
