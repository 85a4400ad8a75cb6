//! The driver's CSI-Addons services, with real data: online and offline space reclamation, and network fencing of a node.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cairn_proto::csi;
use cairn_proto::csi_addons::fence::fence_controller_client::FenceControllerClient;
use cairn_proto::csi_addons::fence::{
    Cidr, FenceClusterNetworkRequest, GetFenceClientsRequest, UnfenceClusterNetworkRequest,
};
use cairn_proto::csi_addons::reclaimspace::reclaim_space_controller_client::ReclaimSpaceControllerClient;
use cairn_proto::csi_addons::reclaimspace::reclaim_space_node_client::ReclaimSpaceNodeClient;
use cairn_proto::csi_addons::reclaimspace::{
    ControllerReclaimSpaceRequest, NodeReclaimSpaceRequest, StorageConsumption,
};
use cairn_tests::{Cluster, UpOptions, capture, run};
use csi::node_client::NodeClient;
use csi::volume_capability::access_mode::Mode;
use csi::volume_capability::{AccessMode, AccessType, MountVolume};
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::transport::Channel;

use crate::driver;

const MIB: u64 = 1 << 20;

/// Bytes before and after.
fn usage(before: Option<StorageConsumption>, after: Option<StorageConsumption>) -> Result<(u64, u64)> {
    let (before, after) = before.zip(after).context("it says what the volume takes up")?;
    Ok((before.usage_bytes as u64, after.usage_bytes as u64))
}

fn attached(cluster: &Cluster, volume: &str) -> Result<File> {
    let device = capture(&mut cluster.cairn(&["volume", "attach", volume]))?.trim().to_owned();
    OpenOptions::new().read(true).write(true).open(&device).with_context(|| format!("cannot open {device}"))
}

fn id_of(cluster: &Cluster, volume: &str) -> Result<String> {
    Ok(cluster.cairn_json(&["volume", "info", volume])?["handle"].as_str().context("no handle")?.to_owned())
}

#[test]
fn space_is_given_back_and_a_fenced_node_writes_no_more() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, ..UpOptions::default() })?;
    let runtime = Runtime::new()?;
    let channel = driver::dial(&runtime, &cluster)?;
    for volume in ["files", "raw"] {
        run(&mut cluster.cairn(&["volume", "create", volume, "--size", "128Mi"]))?;
    }
    offline(&runtime, &cluster, &channel)?;
    online(&runtime, &cluster, &channel)?;
    fenced(&runtime, &cluster, &channel)?;
    cluster.reset()
}

/// Written zeros are reclaimed while the volume is detached, and its content is unchanged.
fn offline(runtime: &Runtime, cluster: &Cluster, channel: &Channel) -> Result<()> {
    let mut space = ReclaimSpaceControllerClient::new(channel.clone());
    let volume_id = id_of(cluster, "raw")?;
    let request = ControllerReclaimSpaceRequest { volume_id, ..Default::default() };
    let mut reclaim = || -> Result<_> {
        let reply = runtime.block_on(space.controller_reclaim_space(request.clone()))?.into_inner();
        usage(reply.pre_usage, reply.post_usage)
    };
    let device = attached(cluster, "raw")?;
    device.write_all_at(&vec![0; 16 * MIB as usize], 0)?;
    device.write_all_at(&[7; 4096], 5 * MIB)?;
    device.sync_all()?;
    ensure!(reclaim()? == (16 * MIB, 16 * MIB), "nothing is taken from under who uses it");
    drop(device);
    run(&mut cluster.cairn(&["volume", "detach", "raw"]))?;
    ensure!(reclaim()? == (16 * MIB, 4096), "one block has something in it");
    ensure!(reclaim()? == (4096, 4096), "once is enough");
    let device = attached(cluster, "raw")?;
    let mut content = vec![1; 16 * MIB as usize];
    device.read_exact_at(&mut content, 0)?;
    let sevens = content.iter().filter(|byte| **byte == 7).count();
    ensure!(sevens == 4096 && content.iter().filter(|byte| **byte == 0).count() == content.len() - sevens);
    drop(device);
    run(&mut cluster.cairn(&["volume", "detach", "raw"]))
}

/// Space that a mounted filesystem has freed is reclaimed while it is in use.
fn online(runtime: &Runtime, cluster: &Cluster, channel: &Channel) -> Result<()> {
    let (mut node, mut space) = (NodeClient::new(channel.clone()), ReclaimSpaceNodeClient::new(channel.clone()));
    let (volume_id, staging) = (id_of(cluster, "files")?, cluster.dir().join("staged"));
    let staging_target_path = staging.display().to_string();
    let capability = csi::VolumeCapability {
        access_type: Some(AccessType::Mount(MountVolume { fs_type: "ext4".into(), ..MountVolume::default() })),
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
    };
    driver::publish(runtime, channel, &volume_id, capability.clone())?;
    let stage = csi::NodeStageVolumeRequest {
        volume_id: volume_id.clone(),
        staging_target_path: staging_target_path.clone(),
        volume_capability: Some(capability),
        ..Default::default()
    };
    runtime.block_on(node.node_stage_volume(stage))?;
    let outcome = reclaimed_online(runtime, &mut space, &volume_id, &staging);
    let unstage = csi::NodeUnstageVolumeRequest { volume_id: volume_id.clone(), staging_target_path };
    runtime.block_on(node.node_unstage_volume(unstage))?;
    outcome?;
    let gone = NodeReclaimSpaceRequest { volume_id, ..Default::default() };
    let status = runtime.block_on(space.node_reclaim_space(gone)).err().context("it is staged no more")?;
    ensure!(status.code() == Code::FailedPrecondition && status.message().contains("is not staged"), "{status}");
    Ok(())
}

fn reclaimed_online(
    runtime: &Runtime,
    space: &mut ReclaimSpaceNodeClient<Channel>,
    volume: &str,
    staging: &Path,
) -> Result<()> {
    // Call without the publish path, as the Kubernetes sidecar does.
    let staging_target_path = staging.display().to_string();
    let request = NodeReclaimSpaceRequest { volume_id: volume.into(), staging_target_path, ..Default::default() };
    let file = staging.join("large");
    std::fs::write(&file, vec![7; 32 * MIB as usize])?;
    File::open(&file)?.sync_all()?;
    std::fs::remove_file(&file)?;
    rustix::fs::syncfs(File::open(staging)?)?;
    let reply = runtime.block_on(space.node_reclaim_space(request))?.into_inner();
    let (before, after) = usage(reply.pre_usage, reply.post_usage)?;
    println!("{before} bytes before, {after} after");
    ensure!(before >= 32 * MIB && after < 8 * MIB, "{before} bytes before, {after} after");
    Ok(())
}

/// The node is fenced by the address that it reports. Its device fails, and it gets the volume back only later.
fn fenced(runtime: &Runtime, cluster: &Cluster, channel: &Channel) -> Result<()> {
    let mut fences = FenceControllerClient::new(channel.clone());
    let device = attached(cluster, "raw")?;
    device.write_all_at(&[1; 4096], 0)?;
    device.sync_all()?;
    let clients = runtime.block_on(fences.get_fence_clients(GetFenceClientsRequest::default()))?.into_inner().clients;
    let cidrs: Vec<Cidr> = clients.into_iter().flat_map(|client| client.addresses).collect();
    ensure!(!cidrs.is_empty(), "the node has an address");
    let fence = FenceClusterNetworkRequest { cidrs: cidrs.clone(), ..Default::default() };
    runtime.block_on(fences.fence_cluster_network(fence))?;
    let written = device.write_all_at(&[2; 4096], 0).and_then(|()| device.sync_all());
    ensure!(written.is_err(), "a fenced node writes no more");
    drop(device);
    run(&mut cluster.cairn(&["volume", "detach", "raw"]))?;
    ensure!(attached(cluster, "raw").is_err(), "a fenced node gets nothing new");
    let nodes = cluster.cairn_json(&["node", "ls"])?;
    ensure!(nodes[0]["fenced_by"] == cidrs[0].cidr.as_str(), "{nodes}");

    let unfence = UnfenceClusterNetworkRequest { cidrs, ..Default::default() };
    runtime.block_on(fences.unfence_cluster_network(unfence))?;
    let device = attached(cluster, "raw")?;
    let mut block = [0; 4096];
    device.read_exact_at(&mut block, 0)?;
    ensure!(block == [1; 4096], "what was written behind the fence is not there");
    drop(device);
    run(&mut cluster.cairn(&["volume", "detach", "raw"]))
}
