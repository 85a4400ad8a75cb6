//! Which data sources are accepted, and the errors for the others.

use serde_json::{Value, json};

use super::*;
use crate::base::reconcile::given::object;

const LATER: &str = "2026-01-01T00:00:02Z";
const EARLIER: &str = "2026-01-01T00:00:01Z";

fn claim(size: &str, spec: Value) -> Arc<PersistentVolumeClaim> {
    let mut manifest = json!({
        "metadata": {"name": "copy", "namespace": "ns", "creationTimestamp": LATER},
        "spec": {"resources": {"requests": {"storage": size}}},
        "status": {"phase": "Bound"},
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        manifest["spec"][field] = value.clone();
    }
    object(manifest)
}

fn class() -> Arc<StorageClass> {
    object(json!({"metadata": {"name": "fast"}, "provisioner": "d"}))
}

#[test]
fn both_spellings_name_a_source() {
    let of = |spec: Value| origin(&claim("1Gi", spec));
    assert_eq!(of(json!({})), Ok(None));
    let old = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    assert_eq!(of(json!({"dataSource": old})), Ok(Some(Origin::Claim("data".to_owned()))));
    let snapshot = json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": "s"});
    assert_eq!(of(json!({"dataSourceRef": snapshot})), Ok(Some(Origin::Snapshot("s".to_owned()))));
    let far = json!({"kind": "PersistentVolumeClaim", "name": "data", "namespace": "other"});
    assert!(of(json!({"dataSourceRef": far})).unwrap_err().starts_with("dataSourceRef namespace specified"));
    let backup = json!({"apiGroup": "x.io", "kind": "Backup", "name": "b"});
    assert_eq!(of(json!({"dataSource": backup})), Ok(Some(Origin::Foreign("Backup".to_owned()))));
}

#[test]
fn a_clone_is_as_large_as_its_source_and_of_its_mode() {
    let volume: Arc<PersistentVolume> =
        object(json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "d", "volumeHandle": "7"}}}));
    let source = claim("2Gi", json!({}));
    let cloned = |copy: &PersistentVolumeClaim, source: &PersistentVolumeClaim| {
        clone_of(copy, &class(), "data", Some(source), Some(&volume))
    };
    assert_eq!(cloned(&claim("2Gi", json!({})), &source), Ok("7".to_owned()));
    assert_eq!(
        cloned(&claim("1Gi", json!({})), &source).unwrap_err(),
        "error, new PVC request must be greater than or equal in size to the specified PVC data source, requested \
         1073741824 but source is 2147483648"
    );
    assert!(cloned(&claim("2Gi", json!({"volumeMode": "Block"})), &source).unwrap_err().ends_with("requested Block"));
    let mut pending = PersistentVolumeClaim::clone(&source);
    pending.status = None;
    assert!(cloned(&source, &pending).unwrap_err().contains("must have a status of Bound"));
    let mut deleted = PersistentVolumeClaim::clone(&source);
    deleted.metadata.deletion_timestamp = Some(Time(EARLIER.parse().unwrap()));
    assert!(cloned(&source, &deleted).unwrap_err().ends_with("is currently being deleted"));
    deleted.metadata.deletion_timestamp = Some(Time(LATER.parse().unwrap()));
    assert!(cloned(&source, &deleted).is_ok(), "it was there before");
    let unbound = clone_of(&source, &class(), "data", Some(&source), None);
    assert!(unbound.unwrap_err().starts_with("claim in dataSource not bound or invalid"));
}

#[test]
fn a_snapshot_is_restored_when_it_is_ready_and_fits() {
    let snapshot = |ready: bool| -> Arc<VolumeSnapshot> {
        object(json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u"},
            "spec": {"source": {"persistentVolumeClaimName": "data"}},
            "status": {"boundVolumeSnapshotContentName": "c", "readyToUse": ready, "restoreSize": "2Gi"}}))
    };
    let content = |driver: &str, uid: &str| -> Arc<VolumeSnapshotContent> {
        object(json!({"metadata": {"name": "c"}, "status": {"snapshotHandle": "9"},
            "spec": {"source": {"volumeHandle": "7"}, "driver": driver, "deletionPolicy": "Delete",
                "sourceVolumeMode": "Filesystem", "volumeSnapshotRef": {"namespace": "ns", "name": "s", "uid": uid}}}))
    };
    let restored = |size: &str, spec: Value, ready: bool, content: &VolumeSnapshotContent| {
        restored_from(&claim(size, spec), &class(), "s", Some(&snapshot(ready)), Some(content), None)
    };
    let good = content("d", "u");
    assert_eq!(restored("2Gi", json!({}), true, &good), Ok("9".to_owned()));
    assert_eq!(restored("2Gi", json!({}), false, &good).unwrap_err(), "snapshot s is not Ready");
    assert_eq!(
        restored("1Gi", json!({}), true, &good).unwrap_err(),
        "requested volume size 1073741824 is less than the size 2147483648 for the source snapshot s"
    );
    let block = restored("2Gi", json!({"volumeMode": "Block"}), true, &good).unwrap_err();
    assert!(block.contains("ns/copy modifies the mode of the source volume"), "{block}");
    let foreign = restored("2Gi", json!({}), true, &content("x", "u")).unwrap_err();
    assert_eq!(foreign, "snapshotcontent c for snapshot s is not handled by CSI driver of StorageClass fast");
    let misbound = restored("2Gi", json!({}), true, &content("d", "x")).unwrap_err();
    assert!(misbound.ends_with("is bound to a different snapshot"), "{misbound}");
}
