//! Connects to a cluster's CSI driver. This is not in the harness, so that `xtask` does not have to link gRPC.

use anyhow::Result;
use cairn_tests::{Cluster, until};
use tokio::runtime::Runtime;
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
