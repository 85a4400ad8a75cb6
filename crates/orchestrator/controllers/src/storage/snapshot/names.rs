//! Finalizers and annotations of VolumeSnapshots, their contents and their classes.

/// Keep a snapshot until no claim is being restored from it and, with the Delete policy, until its content is gone.
pub(super) const FINALIZERS: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection",
    "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection",
];
/// Keeps a content until the driver has deleted the snapshot.
pub(super) const CONTENT_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// Tells a content, and the sidecar of its driver, that its snapshot is being deleted.
pub(super) const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
/// Marks the class of snapshots that name none.
pub(super) const DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";
