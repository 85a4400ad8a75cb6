//! Tells the caller that a snapshot or clone is only crash-consistent, because its filesystem could not be frozen.
//!
//! CSI has no field for this. A snapshot's reply carries the reason as gRPC metadata, which Cairn's controllers turn
//! into an event. A volume keeps the reason in a label and shows it in its `volume_context`, which every provisioner
//! copies to the PersistentVolume.

use cairn_proto::{announced_text, meta};
use tonic::Response;
use tonic::metadata::MetadataValue;

/// Key of the response metadata. The value is UTF-8.
const METADATA_KEY: &str = "cairn-crash-consistent-bin";
/// Key of a volume's label.
const LABEL: &str = "csi.cairn.dev/crash-consistent";
/// How many members of a group are named. gRPC limits the size of metadata.
const MAX_NAMED: usize = 4;

/// A reply, and why its snapshots are crash-consistent, if they are.
pub(super) struct WithConsistency<T> {
    pub(super) reply: T,
    pub(super) reason: Option<String>,
}

impl<T> WithConsistency<T> {
    /// Moves the reason into the response's metadata.
    pub(super) fn respond(response: Response<Self>) -> Response<T> {
        let Self { reply, reason } = response.into_inner();
        let mut response = Response::new(reply);
        if let Some(reason) = reason {
            response.metadata_mut().insert_bin(METADATA_KEY, MetadataValue::from_bytes(reason.as_bytes()));
        }
        response
    }
}

/// Why the freeze failed, if it did.
pub(super) fn reason(snapshot: &meta::Snapshot) -> Option<String> {
    let freeze = snapshot.freeze.as_ref().filter(|freeze| freeze.outcome() == meta::FreezeOutcome::Failed)?;
    Some(announced_text(if freeze.error.is_empty() { "the node gave no reason" } else { &freeze.error }))
}

/// The same for a group, with the names of the volumes.
pub(super) fn group_reason(snapshots: &[meta::Snapshot]) -> Option<String> {
    let named = |snapshot: &meta::Snapshot| Some(format!("volume {}: {}", snapshot.volume_name, reason(snapshot)?));
    let mut reasons: Vec<String> = snapshots.iter().filter_map(named).collect();
    if reasons.len() > MAX_NAMED {
        let others = reasons.split_off(MAX_NAMED).len();
        reasons.push(format!("and {others} more"));
    }
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

/// Logs a new snapshot whose freeze failed.
pub(super) fn log(snapshot: &meta::Snapshot) {
    if let Some(reason) = reason(snapshot) {
        let (volume, snapshot) = (&snapshot.volume_name, &snapshot.name);
        tracing::warn!(snapshot, volume, reason, "filesystem freeze failed; the snapshot is crash-consistent");
    }
}

/// The label for a volume that is created from `source`.
pub(super) fn volume_label(source: &meta::Snapshot) -> Option<(String, String)> {
    reason(source).map(|reason| (LABEL.to_owned(), reason))
}

/// The entry for a volume's `volume_context`.
pub(super) fn context_entry(volume: &meta::Volume) -> Option<(String, String)> {
    volume.labels.get(LABEL).map(|reason| (LABEL.to_owned(), reason.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(outcome: meta::FreezeOutcome) -> meta::Snapshot {
        let freeze = Some(meta::Freeze { outcome: outcome.into(), error: "timed out".into() });
        meta::Snapshot { volume_name: "v".into(), freeze, ..Default::default() }
    }

    #[test]
    fn only_failed_freezes_are_reported_and_a_group_names_a_few() {
        let fine =
            [snapshot(meta::FreezeOutcome::Frozen), snapshot(meta::FreezeOutcome::NotMounted), Default::default()];
        assert_eq!(group_reason(&fine), None);
        let failed = vec![snapshot(meta::FreezeOutcome::Failed); 64];
        assert_eq!(group_reason(&failed[..1]).as_deref(), Some("volume v: timed out"));
        assert!(group_reason(&failed).unwrap().ends_with("volume v: timed out; and 60 more"));
    }
}
