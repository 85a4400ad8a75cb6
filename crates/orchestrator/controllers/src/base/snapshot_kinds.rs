//! The kinds of `snapshot.storage.k8s.io/v1`, with the fields that the controllers read.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::Deserialize;

/// Their API group.
pub(crate) const GROUP: &str = "snapshot.storage.k8s.io";

/// A user's request to snapshot a claim's volume, or to use an existing snapshot.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct VolumeSnapshot {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: SnapshotSpec,
    pub(crate) status: Option<SnapshotStatus>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SnapshotSpec {
    pub(crate) source: SnapshotSource,
    pub(crate) volume_snapshot_class_name: Option<String>,
}

/// One of the two is set.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SnapshotSource {
    pub(crate) persistent_volume_claim_name: Option<String>,
    pub(crate) volume_snapshot_content_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SnapshotStatus {
    pub(crate) bound_volume_snapshot_content_name: Option<String>,
    pub(crate) creation_time: Option<Time>,
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) restore_size: Option<Quantity>,
    pub(crate) error: Option<SnapshotError>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
pub(crate) struct SnapshotError {
    pub(crate) message: Option<String>,
}

/// Represents a snapshot that a driver has taken or is to take.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct VolumeSnapshotContent {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: ContentSpec,
    pub(crate) status: Option<ContentStatus>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ContentSpec {
    pub(crate) volume_snapshot_ref: ObjectReference,
    pub(crate) deletion_policy: String,
    pub(crate) driver: String,
    pub(crate) volume_snapshot_class_name: Option<String>,
    pub(crate) source: ContentSource,
    pub(crate) source_volume_mode: Option<String>,
}

/// One of the two is set.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ContentSource {
    pub(crate) volume_handle: Option<String>,
    pub(crate) snapshot_handle: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ContentStatus {
    pub(crate) snapshot_handle: Option<String>,
    /// Nanoseconds since 1970.
    pub(crate) creation_time: Option<i64>,
    /// Bytes.
    pub(crate) restore_size: Option<i64>,
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) error: Option<SnapshotError>,
}

/// Driver parameters and deletion policy for snapshots.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeSnapshotClass {
    pub(crate) metadata: ObjectMeta,
    pub(crate) driver: String,
    pub(crate) parameters: Option<std::collections::BTreeMap<String, String>>,
    pub(crate) deletion_policy: String,
}

macro_rules! kind {
    ($name:ident, $plural:literal, $scope:ty) => {
        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = "snapshot.storage.k8s.io/v1";
            const GROUP: &'static str = GROUP;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

kind!(VolumeSnapshot, "volumesnapshots", NamespaceResourceScope);
kind!(VolumeSnapshotContent, "volumesnapshotcontents", ClusterResourceScope);
kind!(VolumeSnapshotClass, "volumesnapshotclasses", ClusterResourceScope);

impl VolumeSnapshot {
    /// The name of the bound content, from the status.
    pub(crate) fn bound_to(&self) -> Option<&str> {
        self.status.as_ref()?.bound_volume_snapshot_content_name.as_deref()
    }

    /// The content that it has or will have: the one it is bound to, the one it names, or the one made for it.
    pub(crate) fn content_name(&self) -> String {
        let named = self.bound_to().or(self.spec.source.volume_snapshot_content_name.as_deref());
        named.map_or_else(|| format!("snapcontent-{}", self.metadata.uid.as_deref().unwrap_or_default()), str::to_owned)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.status.as_ref().and_then(|status| status.ready_to_use) == Some(true)
    }

    /// Whether the snapshot has been cut: later writes to the volume are not in it.
    pub(crate) fn is_taken(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.creation_time.is_some())
    }
}

impl VolumeSnapshotContent {
    /// Whether it is reserved for a snapshot of this name.
    pub(crate) fn names(&self, snapshot: &VolumeSnapshot) -> bool {
        let reference = &self.spec.volume_snapshot_ref;
        reference.name == snapshot.metadata.name && reference.namespace == snapshot.metadata.namespace
    }

    /// Whether it is bound to this very snapshot.
    pub(crate) fn is_of(&self, snapshot: &VolumeSnapshot) -> bool {
        self.names(snapshot) && self.spec.volume_snapshot_ref.uid == snapshot.metadata.uid
    }

    /// The driver's id of the snapshot, once it is known.
    pub(crate) fn handle(&self) -> Option<&str> {
        let found = self.status.as_ref().and_then(|status| status.snapshot_handle.as_deref());
        found.or(self.spec.source.snapshot_handle.as_deref())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.status.as_ref().and_then(|status| status.ready_to_use) == Some(true)
    }
}
