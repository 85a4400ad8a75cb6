//! Handles in the controller's services: those of another cluster, both spellings, and stability across an upgrade.

use cairn_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use cairn_proto::csi_addons::reclaimspace::ControllerReclaimSpaceRequest;
use cairn_proto::csi_addons::reclaimspace::reclaim_space_controller_client::ReclaimSpaceControllerClient;
use cairn_proto::csi_addons::volumegroup;
use cairn_proto::csi_addons::volumegroup::controller_client::ControllerClient as VolumeGroupClient;
use cairn_proto::{csi, meta};
use cairn_types::ClusterVersion;
use csi::group_controller_client::GroupControllerClient;
use csi::snapshot_metadata_client::SnapshotMetadataClient;
use csi::volume_capability::access_mode::Mode as Access;
use tonic::{Code, Status};

use super::cluster::{Cluster, GIB, number, refused, wanted};
use super::existing_clone;
use crate::support::mount;

/// One call with the given request fields; the others are left at their defaults.
macro_rules! call {
    ($client:expr, $method:ident, $request:path { $($field:ident: $value:expr),* $(,)? }) => {{
        type Request = $request;
        #[allow(clippy::needless_update, reason = "some requests have no other fields")]
        let request = Request { $($field: $value.into(),)* ..Default::default() };
        $client.clone().$method(request).await.map(tonic::Response::into_inner)
    }};
}

/// The handles of one object of each kind.
#[derive(Clone, Debug, PartialEq)]
struct Objects {
    volume: String,
    /// A volume without snapshots: reclaiming its space needs no OSD.
    unused: String,
    snapshot: String,
    group: String,
    /// The only snapshot of `group`.
    member: String,
    volume_group: String,
}

impl Objects {
    /// Creates them, or finds them again by name.
    async fn create(cluster: &Cluster, name: &str) -> Self {
        let channel = &cluster.driver.channel;
        let volume = cluster.create(wanted(name, GIB)).await.unwrap().volume_id;
        let snapshot = call!(
            cluster.controller,
            create_snapshot,
            csi::CreateSnapshotRequest { name: name, source_volume_id: &volume }
        );
        let snapshot = snapshot.unwrap().snapshot.unwrap();
        let groups = GroupControllerClient::new(channel.clone());
        let group = call!(
            groups,
            create_volume_group_snapshot,
            csi::CreateVolumeGroupSnapshotRequest { name: name, source_volume_ids: [volume.clone()] }
        );
        let group = group.unwrap().group_snapshot.unwrap();
        let member = &group.snapshots[0];
        assert_eq!([&snapshot.source_volume_id, &member.source_volume_id], [&volume; 2]);
        assert_eq!(member.group_snapshot_id, group.group_snapshot_id);
        let volume_groups = VolumeGroupClient::new(channel.clone());
        let volume_group =
            call!(volume_groups, create_volume_group, volumegroup::CreateVolumeGroupRequest { name: name });
        Self {
            volume,
            unused: cluster.create(wanted(&format!("{name}-unused"), GIB)).await.unwrap().volume_id,
            snapshot: snapshot.snapshot_id,
            member: member.snapshot_id.clone(),
            group: group.group_snapshot_id,
            volume_group: volume_group.unwrap().volume_group.unwrap().volume_group_id,
        }
    }

    fn all(&self) -> [&String; 6] {
        [&self.volume, &self.unused, &self.snapshot, &self.group, &self.member, &self.volume_group]
    }

    /// The same objects, with `prefix` before each number.
    fn spelled(&self, prefix: &str) -> Self {
        let [volume, unused, snapshot, group, member, volume_group] =
            self.all().map(|id| format!("{prefix}{}", number(id)));
        Self { volume, unused, snapshot, group, member, volume_group }
    }
}

type Outcomes = Vec<(&'static str, Result<(), Status>)>;

/// Every call that takes a handle and deletes nothing. Each has one handle of `tried`; any others are of `valid`.
async fn use_all(cluster: &Cluster, tried: &Objects, valid: &Objects) -> Outcomes {
    let Objects { volume, unused, snapshot, group, member, volume_group } = tried;
    let (controller, channel) = (&cluster.controller, &cluster.driver.channel);
    let (groups, metadata) =
        (GroupControllerClient::new(channel.clone()), SnapshotMetadataClient::new(channel.clone()));
    let (volume_groups, space) =
        (VolumeGroupClient::new(channel.clone()), ReclaimSpaceControllerClient::new(channel.clone()));
    let mut outcomes = Outcomes::new();
    macro_rules! record {
        ($client:expr, $method:ident, $($request:tt)*) => {
            outcomes.push((stringify!($method $($request)*), call!($client, $method, $($request)*).map(drop)))
        };
    }
    let of_volume = existing_clone("clone", Source::Volume(VolumeSource { volume_id: volume.clone() }));
    outcomes.push(("clone", cluster.create(of_volume).await.map(drop)));
    let of_snapshot = existing_clone("restored", Source::Snapshot(SnapshotSource { snapshot_id: snapshot.clone() }));
    outcomes.push(("restore", cluster.create(of_snapshot).await.map(drop)));
    outcomes.push(("get", cluster.one(volume).await.map(drop)));
    record!(
        controller,
        validate_volume_capabilities,
        csi::ValidateVolumeCapabilitiesRequest {
            volume_id: volume,
            volume_capabilities: [mount(Access::SingleNodeWriter)]
        }
    );
    record!(
        controller,
        controller_modify_volume,
        csi::ControllerModifyVolumeRequest {
            volume_id: volume,
            mutable_parameters: [("iops".to_owned(), "100".to_owned())]
        }
    );
    record!(controller, create_snapshot, csi::CreateSnapshotRequest { name: "more", source_volume_id: volume });
    record!(controller, get_snapshot, csi::GetSnapshotRequest { snapshot_id: snapshot });
    record!(controller, list_snapshots, csi::ListSnapshotsRequest { snapshot_id: snapshot });
    record!(controller, list_snapshots, csi::ListSnapshotsRequest { source_volume_id: volume });
    record!(
        controller,
        list_snapshots,
        csi::ListSnapshotsRequest { snapshot_id: &valid.snapshot, source_volume_id: volume }
    );
    record!(
        groups,
        create_volume_group_snapshot,
        csi::CreateVolumeGroupSnapshotRequest { name: "more", source_volume_ids: [volume.clone()] }
    );
    record!(
        groups,
        get_volume_group_snapshot,
        csi::GetVolumeGroupSnapshotRequest { group_snapshot_id: group, snapshot_ids: [valid.member.clone()] }
    );
    record!(
        groups,
        get_volume_group_snapshot,
        csi::GetVolumeGroupSnapshotRequest { group_snapshot_id: &valid.group, snapshot_ids: [member.clone()] }
    );
    record!(metadata, get_metadata_allocated, csi::GetMetadataAllocatedRequest { snapshot_id: snapshot });
    record!(
        metadata,
        get_metadata_delta,
        csi::GetMetadataDeltaRequest { base_snapshot_id: snapshot, target_snapshot_id: &valid.member }
    );
    record!(
        metadata,
        get_metadata_delta,
        csi::GetMetadataDeltaRequest { base_snapshot_id: &valid.snapshot, target_snapshot_id: member }
    );
    record!(space, controller_reclaim_space, ControllerReclaimSpaceRequest { volume_id: unused });
    record!(
        volume_groups,
        controller_get_volume_group,
        volumegroup::ControllerGetVolumeGroupRequest { volume_group_id: volume_group }
    );
    record!(
        volume_groups,
        modify_volume_group_membership,
        volumegroup::ModifyVolumeGroupMembershipRequest {
            volume_group_id: &valid.volume_group,
            volume_ids: [volume.clone()]
        }
    );
    record!(
        volume_groups,
        modify_volume_group_membership,
        volumegroup::ModifyVolumeGroupMembershipRequest { volume_group_id: volume_group }
    );
    record!(
        controller,
        controller_expand_volume,
        csi::ControllerExpandVolumeRequest {
            volume_id: volume,
            capacity_range: csi::CapacityRange { required_bytes: 2 * GIB, limit_bytes: 0 }
        }
    );
    outcomes.push(("publish", cluster.publish(volume, "node-1").await.map(drop)));
    outcomes
}

/// Every call that deletes.
async fn delete_all(cluster: &Cluster, tried: &Objects, valid: &Objects) -> Outcomes {
    let channel = &cluster.driver.channel;
    let (groups, volume_groups) =
        (GroupControllerClient::new(channel.clone()), VolumeGroupClient::new(channel.clone()));
    let delete_group = async |group: &String, member: &String| {
        let deleted = call!(
            groups,
            delete_volume_group_snapshot,
            csi::DeleteVolumeGroupSnapshotRequest { group_snapshot_id: group, snapshot_ids: [member.clone()] }
        );
        deleted.map(drop)
    };
    let snapshot =
        call!(cluster.controller, delete_snapshot, csi::DeleteSnapshotRequest { snapshot_id: &tried.snapshot });
    let volume_group = call!(
        volume_groups,
        delete_volume_group,
        volumegroup::DeleteVolumeGroupRequest { volume_group_id: &tried.volume_group }
    );
    vec![
        ("snapshot", snapshot.map(drop)),
        ("group", delete_group(&tried.group, &valid.member).await),
        ("group by its members", delete_group(&valid.group, &tried.member).await),
        ("volume", cluster.delete(&tried.volume).await),
        ("volume group", volume_group.map(drop)),
    ]
}

fn all_refused(outcomes: Outcomes, code: Code, words: &[&str]) {
    for (call, outcome) in outcomes {
        assert_eq!(outcome.as_ref().err().map(Status::code), Some(code), "{call}: {outcome:?}");
        refused(outcome, code, words);
    }
}

fn all_succeeded(outcomes: Outcomes) {
    for (call, outcome) in outcomes {
        assert!(outcome.is_ok(), "{call}: {outcome:?}");
    }
}

/// Everything that the metadata service has about volumes, snapshots and volume groups.
async fn stored(cluster: &Cluster) -> (Vec<meta::Volume>, Vec<meta::Snapshot>, Vec<meta::VolumeGroup>) {
    (
        cluster.client.list_volumes(Default::default()).await.unwrap().volumes,
        cluster.client.list_snapshots(Default::default()).await.unwrap().snapshots,
        cluster.client.list_volume_groups(Default::default()).await.unwrap().groups,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_reinstall_no_call_follows_a_handle_of_the_old_cluster() {
    let mut cluster = Cluster::start().await;
    let (old_id, old) = (cluster.id().await, Objects::create(&cluster, "old").await);
    cluster.reinstall().await;
    let (new_id, new) = (cluster.id().await, Objects::create(&cluster, "new").await);
    assert_eq!(old, old.spelled(&format!("{old_id}-")));
    assert_eq!(new, old.spelled(&format!("{new_id}-")), "the same numbers in another cluster");

    let before = stored(&cluster).await;
    all_refused(use_all(&cluster, &old, &new).await, Code::NotFound, &[&old_id, &new_id, "connect the driver"]);
    let words = [&old_id, &new_id, "nothing was deleted"];
    all_refused(delete_all(&cluster, &old, &new).await, Code::FailedPrecondition, &words);
    refused(cluster.delete(&old.volume).await, Code::FailedPrecondition, &["persistentVolumeReclaimPolicy to Retain"]);
    let volume_groups = VolumeGroupClient::new(cluster.driver.channel.clone());
    let grouped = call!(
        volume_groups,
        create_volume_group,
        volumegroup::CreateVolumeGroupRequest { name: "more", volume_ids: [new.volume.clone(), old.volume.clone()] }
    );
    refused(grouped, Code::NotFound, &[&old_id, &new_id]);
    assert_eq!(stored(&cluster).await, before);

    all_succeeded(use_all(&cluster, &new, &new).await);
    assert_eq!(cluster.publish(&new.volume, "node-1").await.unwrap()["clusterId"], new_id);
    // Now the clones exist, and the volume is published.
    let before = stored(&cluster).await;
    all_refused(use_all(&cluster, &old, &new).await, Code::NotFound, &[&old_id, &new_id]);
    cluster.unpublish(&old.volume, "node-1").await.expect("its VolumeAttachment can go");
    assert_eq!(stored(&cluster).await, before);
    drop(volume_groups);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handles_stay_the_same_across_finalize_and_both_spellings_work() {
    let mut cluster = Cluster::start_at(ClusterVersion::FIRST).await;
    let prefix = format!("{}-", cluster.id().await);
    let old = Objects::create(&cluster, "old").await;
    assert_eq!(old, old.spelled(""));
    let (early, words) = (old.spelled(&prefix), ["`cairn upgrade finalize`"]);
    all_refused(use_all(&cluster, &early, &old).await, Code::FailedPrecondition, &words);
    all_refused(delete_all(&cluster, &early, &old).await, Code::FailedPrecondition, &words);
    let foreign = old.spelled("0b7e3c1a-52d4-4f6e-9a80-c3d2e1f00a17-");
    all_refused(use_all(&cluster, &foreign, &old).await, Code::NotFound, &["belongs to Cairn cluster 0b7e3c1a"]);

    cluster.upgrade().await;
    let new = Objects::create(&cluster, "new").await;
    assert_eq!(new, new.spelled(&prefix));
    assert_eq!(Objects::create(&cluster, "old").await, old, "a repeated request finds the same handles");
    let volumes = call!(cluster.controller, list_volumes, csi::ListVolumesRequest {}).unwrap().entries;
    let mut listed: Vec<String> = volumes.into_iter().map(|entry| entry.volume.unwrap().volume_id).collect();
    listed.sort_by_key(|handle| number(handle));
    assert_eq!(listed, [&*old.volume, &*old.unused, &*new.volume, &*new.unused]);

    // A new snapshot of an old volume has one handle of each form, however the volume was spelled in the request.
    let mixed = call!(
        cluster.controller,
        create_snapshot,
        csi::CreateSnapshotRequest { name: "mixed", source_volume_id: &early.volume }
    );
    let mixed = mixed.unwrap().snapshot.unwrap();
    assert!(mixed.snapshot_id.starts_with(&prefix) && mixed.source_volume_id == old.volume, "{mixed:?}");
    for source in [&old.volume, &early.volume] {
        let page = call!(cluster.controller, list_snapshots, csi::ListSnapshotsRequest { source_volume_id: source });
        let listed: Vec<_> =
            page.unwrap().entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id).collect();
        assert_eq!(listed, [&*old.snapshot, &*old.member, &*mixed.snapshot_id]);
    }

    for spelling in [&early, &old] {
        all_succeeded(use_all(&cluster, spelling, &old).await);
        assert_eq!(cluster.one(&spelling.volume).await.unwrap().volume.unwrap().volume_id, old.volume);
    }
    cluster.unpublish(&early.volume, "node-1").await.unwrap();
    all_succeeded(delete_all(&cluster, &early, &old).await);
    all_succeeded(delete_all(&cluster, &new.spelled(""), &new).await);
    let (volumes, snapshots, volume_groups) = stored(&cluster).await;
    let mut names: Vec<&str> = volumes.iter().map(|volume| &*volume.name).collect();
    names.sort_unstable();
    assert_eq!(names, ["clone", "new-unused", "old-unused", "restored"]);
    let deleted = [&old.snapshot, &old.member, &new.snapshot, &new.member].map(|handle| number(handle));
    assert!(volume_groups.is_empty() && snapshots.iter().all(|snapshot| !deleted.contains(&snapshot.id)));
    cluster.stop().await;
}
