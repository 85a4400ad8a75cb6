//! Topology requirements of new volumes.

use cairn_proto::{csi, meta};
use tonic::Code;

use super::cluster::{Cluster, GIB, refused, wanted};

fn place(key: &str, value: &str) -> csi::Topology {
    csi::Topology { segments: [(format!("topology.{key}"), value.to_owned())].into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_reached_from_wherever_a_node_stands() {
    let cluster = Cluster::start().await;
    let location = Some(meta::Location { zone: "north".into(), ..meta::Location::default() });
    let node = meta::RegisterNodeRequest { name: "node-3".into(), location, ..Default::default() };
    cluster.client.register_node(node).await.unwrap();
    let create = |requisite: &[csi::Topology]| {
        let wanted = wanted("pvc-1", GIB);
        let accessibility_requirements =
            Some(csi::TopologyRequirement { requisite: requisite.to_vec(), preferred: requisite.to_vec() });
        cluster.create(csi::CreateVolumeRequest { accessibility_requirements, ..wanted })
    };
    let zone = |name: &str| place("cairn.dev/zone", name);
    let volume = create(&[zone("north")]).await.unwrap();
    assert_eq!(volume.accessible_topology, [], "it can be used anywhere, so no node is ruled out");
    // The same volume, asked for from elsewhere.
    assert_eq!(create(&[zone("south"), place("cairn.dev/host", "node-1")]).await.unwrap(), volume);
    assert_eq!(create(&[]).await.unwrap(), volume);
    let words = ["no node is in topology.cairn.dev/zone=south", "zone=default or", "allowedTopologies"];
    refused(create(&[zone("south")]).await, Code::ResourceExhausted, &words);
    let foreign = place("kubernetes.io/zone", "north");
    refused(
        create(std::slice::from_ref(&foreign)).await,
        Code::InvalidArgument,
        &["topology.kubernetes.io/zone", "whose keys are"],
    );

    let room = |accessible_topology| {
        let request = csi::GetCapacityRequest { accessible_topology, ..Default::default() };
        let mut controller = cluster.controller.clone();
        async move { controller.get_capacity(request).await.map(|reply| reply.into_inner().available_capacity) }
    };
    let all = room(None).await.unwrap();
    assert!(all > 0);
    assert_eq!(room(Some(zone("north"))).await.unwrap(), all);
    assert_eq!(room(Some(zone("south"))).await.unwrap(), 0);
    refused(room(Some(foreign)).await, Code::InvalidArgument, &["topology.kubernetes.io/zone"]);
    cluster.stop().await;
}
