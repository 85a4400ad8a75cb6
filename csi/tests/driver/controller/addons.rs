//! CSI-Addons calls to the controller plugin. Space reclaim needs OSDs: see `tests/tests/e2e/csi_addons.rs`.

use std::time::{Duration, Instant};

use cairn_meta_client::MetaClient;
use cairn_proto::csi_addons::fence::fence_controller_client::FenceControllerClient;
use cairn_proto::csi_addons::fence::{
    Cidr, FenceClusterNetworkRequest, GetFenceClientsRequest, ListClusterFenceRequest, UnfenceClusterNetworkRequest,
};
use cairn_proto::csi_addons::identity::capability::{Type, service, volume_group};
use cairn_proto::csi_addons::identity::identity_client::IdentityClient;
use cairn_proto::csi_addons::identity::{GetCapabilitiesRequest, GetIdentityRequest, ProbeRequest};
use cairn_proto::csi_addons::reclaimspace::ControllerReclaimSpaceRequest;
use cairn_proto::csi_addons::reclaimspace::reclaim_space_controller_client::ReclaimSpaceControllerClient;
use cairn_proto::csi_addons::volumegroup::controller_client::ControllerClient as GroupsClient;
use cairn_proto::csi_addons::volumegroup::{
    ControllerGetVolumeGroupRequest, CreateVolumeGroupRequest, DeleteVolumeGroupRequest, ListVolumeGroupsRequest,
    ModifyVolumeGroupMembershipRequest, VolumeGroup,
};
use cairn_proto::{csi, meta};
use csi::group_controller_client::GroupControllerClient;
use tonic::{Code, Status};

use super::cluster::{Cluster, GIB, number, refused, wanted};

#[tokio::test(flavor = "multi_thread")]
async fn the_driver_says_what_it_can_besides() {
    let cluster = Cluster::start().await;
    let mut identity = IdentityClient::new(cluster.driver.channel.clone());
    assert_eq!(identity.get_identity(GetIdentityRequest {}).await.unwrap().into_inner().name, "csi.cairn.dev");
    assert_eq!(identity.probe(ProbeRequest {}).await.unwrap().into_inner().ready, Some(true));
    let able = identity.get_capabilities(GetCapabilitiesRequest {}).await.unwrap().into_inner().capabilities;
    let kinds: Vec<Type> = able.into_iter().filter_map(|able| able.r#type).collect();
    let has = |wanted: fn(&Type) -> bool| kinds.iter().any(wanted);
    assert!(has(|kind| matches!(kind, Type::Service(of) if of.r#type() == service::Type::ControllerService)));
    assert!(!has(|kind| matches!(kind, Type::Service(of) if of.r#type() == service::Type::NodeService)));
    assert!(has(|kind| matches!(kind, Type::VolumeGroup(of) if of.r#type() == volume_group::Type::VolumeGroup)));
    assert!(has(|kind| matches!(kind, Type::ReclaimSpace(_))) && has(|kind| matches!(kind, Type::NetworkFence(_))));
    assert!(!has(|kind| matches!(kind, Type::VolumeReplication(_) | Type::EncryptionKeyRotation(_))));

    let mut space = ReclaimSpaceControllerClient::new(cluster.driver.channel.clone());
    let volume = cluster.create(wanted("pvc-1", GIB)).await.unwrap().volume_id;
    let reclaim = |volume_id: &str| ControllerReclaimSpaceRequest { volume_id: volume_id.into(), ..Default::default() };
    let reply = space.controller_reclaim_space(reclaim(&volume)).await.unwrap().into_inner();
    assert_eq!(reply.pre_usage.unwrap().usage_bytes, 0, "it was never written");
    assert_eq!(reply.post_usage, reply.pre_usage);
    refused(space.controller_reclaim_space(reclaim("77")).await, Code::NotFound, &["77"]);
    refused(space.controller_reclaim_space(reclaim("")).await, Code::InvalidArgument, &["volume_id"]);
    drop((identity, space));
    cluster.stop().await;
}

/// Acknowledges every map at once, as OSDs do, for as long as it is polled.
pub(super) async fn acknowledge(client: &MetaClient, osds: &[(u32, u64)]) {
    let mut maps = client.watch_map();
    while maps.changed().await.is_ok() {
        let acked_epoch = maps.borrow_and_update().epoch.0;
        for (id, incarnation) in osds.iter().copied() {
            let report = meta::ReportOsdRequest { id, incarnation, acked_epoch, ..Default::default() };
            client.report_osd(report).await.unwrap();
        }
    }
}

pub(super) async fn attach(
    client: &MetaClient,
    volume: &str,
    node: &str,
    session: u8,
) -> Result<u64, cairn_meta_client::MetaError> {
    let by = Some(meta::volume_ref::By::Id(number(volume)));
    let request = meta::AttachRequest {
        volume: Some(meta::VolumeRef { by }),
        node: node.into(),
        mode: meta::AttachMode::Exclusive.into(),
        data_session: vec![session; 16].into(),
        ..Default::default()
    };
    client.attach(request).await.map(|reply| reply.generation)
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_asks_again_for_space_does_not_stand_in_a_queue() {
    let cluster = Cluster::start().await;
    let (client, osds) = (cluster.client.clone(), cluster.osds.clone());
    let osds = tokio::spawn(async move { acknowledge(&client, &osds).await });
    let volume = cluster.create(wanted("pvc-1", GIB)).await.unwrap().volume_id;
    let generation = attach(&cluster.client, &volume, "node-1", 1).await.unwrap();
    let id = cairn_types::VolumeId(number(&volume));
    cluster.client.end_session(id, cairn_types::Generation(generation)).await.unwrap();

    // No OSD reports the status of the volume. Callers disconnect, and the first pass continues.
    let space = ReclaimSpaceControllerClient::new(cluster.driver.channel.clone());
    let deadline = Instant::now() + Duration::from_secs(15);
    loop {
        let request = ControllerReclaimSpaceRequest { volume_id: volume.clone(), ..Default::default() };
        let mut space = space.clone();
        let call = space.controller_reclaim_space(request);
        if let Ok(answer) = tokio::time::timeout(Duration::from_millis(100), call).await {
            break refused(answer, Code::Aborted, &["already", "retry"]);
        }
        assert!(Instant::now() < deadline, "each call waits for the one before it");
    }
    osds.abort();
    drop(space);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_killed_driver_still_holds_is_in_no_snapshots_way() {
    let cluster = Cluster::start().await;
    let (client, osds) = (cluster.client.clone(), cluster.osds.clone());
    let osds = tokio::spawn(async move { acknowledge(&client, &osds).await });
    let volume = cluster.create(wanted("pvc-1", GIB)).await.unwrap().volume_id;
    // No client exists that would report its writes as drained.
    let hold = async |session: u8| attach(&cluster.client, &volume, "admin:csi-driver", session).await.unwrap();
    // Another one like it ends the wait, which would take seconds.
    let follow = async |session: u8| {
        let is_awaited =
            |of: &meta::Snapshot| matches!(of.phase(), meta::SnapshotPhase::Taking | meta::SnapshotPhase::Halting);
        let deadline = Instant::now() + Duration::from_secs(15);
        loop {
            let list = meta::ListSnapshotsRequest::default();
            if cluster.client.list_snapshots(list).await.unwrap().snapshots.iter().any(is_awaited) {
                break;
            }
            assert!(Instant::now() < deadline, "no snapshot waits for it");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        hold(session).await
    };
    hold(1).await;
    let (name, source_volume_id) = ("one".to_owned(), volume.clone());
    let request = csi::CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
    let mut controller = cluster.controller.clone();
    let (taken, _) = tokio::join!(controller.create_snapshot(request), follow(2));
    assert!(taken.unwrap().into_inner().snapshot.unwrap().ready_to_use);

    hold(3).await;
    let (name, source_volume_ids) = ("two".to_owned(), vec![volume.clone()]);
    let request = csi::CreateVolumeGroupSnapshotRequest { name, source_volume_ids, ..Default::default() };
    let mut groups = GroupControllerClient::new(cluster.driver.channel.clone());
    let (taken, _) = tokio::join!(groups.create_volume_group_snapshot(request), follow(4));
    assert!(taken.unwrap().into_inner().group_snapshot.unwrap().ready_to_use);
    osds.abort();
    drop((controller, groups));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_network_loses_its_volumes_until_the_fence_is_lifted() {
    let cluster = Cluster::start().await;
    let (client, osds) = (cluster.client.clone(), cluster.osds.clone());
    let osds = tokio::spawn(async move { acknowledge(&client, &osds).await });
    for (node, address) in [("node-1", "192.0.2.1"), ("node-2", "192.0.2.77")] {
        let request =
            meta::RegisterNodeRequest { name: node.into(), addresses: vec![address.into()], ..Default::default() };
        cluster.client.register_node(request).await.unwrap();
    }
    let one = cluster.create(wanted("one", GIB)).await.unwrap().volume_id;
    let two = cluster.create(wanted("two", GIB)).await.unwrap().volume_id;
    attach(&cluster.client, &one, "node-1", 1).await.unwrap();
    attach(&cluster.client, &two, "node-2", 2).await.unwrap();

    let mut fences = FenceControllerClient::new(cluster.driver.channel.clone());
    let cidrs = |cidrs: &[&str]| cidrs.iter().map(|cidr| Cidr { cidr: (*cidr).into() }).collect::<Vec<_>>();
    let fence = |all: &[&str]| FenceClusterNetworkRequest { cidrs: cidrs(all), ..Default::default() };
    refused(fences.fence_cluster_network(fence(&[])).await, Code::InvalidArgument, &["cidrs"]);
    refused(fences.fence_cluster_network(fence(&["node-1"])).await, Code::InvalidArgument, &["10.0.0.0/24"]);
    let parameters = [("clusterID".to_owned(), "x".to_owned())].into();
    let odd = FenceClusterNetworkRequest { parameters, ..fence(&["192.0.2.1"]) };
    refused(fences.fence_cluster_network(odd).await, Code::InvalidArgument, &["NetworkFenceClass", "clusterID"]);
    for _ in 0..2 {
        fences.fence_cluster_network(fence(&["192.0.2.9/28", "198.51.100.0/24"])).await.unwrap();
    }
    let held = async |volume: &str| {
        let volume = cluster.client.volume(cairn_types::VolumeId(number(volume))).await.unwrap();
        !volume.attachments.is_empty()
    };
    assert!(!held(&one).await && held(&two).await);
    let words = ["`node-1` is fenced off", "192.0.2.1 is in 192.0.2.0/28", "cairn node unfence"];
    refused(cluster.publish(&one, "node-1").await, Code::FailedPrecondition, &words);
    assert!(attach(&cluster.client, &one, "node-1", 3).await.unwrap_err().to_string().contains(words[0]));

    let list = async |fences: &mut FenceControllerClient<_>| {
        let reply = fences.list_cluster_fence(ListClusterFenceRequest::default()).await.unwrap();
        reply.into_inner().cidrs
    };
    assert_eq!(list(&mut fences).await, cidrs(&["192.0.2.0/28", "198.51.100.0/24"]));
    let unfence = UnfenceClusterNetworkRequest { cidrs: cidrs(&["192.0.2.0/28"]), ..Default::default() };
    for _ in 0..2 {
        fences.unfence_cluster_network(unfence.clone()).await.unwrap();
    }
    assert_eq!(list(&mut fences).await, cidrs(&["198.51.100.0/24"]));
    cluster.publish(&one, "node-1").await.unwrap();
    attach(&cluster.client, &one, "node-1", 4).await.unwrap();
    let here = fences.get_fence_clients(GetFenceClientsRequest::default()).await;
    refused(here, Code::Unimplemented, &["node plugin"]);
    osds.abort();
    drop(fences);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_that_belong_together_stay_until_they_are_taken_out() {
    let cluster = Cluster::start().await;
    let mut ids = Vec::new();
    for name in ["one", "two", "three"] {
        ids.push(cluster.create(wanted(name, GIB)).await.unwrap().volume_id);
    }
    let client = GroupsClient::new(cluster.driver.channel.clone());
    let mut groups = client.clone();
    let create = |name: &str, volumes: &[String]| {
        let (name, volume_ids, mut groups) = (name.to_owned(), volumes.to_vec(), client.clone());
        let request = CreateVolumeGroupRequest { name, volume_ids, ..Default::default() };
        async move { Ok::<_, Status>(groups.create_volume_group(request).await?.into_inner().volume_group.unwrap()) }
    };
    let modify = |group: &str, volumes: &[String]| {
        let (volume_group_id, volume_ids, mut groups) = (group.to_owned(), volumes.to_vec(), client.clone());
        let request = ModifyVolumeGroupMembershipRequest { volume_group_id, volume_ids, ..Default::default() };
        async move {
            let reply = groups.modify_volume_group_membership(request).await?;
            Ok::<_, Status>(reply.into_inner().volume_group.unwrap())
        }
    };
    let members = |group: &VolumeGroup| group.volumes.iter().map(|of| of.volume_id.clone()).collect::<Vec<_>>();
    let (data, twin) = tokio::join!(create("data", &ids[..2]), create("data", &ids[..2]));
    let data = data.unwrap();
    assert_eq!((twin.unwrap(), members(&data)), (data.clone(), ids[..2].to_vec()), "the same name is the same group");
    refused(create("data", &ids[2..]).await, Code::AlreadyExists, &["data"]);
    refused(create("other", &ids[1..]).await, Code::FailedPrecondition, &["`two` is in the group of volumes `data`"]);
    refused(create("other", &["99".to_owned()]).await, Code::NotFound, &["99"]);
    refused(create("", &ids).await, Code::InvalidArgument, &["name"]);
    refused(cluster.delete(&ids[0]).await, Code::FailedPrecondition, &["take it out first"]);

    let id = data.volume_group_id.as_str();
    for _ in 0..2 {
        assert_eq!(members(&modify(id, &ids[1..]).await.unwrap()), ids[1..]);
    }
    cluster.delete(&ids[0]).await.unwrap();
    refused(modify(id, &ids).await, Code::NotFound, &[&format!("id {}", number(&ids[0]))]);
    refused(modify("99", &[]).await, Code::NotFound, &["99"]);
    refused(modify("x", &[]).await, Code::NotFound, &["x"]);
    create("empty", &[]).await.unwrap();

    let get = |group: &str| ControllerGetVolumeGroupRequest { volume_group_id: group.into(), ..Default::default() };
    let found = groups.controller_get_volume_group(get(id)).await.unwrap().into_inner().volume_group.unwrap();
    assert_eq!(members(&found), ids[1..]);
    let list = ListVolumeGroupsRequest { max_entries: 1, ..Default::default() };
    let page = groups.list_volume_groups(list.clone()).await.unwrap().into_inner();
    assert_eq!(page.entries[0].volume_group, Some(found));
    let list = ListVolumeGroupsRequest { starting_token: page.next_token, ..list };
    let page = groups.list_volume_groups(list.clone()).await.unwrap().into_inner();
    assert_eq!((page.entries.len(), page.next_token.as_str()), (1, ""));
    let odd = ListVolumeGroupsRequest { starting_token: "odd".into(), ..list };
    refused(groups.list_volume_groups(odd).await, Code::Aborted, &["odd"]);

    let delete = |group: &str| DeleteVolumeGroupRequest { volume_group_id: group.into(), ..Default::default() };
    let full = groups.delete_volume_group(delete(id)).await;
    refused(full, Code::FailedPrecondition, &["has 2 volumes", "take them out first"]);
    modify(id, &[]).await.unwrap();
    for _ in 0..2 {
        groups.delete_volume_group(delete(id)).await.unwrap();
    }
    groups.delete_volume_group(delete("never-given-out")).await.unwrap();
    refused(groups.controller_get_volume_group(get(id)).await, Code::NotFound, &[&format!("id {}", number(id))]);
    cluster.delete(&ids[1]).await.unwrap();
    drop((client, groups));
    cluster.stop().await;
}
