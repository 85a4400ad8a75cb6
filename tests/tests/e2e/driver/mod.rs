//! Connects to a cluster's CSI driver. This is not in the harness, so that `xtask` does not have to link gRPC.

use anyhow::Result;
use cairn_proto::csi;
use cairn_tests::{Cluster, until};
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Uri};

pub(crate) fn dial(runtime: &Runtime, cluster: &Cluster) -> Result<Channel> {
    let socket = cluster.dir().join("run/csi.sock");
    until("the CSI driver's socket", 30, || Ok(socket.exists().then_some(())))?;
    let connect = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { tokio::net::UnixStream::connect(socket).await.map(hyper_util::rt::TokioIo::new) }
    });
    Ok(runtime.block_on(Endpoint::from_static("http://csi.invalid").connect_with_connector(connect))?)
}

/// Publishes a volume to the driver's own node, which may attach no other.
pub(crate) fn publish(
    runtime: &Runtime,
    channel: &Channel,
    volume: &str,
    capability: csi::VolumeCapability,
) -> Result<(), Status> {
    let mut node = csi::node_client::NodeClient::new(channel.clone());
    let request = csi::ControllerPublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: runtime.block_on(node.node_get_info(csi::NodeGetInfoRequest {}))?.into_inner().node_id,
        volume_capability: Some(capability),
        ..Default::default()
    };
    let mut controller = csi::controller_client::ControllerClient::new(channel.clone());
    runtime.block_on(controller.controller_publish_volume(request)).map(drop)
}
