//! The event for a snapshot or clone that is only crash-consistent, because the driver could not freeze the filesystem.

use cairn_events::Severity;
use k8s_openapi::api::core::v1::ObjectReference;

use crate::base::reconcile::Context;

/// Holds the cause: an annotation of a VolumeSnapshotContent, and a key of a new volume's CSI context.
pub(super) const CRASH_CONSISTENT: &str = "csi.cairn.dev/crash-consistent";

/// Warns the user of a VolumeSnapshot, a VolumeGroupSnapshot or a claim.
pub(super) async fn warn(context: &Context, about: &ObjectReference, cause: &str) {
    let message = format!(
        "the copy is crash-consistent, because the source's filesystem could not be frozen ({cause}); it may lack data that \
         the application had not synced; for a complete copy, take another when the source is less busy or unused"
    );
    context.record_event_for(about, Severity::Warning, "CrashConsistent", &message).await;
}
