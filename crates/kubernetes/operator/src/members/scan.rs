//! The scan for member directories: one short-lived pod per node, which reports in its termination message. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::maintenance::{node_of, phase};

/// The most scan pods that run at once.
const MAX_RUNNING: usize = 64;
/// A node whose scan takes longer than this many seconds is not waited for.
const TIMEOUT_S: i64 = 90;
/// A node is scanned again after this many seconds, because a disk may have been attached to it.
const MAX_AGE_S: i64 = 600;

/// The directory of a metadata member. A scan reports a JSON array of these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDirectory {
    /// The directory's name, which is that of the member's pod.
    pub name: String,
    /// The cluster's id.
    pub cluster: String,
    /// The member's id.
    pub member: u64,
}

/// The directories on each node whose scan succeeded.
pub(super) type Found = BTreeMap<String, Vec<MemberDirectory>>;

/// The state of the scan.
#[derive(Default)]
pub(super) struct Scans<'a> {
    pub(super) pods: Vec<&'a Pod>,
    pub(super) expired: Vec<&'a Pod>,
    pub(super) to_start: Vec<String>,
    pub(super) found: Found,
    /// Every node has reported, failed or timed out.
    pub(super) complete: bool,
}

impl<'a> Scans<'a> {
    pub(super) fn of(pods: impl Iterator<Item = &'a Pod>, nodes: &BTreeSet<&str>, now: Timestamp) -> Self {
        let mut scans = Self { pods: pods.collect(), ..Self::default() };
        let (mut missing, mut running) = (nodes.clone(), 0);
        for &pod in &scans.pods {
            let age_s = pod.metadata.creation_timestamp.as_ref().map_or(0, |at| now.duration_since(at.0).as_secs());
            let Some(node) = node_of(pod).filter(|node| nodes.contains(node) && age_s < MAX_AGE_S) else {
                scans.expired.push(pod);
                continue;
            };
            missing.remove(node);
            match report(pod) {
                Some(directories) => drop(scans.found.insert(node.to_owned(), directories)),
                None if matches!(phase(pod), "Succeeded" | "Failed") || age_s >= TIMEOUT_S => {}
                None => running += 1,
            }
        }
        scans.complete = missing.is_empty() && running == 0 && !nodes.is_empty();
        scans.to_start = missing.into_iter().take(MAX_RUNNING.saturating_sub(running)).map(str::to_owned).collect();
        scans
    }
}

fn report(pod: &Pod) -> Option<Vec<MemberDirectory>> {
    let container = pod.status.as_ref()?.container_statuses.as_ref()?.first()?;
    let end = container.state.as_ref()?.terminated.as_ref().filter(|end| end.exit_code == 0)?;
    serde_json::from_str(end.message.as_ref()?).ok()
}
