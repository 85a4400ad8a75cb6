//! The public API of `cairn-meta-client`, used as a program outside this repository uses it. The test is that this
//! file compiles. Add new public items here; never change or remove a line, because users rely on each.

#![expect(dead_code, reason = "the functions are only type-checked")]

use std::error::Error;
use std::sync::Arc;

use cairn_meta_client::{MapWatch, MetaClient, MetaError};
use cairn_proto::meta;
use cairn_types::map::ClusterMap;
use cairn_types::{ConfVersion, Epoch, Generation, Incarnation, OsdId, PgId, SnapId, VolumeId};
use tonic::{Code, Status, Streaming};

/// An argument of exactly this type.
fn a<T>() -> T {
    unreachable!("never called")
}

/// Accepts a future that can be spawned and has exactly this result.
fn gives<T>(_: impl Future<Output = Result<T, MetaError>> + Send) {}

fn traits() -> (impl Clone + Send + Sync, impl Clone + Eq + Error + From<Status> + Send + Sync) {
    (a::<MetaClient>(), a::<MetaError>())
}

fn client(client: &MetaClient) {
    let _: Result<MetaClient, MetaError> = MetaClient::new::<&str>(a::<&[&str]>());
    let _: Result<MetaClient, MetaError> = MetaClient::new(a::<&[String]>());
    let _: fn(&MetaClient, &str) -> MetaClient = MetaClient::with_request_id;
    let _: fn(&MetaClient) -> MetaClient = MetaClient::with_own_session;
    let _: fn(&MetaClient) -> MapWatch = MetaClient::watch_map;
    let _: tokio::sync::watch::Receiver<Arc<ClusterMap>> = a::<MapWatch>();
    gives::<ClusterMap>(client.map_once());
    gives::<Streaming<meta::BackupPiece>>(client.backup());
    gives::<meta::Volume>(client.volume(a::<VolumeId>()));
    gives::<()>(client.end_session(a::<VolumeId>(), a::<Generation>()));
    gives::<(Epoch, bool)>(client.osd_is_down(
        a::<Option<OsdId>>(),
        a::<OsdId>(),
        a::<Incarnation>(),
        a::<meta::DownEvidence>(),
    ));
    gives::<()>(client.purged(
        a::<(OsdId, Incarnation)>(),
        a::<(VolumeId, PgId)>(),
        a::<&[SnapId]>(),
        a::<ConfVersion>(),
    ));
}

fn calls(client: &MetaClient) {
    gives::<meta::AttachReply>(client.attach(a::<meta::AttachRequest>()));
    gives::<meta::ChangeMemberReply>(client.change_member(a::<meta::ChangeMemberRequest>()));
    gives::<meta::ChangeNetworkFencesReply>(client.change_network_fences(a::<meta::ChangeNetworkFencesRequest>()));
    gives::<meta::ChangePgsReply>(client.change_pgs(a::<meta::ChangePgsRequest>()));
    gives::<meta::ChangePlacementReply>(client.change_placement(a::<meta::ChangePlacementRequest>()));
    gives::<meta::ChangePoolReply>(client.change_pool(a::<meta::ChangePoolRequest>()));
    gives::<meta::ChangeSettingsReply>(client.change_settings(a::<meta::ChangeSettingsRequest>()));
    gives::<meta::ChangeVolumeReply>(client.change_volume(a::<meta::ChangeVolumeRequest>()));
    gives::<meta::ChangeVolumeGroupReply>(client.change_volume_group(a::<meta::ChangeVolumeGroupRequest>()));
    gives::<meta::CreatePoolReply>(client.create_pool(a::<meta::CreatePoolRequest>()));
    gives::<meta::CreateSnapshotReply>(client.create_snapshot(a::<meta::CreateSnapshotRequest>()));
    gives::<meta::CreateSnapshotGroupReply>(client.create_snapshot_group(a::<meta::CreateSnapshotGroupRequest>()));
    gives::<meta::CreateVolumeReply>(client.create_volume(a::<meta::CreateVolumeRequest>()));
    gives::<meta::CreateVolumeGroupReply>(client.create_volume_group(a::<meta::CreateVolumeGroupRequest>()));
    gives::<meta::DeleteSnapshotReply>(client.delete_snapshot(a::<meta::DeleteSnapshotRequest>()));
    gives::<meta::DeleteSnapshotGroupReply>(client.delete_snapshot_group(a::<meta::DeleteSnapshotGroupRequest>()));
    gives::<meta::DeleteVolumeReply>(client.delete_volume(a::<meta::DeleteVolumeRequest>()));
    gives::<meta::DeleteVolumeGroupReply>(client.delete_volume_group(a::<meta::DeleteVolumeGroupRequest>()));
    gives::<meta::DetachReply>(client.detach(a::<meta::DetachRequest>()));
    gives::<meta::EnterPoolReply>(client.enter_pool(a::<meta::EnterPoolRequest>()));
    gives::<meta::GetSnapshotReply>(client.get_snapshot(a::<meta::GetSnapshotRequest>()));
    gives::<meta::GetSnapshotGroupReply>(client.get_snapshot_group(a::<meta::GetSnapshotGroupRequest>()));
    gives::<meta::GetVolumeReply>(client.get_volume(a::<meta::GetVolumeRequest>()));
    gives::<meta::GetVolumeGroupReply>(client.get_volume_group(a::<meta::GetVolumeGroupRequest>()));
    gives::<meta::HealthReply>(client.health(a::<meta::HealthRequest>()));
    gives::<meta::ListNetworkFencesReply>(client.list_network_fences(a::<meta::ListNetworkFencesRequest>()));
    gives::<meta::ListNodesReply>(client.list_nodes(a::<meta::ListNodesRequest>()));
    gives::<meta::ListPgsReply>(client.list_pgs(a::<meta::ListPgsRequest>()));
    gives::<meta::ListPoolsReply>(client.list_pools(a::<meta::ListPoolsRequest>()));
    gives::<meta::ListSnapshotGroupsReply>(client.list_snapshot_groups(a::<meta::ListSnapshotGroupsRequest>()));
    gives::<meta::ListSnapshotsReply>(client.list_snapshots(a::<meta::ListSnapshotsRequest>()));
    gives::<meta::ListVolumeGroupsReply>(client.list_volume_groups(a::<meta::ListVolumeGroupsRequest>()));
    gives::<meta::ListVolumesReply>(client.list_volumes(a::<meta::ListVolumesRequest>()));
    gives::<meta::MoveVolumeReply>(client.move_volume(a::<meta::MoveVolumeRequest>()));
    gives::<meta::MuteHealthReply>(client.mute_health(a::<meta::MuteHealthRequest>()));
    gives::<meta::OrderScrubReply>(client.order_scrub(a::<meta::OrderScrubRequest>()));
    gives::<meta::PublishVolumeReply>(client.publish_volume(a::<meta::PublishVolumeRequest>()));
    gives::<meta::PurgeOrphansReply>(client.purge_orphans(a::<meta::PurgeOrphansRequest>()));
    gives::<meta::PurgeTrashReply>(client.purge_trash(a::<meta::PurgeTrashRequest>()));
    gives::<meta::RegisterNodeReply>(client.register_node(a::<meta::RegisterNodeRequest>()));
    gives::<meta::RegisterOsdReply>(client.register_osd(a::<meta::RegisterOsdRequest>()));
    gives::<meta::ReleaseParentsReply>(client.release_parents(a::<meta::ReleaseParentsRequest>()));
    gives::<meta::ReportDownReply>(client.report_down(a::<meta::ReportDownRequest>()));
    gives::<meta::ReportDrainedReply>(client.report_drained(a::<meta::ReportDrainedRequest>()));
    gives::<meta::ReportOsdReply>(client.report_osd(a::<meta::ReportOsdRequest>()));
    gives::<meta::ReportPurgedReply>(client.report_purged(a::<meta::ReportPurgedRequest>()));
    gives::<meta::ReportScrubReply>(client.report_scrub(a::<meta::ReportScrubRequest>()));
    gives::<meta::ResizeVolumeReply>(client.resize_volume(a::<meta::ResizeVolumeRequest>()));
    gives::<meta::ScheduleScrubsReply>(client.schedule_scrubs(a::<meta::ScheduleScrubsRequest>()));
    gives::<meta::StatusReply>(client.status(a::<meta::StatusRequest>()));
    gives::<meta::UndeleteVolumeReply>(client.undelete_volume(a::<meta::UndeleteVolumeRequest>()));
    gives::<meta::UnpublishVolumeReply>(client.unpublish_volume(a::<meta::UnpublishVolumeRequest>()));
}

fn extensions(client: &MetaClient) {
    gives::<meta::VolumeKeys>(client.volume_keys(a::<VolumeId>()));
    gives::<meta::ListVolumeKeysReply>(client.list_volume_keys(a::<meta::ListVolumeKeysRequest>()));
    gives::<meta::RewrapVolumeKeysReply>(client.rewrap_volume_keys(a::<meta::RewrapVolumeKeysRequest>()));
    gives::<meta::EnterPoolReply>(client.rekey_volume(a::<meta::RekeyVolumeRequest>()));
    gives::<meta::CreateVolumeReply>(client.create_volume_v2(a::<meta::CreateVolumeV2Request>()));
    gives::<meta::ChangeVolumeReply>(client.set_sector_size(a::<meta::SetSectorSizeRequest>()));
    gives::<meta::CreateSnapshotReply>(client.create_snapshot_v2(a::<meta::CreateSnapshotV2Request>()));
    gives::<meta::CreateSnapshotGroupReply>(client.create_snapshot_group_v2(a::<meta::CreateSnapshotGroupV2Request>()));
    gives::<meta::ReportFreezeReply>(client.report_freeze(a::<meta::ReportFreezeRequest>()));
    gives::<meta::GrowOsdReply>(client.grow_osd(a::<meta::GrowOsdRequest>()));
    let _: fn(meta::ConditionKind, &str, &str) = cairn_meta_client::conditions::raise;
    let _: fn(meta::ConditionKind, &str) = cairn_meta_client::conditions::clear;
    let _: Vec<meta::Condition> = cairn_meta_client::conditions::current();
}

/// Programs list every field of a request, so these never gain one.
fn requests() -> impl Sized {
    (
        meta::CreateVolumeRequest {
            mutation: None,
            name: a(),
            pool: a(),
            size: a(),
            labels: a(),
            source: None,
            retention_s: None,
            limits: None,
        },
        meta::CreateSnapshotRequest { mutation: None, name: a(), volume: None, labels: a() },
        meta::CreateSnapshotGroupRequest { mutation: None, name: a(), volumes: a(), labels: a(), volume_group: None },
    )
}

fn errors() -> [MetaError; 4] {
    let _: fn(&MetaError) -> Code = MetaError::code;
    let _: fn(&MetaError) -> &str = MetaError::remedy;
    let _: [fn(&MetaError) -> bool; 3] = [MetaError::is_quota_exceeded, MetaError::is_decided, MetaError::is_not_found];
    [
        MetaError::Unreachable { endpoints: a::<String>(), waited_ms: a::<u64>(), last: a::<String>() },
        MetaError::Refused { code: a::<Code>(), message: a::<String>(), remedy: a::<String>(), reason: a::<String>() },
        MetaError::BadEndpoint(a::<String>()),
        MetaError::Unreadable(a::<String>()),
    ]
}

fn activity(client: &MetaClient) {
    gives::<meta::GetActivityReply>(client.activity());
    cairn_meta_client::offer_activity(a::<meta::ActivityReport>);
}
