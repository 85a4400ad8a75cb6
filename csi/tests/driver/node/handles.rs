//! Handles in the node service: another cluster's handle never reaches a local volume that has the same number.

use super::*;
use crate::controller::cluster::Cluster;

const OTHER: &str = "0b7e3c1a-52d4-4f6e-9a80-c3d2e1f00a17";

fn is_mounted(path: &Path) -> bool {
    sh(&format!("grep -F ' {} ' /proc/self/mountinfo", path.display())).is_ok()
}

fn is_exported(machine: &Machine, volume: u64) -> bool {
    machine.files.exports.lock().unwrap().contains_key(&volume)
}

/// The calls on a staged volume that tear nothing down.
async fn use_all(machine: &Machine, handle: &str, published: &Path) -> [Result<(), Status>; 4] {
    let (volume_id, volume_path) = (handle.to_owned(), published.display().to_string());
    let expand = csi::NodeExpandVolumeRequest { volume_id: volume_id.clone(), volume_path, ..Default::default() };
    let mut space = ReclaimSpaceNodeClient::new(machine.driver.channel.clone());
    [
        machine.publish(handle, "pod/second", ext4(), false).await.map(drop),
        machine.stats(handle, published).await.map(drop),
        machine.node().node_expand_volume(expand).await.map(drop),
        space.node_reclaim_space(NodeReclaimSpaceRequest { volume_id, ..Default::default() }).await.map(drop),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn another_clusters_handle_leaves_the_local_volume_alone_with_or_without_the_metadata_service() {
    let mut cluster = Cluster::start().await;
    let machine = Machine::start_with(vec![cluster.address.clone()]).await;
    let id = cluster.id().await;
    let (ours, foreign) = (format!("{id}-7"), format!("{OTHER}-7"));
    machine.volume(7, 16 << 20);
    refused(machine.stage(&foreign, ext4(), "exclusive").await, Code::NotFound, &[OTHER, &id]);
    assert!(!is_exported(&machine, 7));

    // Both spellings are one volume: it is formatted and mounted once.
    let (one, other) = tokio::join!(machine.stage(7, ext4(), "exclusive"), machine.stage(&ours, ext4(), "exclusive"));
    one.and(other).unwrap();
    let target = machine.publish(&ours, "pod/first", ext4(), false).await.unwrap();
    refused(machine.stage(&foreign, ext4(), "exclusive").await, Code::NotFound, &[OTHER, &id]);
    for outcome in use_all(&machine, &foreign, &target).await {
        refused(outcome, Code::NotFound, &[OTHER, &id]);
    }
    assert!(!machine.path("pod/second").exists());
    machine.volume(8, 16 << 20);
    let raw = || block(Access::SingleNodeWriter);
    machine.stage_at(8, "raw", raw(), "exclusive").await.unwrap();
    let device = machine.publish(8, "pod/device", raw(), false).await.unwrap();

    // A volume that release 0.1.0 staged has no record: the metadata service decides.
    let (record, aside) = (machine.path("csi-staged/7"), machine.path("record"));
    std::fs::rename(&record, &aside).unwrap();
    refused(
        machine.unpublish(&foreign, &target).await,
        Code::FailedPrecondition,
        &[OTHER, &id, "nothing was unmounted"],
    );
    machine.unstage_from(&foreign, "its-own-staging").await.unwrap();
    machine.stats(&ours, &target).await.unwrap();
    std::fs::rename(&aside, &record).unwrap();

    cluster.stop_member().await;
    refused(machine.unpublish(&foreign, &target).await, Code::FailedPrecondition, &[OTHER, &id]);
    refused(machine.unstage(&foreign).await, Code::FailedPrecondition, &[OTHER, &id]);
    refused(machine.unpublish(format!("{OTHER}-8"), &device).await, Code::FailedPrecondition, &[OTHER, &id]);
    // This is how a kubelet cleans up after a stage that was refused.
    machine.unpublish(&foreign, &machine.path("pod/its-own")).await.unwrap();
    machine.unstage_from(&foreign, "its-own-staging").await.unwrap();
    machine.unstage_from(format!("{OTHER}-8"), "its-own-staging").await.unwrap();
    assert!(is_exported(&machine, 7) && is_exported(&machine, 8));
    assert!(is_mounted(&target) && is_mounted(&device) && is_mounted(&machine.path("staging")));

    for outcome in use_all(&machine, &ours, &target).await {
        outcome.unwrap();
    }
    for _ in 0..2 {
        machine.unpublish(&ours, &target).await.unwrap();
        machine.unpublish(7, &machine.path("pod/second")).await.unwrap();
        machine.unstage(&ours).await.unwrap();
        machine.unpublish(format!("{id}-8"), &device).await.unwrap();
        machine.unstage_from(format!("{id}-8"), "raw").await.unwrap();
    }
    assert!(!is_exported(&machine, 7) && !is_exported(&machine, 8) && !is_mounted(&machine.path("staging")));
    assert_eq!(std::fs::read_dir(machine.path("csi-staged")).unwrap().count(), 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_staged_before_a_reinstall_is_torn_down_and_never_taken_for_the_new_one() {
    let mut cluster = Cluster::start().await;
    let machine = Machine::start_with(vec![cluster.address.clone()]).await;
    let old_id = cluster.id().await;
    machine.volume(7, 16 << 20);
    machine.stage(format!("{old_id}-7"), ext4(), "exclusive").await.unwrap();

    cluster.reinstall().await;
    let new = format!("{}-7", cluster.id().await);
    for handle in [&*new, "7"] {
        let staged = machine.stage_at(handle, "new", ext4(), "exclusive").await;
        refused(staged, Code::FailedPrecondition, &[&old_id, "stop the pods"]);
    }
    machine.unstage(format!("{old_id}-7")).await.unwrap();
    assert!(!is_exported(&machine, 7));
    machine.stage_at(&new, "new", ext4(), "exclusive").await.unwrap();
    machine.unstage_from(&new, "new").await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn before_finalize_a_scoped_handle_is_refused_and_no_record_is_written() {
    let cluster = Cluster::start_at(cairn_types::ClusterVersion::FIRST).await;
    let machine = Machine::start_with(vec![cluster.address.clone()]).await;
    machine.volume(7, 16 << 20);
    let early = machine.stage(format!("{}-7", cluster.id().await), ext4(), "exclusive").await;
    refused(early, Code::FailedPrecondition, &["`cairn upgrade finalize`"]);
    machine.stage(7, ext4(), "exclusive").await.unwrap();
    assert!(!machine.path("csi-staged").exists());
    machine.unstage(7).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_metadata_addresses_the_node_relies_on_the_publish_context() {
    let machine = Machine::start().await;
    let stage = async |number: u64, published_in: &str| {
        let request = csi::NodeStageVolumeRequest {
            volume_id: format!("{OTHER}-{number}"),
            publish_context: [("clusterId".to_owned(), published_in.to_owned())].into(),
            staging_target_path: machine.path("staging").display().to_string(),
            volume_capability: Some(ext4()),
            ..Default::default()
        };
        machine.node().node_stage_volume(request).await
    };
    machine.volume(7, 16 << 20);
    refused(stage(7, "").await, Code::FailedPrecondition, &["`--meta`"]);
    refused(stage(8, OTHER).await, Code::NotFound, &["no such volume"]);
    assert!(!machine.path("csi-staged/8").exists(), "a failed stage leaves no record");
    stage(7, OTHER).await.unwrap();
    let third = "ffffffff-52d4-4f6e-9a80-c3d2e1f00a17-7";
    refused(machine.publish(third, "pod/a", ext4(), false).await, Code::NotFound, &[third, OTHER]);
    machine.unstage(format!("{OTHER}-7")).await.unwrap();
    assert!(!is_exported(&machine, 7));
}
