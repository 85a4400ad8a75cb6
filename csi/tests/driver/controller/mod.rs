//! Tests of the controller service over its socket, with a real metadata member and three registered OSDs.

mod addons;
pub(crate) mod cluster;
mod copies;
mod handles;
mod topology;

use std::collections::HashMap;
use std::time::Duration;

use crate::support::{Driver, block, filesystem, mount};
use cairn_csi::Mode;
use cairn_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use cairn_proto::{csi, meta};
use cluster::{Cluster, GIB, number, refused, wanted};
use csi::group_controller_client::GroupControllerClient;
use csi::identity_client::IdentityClient;
use csi::plugin_capability::{self, service};
use csi::snapshot_metadata_client::SnapshotMetadataClient;
use csi::volume_capability::access_mode::Mode as Access;
use tonic::{Code, Status};

fn with(name: &str, value: &str) -> csi::CreateVolumeRequest {
    let parameters = [(name.to_owned(), value.to_owned())].into();
    csi::CreateVolumeRequest { parameters, ..wanted("bad", GIB) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_lives_and_every_call_may_come_twice() {
    let cluster = Cluster::start().await;
    let (one, other) = tokio::join!(cluster.create(wanted("pvc-1", GIB)), cluster.create(wanted("pvc-1", GIB)));
    let volume = one.unwrap();
    assert_eq!(volume, other.unwrap(), "the same name is the same volume");
    assert_eq!(volume.capacity_bytes, GIB);
    let id = volume.volume_id.as_str();
    let range = csi::CapacityRange { required_bytes: GIB / 2, limit_bytes: 2 * GIB };
    let looser = csi::CreateVolumeRequest { capacity_range: Some(range), ..wanted("pvc-1", 0) };
    assert_eq!(cluster.create(looser).await.unwrap().volume_id, id, "what there is fits the range");
    refused(cluster.create(wanted("pvc-1", 2 * GIB)).await, Code::AlreadyExists, &["pvc-1", "1073741824 bytes"]);
    let longest = "n".repeat(128);
    cluster.create(wanted(&longest, GIB)).await.unwrap();

    for _ in 0..2 {
        assert_eq!(cluster.publish(id, "node-1").await.unwrap()["attachMode"], "exclusive");
    }
    refused(cluster.publish(id, "node-2").await, Code::FailedPrecondition, &["node-1", "unpublish it"]);
    refused(cluster.publish(id, "node-9").await, Code::NotFound, &["node-9", "cairn attach"]);
    refused(cluster.publish("999", "node-1").await, Code::NotFound, &["999"]);
    refused(cluster.delete(id).await, Code::FailedPrecondition, &["published to node `node-1`"]);

    let list = csi::ListVolumesRequest { max_entries: 1, ..Default::default() };
    let page = cluster.controller.clone().list_volumes(list).await.unwrap().into_inner();
    assert_eq!(page.entries[0].status.as_ref().unwrap().published_node_ids, ["node-1"]);
    let listed = page.entries[0].status.clone().unwrap().volume_condition.unwrap();
    assert!(!listed.abnormal && listed.message.contains("the pool `default` serve I/O"), "{}", listed.message);
    let one = cluster.one(id).await.unwrap();
    let status = one.status.unwrap();
    assert_eq!((one.volume.unwrap(), status.published_node_ids), (volume.clone(), vec!["node-1".to_owned()]));
    assert_eq!(status.volume_condition, Some(listed));
    refused(cluster.one("999").await, Code::NotFound, &["999"]);
    refused(cluster.one("").await, Code::InvalidArgument, &["volume_id"]);
    let list = csi::ListVolumesRequest { max_entries: 1, starting_token: page.next_token };
    let rest = cluster.controller.clone().list_volumes(list).await.unwrap().into_inner();
    assert_eq!((rest.entries.len(), rest.next_token.as_str()), (1, ""));
    let list = csi::ListVolumesRequest { starting_token: "nonsense".into(), ..Default::default() };
    refused(cluster.controller.clone().list_volumes(list).await, Code::Aborted, &["nonsense"]);

    // Two of three OSDs die: fewer copies than a group needs to go on.
    for (osd, incarnation) in &cluster.osds[1..] {
        let request = meta::ReportDownRequest {
            osd: *osd,
            incarnation: *incarnation,
            evidence: meta::DownEvidence::Exited.into(),
            ..Default::default()
        };
        assert!(cluster.client.report_down(request).await.unwrap().applied);
    }
    let condition = cluster.one(id).await.unwrap().status.unwrap().volume_condition.unwrap();
    assert!(condition.abnormal && condition.message.contains("serve no I/O"), "{}", condition.message);

    for _ in 0..2 {
        cluster.unpublish(id, "node-1").await.unwrap();
        cluster.unpublish(id, "node-9").await.unwrap();
    }
    for _ in 0..2 {
        cluster.delete(id).await.unwrap();
    }
    cluster.delete("never-given-out").await.unwrap();
    cluster.unpublish(id, "node-1").await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_is_refused_with_cause_and_remedy() {
    let cluster = Cluster::start().await;
    let create = |request| cluster.create(request);
    refused(create(wanted("", GIB)).await, Code::InvalidArgument, &["name"]);
    refused(create(wanted(&"n".repeat(129), GIB)).await, Code::InvalidArgument, &["128"]);
    let none = csi::CreateVolumeRequest { volume_capabilities: Vec::new(), ..wanted("bad", GIB) };
    refused(create(none).await, Code::InvalidArgument, &["no volume capability"]);
    refused(create(with("repicas", "3")).await, Code::InvalidArgument, &["repicas", "pool, replicas, failureDomain"]);
    refused(create(with("pool", "gold")).await, Code::InvalidArgument, &["gold", "`default` (3 replicas"]);
    refused(create(with("replicas", "2")).await, Code::InvalidArgument, &["2 replicas", "add hosts"]);
    refused(
        create(with("failureDomain", "host")).await,
        Code::InvalidArgument,
        &["on different hosts", "OSDs on 1 host", "failureDomain: osd"],
    );
    refused(create(wanted("bad", 1 << 45)).await, Code::OutOfRange, &["free", "bytes", "add OSDs"]);
    let shared = csi::CreateVolumeRequest {
        volume_capabilities: vec![mount(Access::MultiNodeMultiWriter)],
        ..wanted("bad", GIB)
    };
    refused(create(shared).await, Code::InvalidArgument, &["ReadWriteMany", "use ReadWriteOnce"]);
    let raw = csi::CreateVolumeRequest {
        volume_capabilities: vec![block(Access::MultiNodeMultiWriter)],
        ..wanted("raw", GIB)
    };
    create(raw).await.unwrap();
    let small = csi::CreateVolumeRequest {
        volume_capabilities: vec![filesystem("xfs", Access::SingleNodeWriter)],
        ..wanted("xfs", 1 << 20)
    };
    assert_eq!(create(small).await.unwrap().capacity_bytes, 300 << 20, "the least that xfs takes");
    let volume =
        cluster.create(csi::CreateVolumeRequest { name: "good".into(), ..with("replicas", "3") }).await.unwrap();

    let expand = |bytes: i64, limit: i64| {
        let range = csi::CapacityRange { required_bytes: bytes, limit_bytes: limit };
        let request = csi::ControllerExpandVolumeRequest {
            volume_id: volume.volume_id.clone(),
            capacity_range: Some(range),
            ..Default::default()
        };
        let mut controller = cluster.controller.clone();
        async move { controller.controller_expand_volume(request).await.map(tonic::Response::into_inner) }
    };
    let grown = expand(2 * GIB, 0).await.unwrap();
    assert_eq!((grown.capacity_bytes, grown.node_expansion_required), (2 * GIB, true));
    assert_eq!(expand(GIB, 0).await.unwrap().capacity_bytes, 2 * GIB, "already larger");
    refused(expand(0, GIB).await, Code::OutOfRange, &["cannot shrink"]);
    refused(expand(1 << 45, 0).await, Code::OutOfRange, &["free"]);

    let validate = |volume_id: &str, capability| {
        let request = csi::ValidateVolumeCapabilitiesRequest {
            volume_id: volume_id.into(),
            volume_capabilities: vec![capability],
            ..Default::default()
        };
        let mut controller = cluster.controller.clone();
        async move { controller.validate_volume_capabilities(request).await.map(tonic::Response::into_inner) }
    };
    let id = volume.volume_id.as_str();
    assert!(validate(id, mount(Access::SingleNodeWriter)).await.unwrap().confirmed.is_some());
    let denied = validate(id, mount(Access::MultiNodeMultiWriter)).await.unwrap();
    assert!(denied.confirmed.is_none() && denied.message.contains("ReadWriteMany"));
    refused(validate("77", mount(Access::SingleNodeWriter)).await, Code::NotFound, &["77"]);
    let nameless = cluster.controller.clone().create_snapshot(csi::CreateSnapshotRequest::default()).await;
    refused(nameless, Code::InvalidArgument, &["name"]);
    let capacity = cluster.controller.clone().get_capacity(csi::GetCapacityRequest::default()).await.unwrap();
    assert!((GIB..11 * GIB).contains(&capacity.into_inner().available_capacity));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_volume_with_a_retention_stays_in_the_trash_and_its_name_is_free() {
    let cluster = Cluster::start().await;
    let kept = || {
        let parameters = [("deleteRetention".to_owned(), "24h".to_owned())].into();
        csi::CreateVolumeRequest { parameters, ..wanted("pvc-1", GIB) }
    };
    let first = cluster.create(kept()).await.unwrap();
    refused(cluster.create(wanted("pvc-1", GIB)).await, Code::AlreadyExists, &["a different delete retention"]);
    for _ in 0..2 {
        cluster.delete(&first.volume_id).await.unwrap();
    }
    refused(cluster.one(&first.volume_id).await, Code::NotFound, &[&first.volume_id]);
    refused(cluster.publish(&first.volume_id, "node-1").await, Code::NotFound, &["in the trash", "undelete"]);
    let second = cluster.create(kept()).await.unwrap();
    assert_ne!(second.volume_id, first.volume_id, "another volume");
    let list = meta::ListVolumesRequest { trash: true, ..Default::default() };
    let trash = cluster.client.list_volumes(list).await.unwrap().volumes;
    assert_eq!(trash.iter().map(|volume| volume.id).collect::<Vec<_>>(), [number(&first.volume_id)]);
    let listed = cluster.controller.clone().list_volumes(csi::ListVolumesRequest::default()).await.unwrap();
    assert_eq!(listed.into_inner().entries.len(), 1, "what is in the trash is no volume");
    refused(cluster.create(with("deleteRetention", "soon")).await, Code::InvalidArgument, &["deleteRetention", "24h"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_pool_or_a_node_may_have_no_more_of_is_exhausted() {
    let cluster = Cluster::start().await;
    let rules = |quota, max_volumes| {
        let (quota, max_volumes) = (Some(quota), Some(max_volumes));
        meta::ChangePoolRequest { pool: "default".into(), quota, max_volumes, ..Default::default() }
    };
    let capacity = async || {
        let reply = cluster.controller.clone().get_capacity(csi::GetCapacityRequest::default()).await.unwrap();
        reply.into_inner().available_capacity
    };
    cluster.client.change_pool(rules(3 << 30, 0)).await.unwrap();
    assert_eq!(capacity().await, 3 * GIB);
    let volume = cluster.create(wanted("one", 2 * GIB)).await.unwrap();
    assert_eq!(capacity().await, GIB);
    refused(cluster.create(wanted("two", 2 * GIB)).await, Code::ResourceExhausted, &["quota of 3 GiB", "--quota"]);
    let expand = csi::ControllerExpandVolumeRequest {
        volume_id: volume.volume_id.clone(),
        capacity_range: Some(csi::CapacityRange { required_bytes: 4 * GIB, limit_bytes: 0 }),
        ..Default::default()
    };
    let grown = cluster.controller.clone().controller_expand_volume(expand).await;
    refused(grown, Code::ResourceExhausted, &["would grow by 2 GiB", "quota"]);
    cluster.client.change_pool(rules(0, 1)).await.unwrap();
    assert_eq!(capacity().await, 0);
    refused(
        cluster.create(wanted("two", GIB)).await,
        Code::ResourceExhausted,
        &["may have 1 volumes", "--max-volumes"],
    );
    cluster.client.change_pool(rules(0, 0)).await.unwrap();

    let other = cluster.create(wanted("two", GIB)).await.unwrap();
    let node = meta::RegisterNodeRequest { name: "node-1".into(), max_volumes: 1, ..Default::default() };
    cluster.client.register_node(node).await.unwrap();
    cluster.publish(&volume.volume_id, "node-1").await.unwrap();
    cluster.publish(&volume.volume_id, "node-1").await.unwrap();
    let words = &["`node-1` has 1 volumes", "another node"];
    refused(cluster.publish(&other.volume_id, "node-1").await, Code::ResourceExhausted, words);
    cluster.publish(&other.volume_id, "node-2").await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_are_set_at_the_beginning_and_changed_later() {
    let cluster = Cluster::start().await;
    let mutable = |pairs: &[(&str, &str)]| {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<HashMap<_, _>>()
    };
    let limited = || {
        let mutable_parameters = mutable(&[("iops", "100"), ("bandwidth", "50Mi")]);
        csi::CreateVolumeRequest { mutable_parameters, ..wanted("pvc-1", GIB) }
    };
    let volume = cluster.create(limited()).await.unwrap();
    assert_eq!(cluster.create(limited()).await.unwrap(), volume);
    refused(cluster.create(wanted("pvc-1", GIB)).await, Code::AlreadyExists, &["it has different limits"]);
    let limits = async || {
        let by = Some(meta::volume_ref::By::Name("pvc-1".into()));
        let request = meta::GetVolumeRequest { volume: Some(meta::VolumeRef { by }) };
        let limits = cluster.client.get_volume(request).await.unwrap().volume.unwrap().limits.unwrap_or_default();
        (limits.iops, limits.bandwidth, limits.burst_s)
    };
    assert_eq!(limits().await, (100, 50 << 20, 0));
    let modify = |volume_id: &str, pairs: &[(&str, &str)]| {
        let (volume_id, mutable_parameters) = (volume_id.to_owned(), mutable(pairs));
        let request = csi::ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() };
        let mut controller = cluster.controller.clone();
        async move { controller.controller_modify_volume(request).await.map(drop) }
    };
    let id = volume.volume_id.as_str();
    for _ in 0..2 {
        modify(id, &[("iops", "200"), ("burst", "5")]).await.unwrap();
        assert_eq!(limits().await, (200, 50 << 20, 5), "what is not named stays");
    }
    refused(
        modify(id, &[("iops", "200"), ("size", "1")]).await,
        Code::InvalidArgument,
        &["size", "iops, bandwidth, burst"],
    );
    refused(modify(id, &[("bandwidth", "1k")]).await, Code::InvalidArgument, &["1000 bytes a second", "1 MiB"]);
    refused(modify("999", &[("iops", "1")]).await, Code::NotFound, &["999"]);
    refused(modify("", &[("iops", "1")]).await, Code::InvalidArgument, &["volume_id"]);
    modify(id, &[("iops", "none"), ("bandwidth", "none"), ("burst", "0")]).await.unwrap();
    assert_eq!(limits().await, (0, 0, 0));

    // It can move to another pool. It was never attached, so the move completes at once.
    let (name, failure_domain) = ("fast".to_owned(), "osd".to_owned());
    let pool = Some(meta::Pool { name, size: 3, min_size: 2, failure_domain, ..Default::default() });
    cluster.client.create_pool(meta::CreatePoolRequest { pool, ..Default::default() }).await.unwrap();
    refused(
        modify(id, &[("replicas", "2"), ("iops", "9")]).await,
        Code::InvalidArgument,
        &["2 replicas", "pool create"],
    );
    refused(modify(id, &[("deviceClass", "nvme")]).await, Code::InvalidArgument, &["--device-class nvme"]);
    assert_eq!(limits().await, (0, 0, 0), "what is refused changes nothing");
    refused(modify(id, &[("pool", "none")]).await, Code::InvalidArgument, &["there is no pool `none`"]);
    for _ in 0..2 {
        modify(id, &[("pool", "fast")]).await.unwrap();
        let found = cluster.one(id).await.unwrap().volume.unwrap();
        assert_eq!((found.volume_id.as_str(), found.volume_context["pool"].as_str()), (id, "fast"));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_driver_says_who_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let driver = Driver::start(dir.path(), Mode::Controller, vec!["127.0.0.1:1".into()]).await;
    let mut identity = IdentityClient::new(driver.channel.clone());
    let info = identity.get_plugin_info(csi::GetPluginInfoRequest {}).await.unwrap().into_inner();
    assert_eq!(info.name, "csi.cairn.dev");
    assert_eq!(identity.probe(csi::ProbeRequest {}).await.unwrap().into_inner().ready, Some(true));
    let services = identity.get_plugin_capabilities(csi::GetPluginCapabilitiesRequest {}).await.unwrap();
    let kinds = services.into_inner().capabilities.into_iter().filter_map(|able| match able.r#type {
        Some(plugin_capability::Type::Service(service)) => Some(service.r#type()),
        _ => None,
    });
    assert!(kinds.eq([
        service::Type::ControllerService,
        service::Type::VolumeAccessibilityConstraints,
        service::Type::GroupControllerService,
        service::Type::SnapshotMetadataService
    ]));
    drop(identity);
    driver.stop().await;
    assert!(!dir.path().join("csi/csi.sock").exists());
}

/// A volume that is made of something.
fn existing_clone(name: &str, source: Source) -> csi::CreateVolumeRequest {
    let source = csi::VolumeContentSource { r#type: Some(source) };
    csi::CreateVolumeRequest { volume_content_source: Some(source), ..wanted(name, GIB) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_found_again_and_goes_whole() {
    let cluster = Cluster::start().await;
    let mut volumes = Vec::new();
    for name in ["one", "two", "three"] {
        volumes.push(cluster.create(wanted(name, GIB)).await.unwrap().volume_id);
    }
    let mut groups = GroupControllerClient::new(cluster.driver.channel.clone());
    let create = |name: &str, volumes: &[String]| {
        let (name, source_volume_ids) = (name.to_owned(), volumes.to_vec());
        let request = csi::CreateVolumeGroupSnapshotRequest { name, source_volume_ids, ..Default::default() };
        let mut groups = groups.clone();
        async move {
            let reply = groups.create_volume_group_snapshot(request).await?;
            Ok::<_, Status>(reply.into_inner().group_snapshot.unwrap())
        }
    };
    let group = create("first", &volumes[..2]).await.unwrap();
    assert!(group.ready_to_use && group.snapshots.len() == 2 && group.creation_time.is_some());
    assert!(group.snapshots.iter().all(|snapshot| snapshot.group_snapshot_id == group.group_snapshot_id));
    let sources: Vec<&str> = group.snapshots.iter().map(|snapshot| snapshot.source_volume_id.as_str()).collect();
    assert_eq!(sources, [&volumes[0], &volumes[1]]);
    let turned: Vec<String> = volumes[..2].iter().rev().cloned().collect();
    assert_eq!(create("first", &turned).await.unwrap(), group, "the same name is the same group");
    refused(create("first", &volumes[1..]).await, Code::AlreadyExists, &["first", "one", "two"]);
    refused(create("second", &[]).await, Code::InvalidArgument, &["source_volume_ids"]);
    refused(create("second", &["77".to_owned()]).await, Code::NotFound, &["77"]);
    refused(create("", &volumes).await, Code::InvalidArgument, &["name"]);
    // The longest name that the specification has.
    let long = create(&"n".repeat(128), &volumes).await.unwrap();
    assert_eq!(create(&"n".repeat(128), &volumes).await.unwrap(), long);

    // A snapshot of a group is a snapshot, but for its end.
    let member = group.snapshots[0].clone();
    let mut controller = cluster.controller.clone();
    let asked = csi::GetSnapshotRequest { snapshot_id: member.snapshot_id.clone(), ..Default::default() };
    assert_eq!(controller.get_snapshot(asked).await.unwrap().into_inner().snapshot, Some(member.clone()));
    let alone = csi::DeleteSnapshotRequest { snapshot_id: member.snapshot_id.clone(), ..Default::default() };
    refused(controller.delete_snapshot(alone.clone()).await, Code::InvalidArgument, &["group"]);
    let source = Source::Snapshot(SnapshotSource { snapshot_id: member.snapshot_id.clone() });
    cluster.create(existing_clone("restored", source)).await.unwrap();

    let ids: Vec<String> = group.snapshots.iter().rev().map(|snapshot| snapshot.snapshot_id.clone()).collect();
    let get = |group: &str, ids: &[String]| csi::GetVolumeGroupSnapshotRequest {
        group_snapshot_id: group.to_owned(),
        snapshot_ids: ids.to_vec(),
        ..Default::default()
    };
    let found = groups.get_volume_group_snapshot(get(&group.group_snapshot_id, &ids)).await.unwrap();
    assert_eq!(found.into_inner().group_snapshot, Some(group.clone()));
    let fewer = groups.get_volume_group_snapshot(get(&group.group_snapshot_id, &ids[1..])).await;
    refused(fewer, Code::InvalidArgument, &["snapshot_ids", &ids[0]]);
    refused(groups.get_volume_group_snapshot(get("fake", &[])).await, Code::NotFound, &["fake"]);
    refused(groups.get_volume_group_snapshot(get("", &[])).await, Code::InvalidArgument, &["group_snapshot_id"]);
    let delete = |group: &str, ids: &[String]| csi::DeleteVolumeGroupSnapshotRequest {
        group_snapshot_id: group.to_owned(),
        snapshot_ids: ids.to_vec(),
        ..Default::default()
    };
    let other = groups.delete_volume_group_snapshot(delete(&group.group_snapshot_id, &["77".to_owned()])).await;
    refused(other, Code::InvalidArgument, &["snapshot_ids"]);
    for _ in 0..2 {
        groups.delete_volume_group_snapshot(delete(&group.group_snapshot_id, &ids)).await.unwrap();
    }
    groups.delete_volume_group_snapshot(delete("fake", &[])).await.unwrap();
    controller.delete_snapshot(alone).await.expect("it went with its group");
    refused(groups.get_volume_group_snapshot(get(&group.group_snapshot_id, &ids)).await, Code::NotFound, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_may_be_asked_for_again_when_its_source_is_gone() {
    let cluster = Cluster::start().await;
    let volume = cluster.create(wanted("source", GIB)).await.unwrap().volume_id;
    let take = |name: &str, volume: &str| {
        let (name, source_volume_id) = (name.to_owned(), volume.to_owned());
        let request = csi::CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
        let mut controller = cluster.controller.clone();
        async move { controller.create_snapshot(request).await.map(|reply| reply.into_inner().snapshot.unwrap()) }
    };
    let list = |request: csi::ListSnapshotsRequest| {
        let mut controller = cluster.controller.clone();
        async move { controller.list_snapshots(request).await.unwrap().into_inner() }
    };
    let snapshot = take("first", &volume).await.unwrap();
    assert!(snapshot.ready_to_use && snapshot.size_bytes == GIB && snapshot.source_volume_id == volume);
    assert_eq!(take("first", &volume).await.unwrap(), snapshot, "the same name is the same snapshot");
    let other = cluster.create(wanted("other", GIB)).await.unwrap().volume_id;
    refused(take("first", &other).await, Code::AlreadyExists, &["first", "source"]);
    refused(take("second", "77").await, Code::NotFound, &["77"]);

    let by_snapshot = |name: &str| {
        existing_clone(name, Source::Snapshot(SnapshotSource { snapshot_id: snapshot.snapshot_id.clone() }))
    };
    let by_volume = |name: &str| existing_clone(name, Source::Volume(VolumeSource { volume_id: volume.clone() }));
    let restored = cluster.create(by_snapshot("restored")).await.unwrap();
    assert!(restored.content_source.is_some());
    let cloned = cluster.create(by_volume("cloned")).await.unwrap();
    assert_eq!(
        list(csi::ListSnapshotsRequest::default()).await.entries.len(),
        1,
        "what was taken for a clone is not shown"
    );
    let small = csi::CapacityRange { required_bytes: 0, limit_bytes: GIB / 2 };
    let small = csi::CreateVolumeRequest { capacity_range: Some(small), ..by_volume("small") };
    refused(cluster.create(small).await, Code::OutOfRange, &[]);
    let all = cluster.client.list_snapshots(meta::ListSnapshotsRequest::default()).await.unwrap().snapshots;
    assert_eq!(all.len(), 1, "nor does one stay of a clone that could not be made: {all:?}");
    refused(
        cluster.create(existing_clone("none", Source::Snapshot(SnapshotSource { snapshot_id: "77".into() }))).await,
        Code::NotFound,
        &["77"],
    );

    // Volume and snapshot go; who did not hear that the clones were made asks again.
    cluster.delete(&volume).await.unwrap();
    let gone = csi::DeleteSnapshotRequest { snapshot_id: snapshot.snapshot_id.clone(), ..Default::default() };
    for _ in 0..2 {
        cluster.controller.clone().delete_snapshot(gone.clone()).await.unwrap();
    }
    assert_eq!(cluster.create(by_snapshot("restored")).await.unwrap().volume_id, restored.volume_id);
    assert_eq!(cluster.create(by_volume("cloned")).await.unwrap().volume_id, cloned.volume_id);
    refused(cluster.create(by_snapshot("late")).await, Code::NotFound, &[&snapshot.snapshot_id]);
    assert_eq!(list(csi::ListSnapshotsRequest::default()).await.entries, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_asked_of_snapshots_must_make_sense() {
    let cluster = Cluster::start().await;
    let mut ids = Vec::new();
    for (volume, names) in [("pvc-1", &["one", "two"][..]), ("pvc-2", &["other"])] {
        let volume = cluster.create(wanted(volume, GIB)).await.unwrap().volume_id;
        for name in names {
            let (source_volume_id, name) = (volume.clone(), (*name).to_owned());
            let request = csi::CreateSnapshotRequest { source_volume_id, name, ..Default::default() };
            let reply = cluster.controller.clone().create_snapshot(request).await.unwrap().into_inner();
            ids.push(reply.snapshot.unwrap().snapshot_id);
        }
    }
    let [one, two, other] = &ids[..] else { panic!("{ids:?}") };
    let metadata = SnapshotMetadataClient::new(cluster.driver.channel.clone());
    let allocated = |snapshot_id: &str, starting_offset, max_results| {
        let (mut metadata, snapshot_id) = (metadata.clone(), snapshot_id.to_owned());
        let secrets = HashMap::new();
        let request = csi::GetMetadataAllocatedRequest { snapshot_id, starting_offset, max_results, secrets };
        async move { metadata.get_metadata_allocated(request).await.map(tonic::Response::into_inner) }
    };
    let delta = |base: &str, target: &str, starting_offset, max_results| {
        let (mut metadata, secrets) = (metadata.clone(), HashMap::new());
        let (base_snapshot_id, target_snapshot_id) = (base.to_owned(), target.to_owned());
        let request = csi::GetMetadataDeltaRequest {
            base_snapshot_id,
            target_snapshot_id,
            starting_offset,
            max_results,
            secrets,
        };
        async move { metadata.get_metadata_delta(request).await.map(drop) }
    };
    let invalid = Code::InvalidArgument;
    refused(allocated("", 0, 0).await, invalid, &["no snapshot_id"]);
    refused(allocated(one, 0, -1).await, invalid, &["max_results is -1", "ask for 1 or more"]);
    refused(delta("", two, 0, 0).await, invalid, &["no base_snapshot_id"]);
    refused(delta(one, "", 0, 0).await, invalid, &["no target_snapshot_id"]);
    refused(delta(one, two, 0, i32::MIN).await, invalid, &["max_results is -2147483648"]);
    refused(delta(two, one, 0, 0).await, invalid, &["is not older than", "swap the two"]);
    refused(delta(one, one, 0, 0).await, invalid, &["is not older than"]);
    refused(delta(one, other, 0, 0).await, invalid, &["of volume", "only two of the same volume"]);
    for missing in ["999", "07", "x"] {
        refused(allocated(missing, 0, 0).await, Code::NotFound, &["no snapshot", missing]);
        refused(delta(missing, two, 0, 0).await, Code::NotFound, &["no snapshot", missing]);
        refused(delta(one, missing, 0, 0).await, Code::NotFound, &["no snapshot", missing]);
    }
    for offset in [-1, i64::MIN, GIB + 1, i64::MAX] {
        let words = [&offset.to_string(), "has 1073741824 bytes"];
        refused(allocated(one, offset, 0).await, Code::OutOfRange, &words);
        refused(delta(one, two, offset, 0).await, Code::OutOfRange, &words);
    }

    // No OSD answers here. The number of streams is bounded, and a caller that disconnects frees one.
    let mut streams = Vec::new();
    for _ in 0..32 {
        streams.push(allocated(one, 0, 0).await.unwrap());
    }
    refused(
        allocated(one, 0, 0).await,
        Code::ResourceExhausted,
        &["32 snapshot metadata streams", "when one has ended"],
    );
    drop(streams.pop());
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while let Err(status) = allocated(one, 0, 0).await {
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        assert!(std::time::Instant::now() < deadline, "a disconnect does not free a stream");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    drop(streams);
    drop(metadata);
    cluster.stop().await;
}
