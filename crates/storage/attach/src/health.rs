//! Reports failed devices and stalled I/O of this node's exports to `cairn health`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_meta_client::conditions;
use cairn_proto::meta::ConditionKind;
use cairn_types::VolumeId;

use crate::daemon::{Active, Daemon};
use crate::exporter::{Endpoint, ExportState};
use crate::freeze::filesystems;
use crate::numbered;

/// A request that has waited this long is reported. A failover takes less.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);
/// How long a volume's session may take to say whether it is stalled. The reports of all other volumes wait meanwhile.
const STALL_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Begins the detail of a failure that lasts as long as the mount. `cairn operator` parses it and the subject, and restarts the
/// pods that use the volume on this node.
const NEEDS_REMOUNT: &str = "needs a new mount: ";

/// Details by kind and subject.
type Problems = BTreeMap<(ConditionKind, String), String>;

/// Keeps the announced conditions equal to the problems that are seen.
#[derive(Default)]
pub(crate) struct Reporter {
    previous: Problems,
}

impl Reporter {
    /// Called once a second. `flatten_failures` has the error of each volume that repeatedly cannot be flattened.
    pub(crate) async fn update(&mut self, daemon: &Daemon, flatten_failures: &BTreeMap<VolumeId, String>) {
        let active: BTreeMap<_, _> = daemon.active().into_iter().collect();
        let mut problems = Problems::new();
        for (volume, record) in daemon.records().await {
            let (failure, stall) = match active.get(&volume) {
                Some(active) if !daemon.is_of_this_cluster(&record) => {
                    (Some(format!("{} belongs to another cluster and returns I/O errors", place(active))), None)
                }
                Some(active) => (failure(active), stall(active).await),
                None => (None, takeover_stall(daemon, volume)),
            };
            let found = [
                (ConditionKind::VolumeDeviceFailed, failure),
                (ConditionKind::VolumeIoStalled, stall),
                (ConditionKind::VolumeFlattenFailed, flatten_failures.get(&volume).cloned()),
            ];
            let subject = || format!("volume `{}` on node `{}`", record.name, daemon.node);
            problems.extend(
                found.into_iter().filter_map(|(kind, detail)| detail.map(|detail| ((kind, subject()), detail))),
            );
        }
        self.announce(problems);
    }

    /// A problem is raised when it is seen twice in a row, because a device that is being removed fails for a moment.
    fn announce(&mut self, problems: Problems) {
        for (kind, subject) in self.previous.keys().filter(|key| !problems.contains_key(key)) {
            conditions::clear(*kind, subject);
        }
        for ((kind, subject), detail) in problems.iter().filter(|(key, detail)| self.previous.get(key) == Some(detail))
        {
            conditions::raise(*kind, subject, detail);
        }
        self.previous = problems;
    }
}

fn place(active: &Active) -> String {
    let (Endpoint::Device(path) | Endpoint::Socket(path)) = active.export.endpoint();
    path.display().to_string()
}

fn failure(active: &Active) -> Option<String> {
    Some(match active.state() {
        // A takeover is deliberate, and the device that it leaves behind is a problem only for a user of that device.
        ExportState::Fenced if active.export.state() == ExportState::Serving && !is_mounted(active) => return None,
        ExportState::Fenced => {
            format!(
                "{NEEDS_REMOUNT}{} returns I/O errors: this node was fenced, or another node took the volume over",
                place(active)
            )
        }
        ExportState::Failed => {
            format!("{NEEDS_REMOUNT}{} is gone: it was detached, or its connection was aborted", place(active))
        }
        ExportState::Serving => match active.lost_device() {
            Some(lost) => format!(
                "{NEEDS_REMOUNT}{} was lost in a restart, is still in use and returns I/O errors; the volume's device is now {}",
                lost.display(),
                place(active)
            ),
            None => format!("a request to {} failed: {}", place(active), active.device.recent_error()?),
        },
    })
}

fn is_mounted(active: &Active) -> bool {
    let Endpoint::Device(path) = active.export.endpoint() else { return false };
    filesystems::on_disk(&path.file_name().unwrap_or_default().to_string_lossy()).is_ok_and(|found| !found.is_empty())
}

async fn stall(active: &Active) -> Option<String> {
    let stall = tokio::time::timeout(STALL_QUERY_TIMEOUT, active.device.stall()).await.ok()?;
    let stall = stall.filter(|stall| stall.waited >= STALL_THRESHOLD)?;
    Some(format!("I/O has waited for more than {} s: {}", STALL_THRESHOLD.as_secs(), stall.cause))
}

fn takeover_stall(daemon: &Daemon, volume: VolumeId) -> Option<String> {
    let (_, error) = daemon.takeover_error(volume).filter(|(since, _)| since.elapsed() >= STALL_THRESHOLD)?;
    Some(format!("the restarted attach daemon cannot serve it yet: {error}"))
}

/// A device that a restart could not take over, and that the kernel keeps because it is mounted or open.
pub(crate) struct LostDevice {
    pub(crate) path: PathBuf,
    name: String,
}

impl LostDevice {
    pub(crate) fn at(path: &Path) -> Option<Self> {
        Some(Self { path: path.to_owned(), name: kernel_name(path)? })
    }

    pub(crate) fn exists(&self) -> bool {
        kernel_name(&self.path).as_ref() == Some(&self.name)
    }
}

/// The name that the loop or nbd driver keeps with a device until its last close.
fn kernel_name(path: &Path) -> Option<String> {
    let device = path.file_name()?.to_str()?;
    ["loop/backing_file", "backend"].iter().find_map(|name| numbered::attribute(device, name).ok().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_raised_when_it_lasts_and_cleared_when_it_ends() {
        let subject = "volume `reporter-test`";
        let problem = Problems::from([((ConditionKind::VolumeDeviceFailed, subject.to_owned()), "gone".to_owned())]);
        let mut reporter = Reporter::default();
        let raised = [problem.clone(), Problems::new(), problem.clone(), problem, Problems::new()].map(|problems| {
            reporter.announce(problems);
            conditions::current().iter().any(|condition| condition.subject == subject)
        });
        assert_eq!(raised, [false, false, false, true, false]);
    }
}
