//! Measures the member that `scale` has filled through its gRPC services: OSDs send reports, and clients watch the map over
//! TCP. They run in this process and on the same cores, so every measurement includes their work.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use cairn_meta::Config;
use cairn_meta_client::MetaClient;
use cairn_proto::meta::meta_client::MetaClient as Stub;
use cairn_proto::meta::{
    ChangeVolumeRequest, ListNodesRequest, MapUpdate, ReportOsdRequest, StatusRequest, WatchMapRequest,
};
use cairn_types::VolumeId;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::measurements::Measurements;
use crate::scale::Options;
use crate::synthetic;

const TIMEOUT: Duration = Duration::from_secs(300);

#[tokio::main(worker_threads = 2)]
pub(crate) async fn measure(dir: &Path, options: &Options, measurements: &mut Measurements) -> Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let config = Config::new(1, dir.to_owned(), address.clone(), vec![(1, address.clone())]);
    let stop = CancellationToken::new();
    let member = tokio::spawn(cairn_meta::serve(Config { osd_silence: TIMEOUT, ..config }, listener, stop.clone()));
    let measured = tokio::time::timeout(TIMEOUT, clients(&address, options, measurements)).await;
    stop.cancel();
    member.await??;
    measured?
}

async fn clients(address: &str, options: &Options, measurements: &mut Measurements) -> Result<()> {
    let connect = || Stub::connect(format!("http://{address}"));
    let (mut stub, mut iops) = (connect().await?, 0);
    let since_epoch = stub.status(StatusRequest { confirmed: true }).await?.get_ref().epoch;
    let mut streams = Vec::new();
    for _ in 0..options.watchers {
        streams.push(connect().await?.watch_map(WatchMapRequest { since_epoch }).await?.into_inner());
    }
    for _ in 0..options.runs.count {
        let round = async |_| {
            change(&mut stub, &mut iops).await?;
            try_join_all(streams.iter_mut().map(|stream| heard(stream, iops))).await.map(drop)
        };
        measurements.p50("a change until every watcher has it", 9, round).await?;
    }
    drop(streams);
    for _ in 0..options.runs.count {
        let mut maps = MetaClient::new(&[address])?.watch_map();
        measurements.p50("a new client has the map", 1, async |_| Ok(maps.changed().await?)).await?;
        let round = async |_| {
            // As an OSD does, it holds on to one map until it has the next.
            let _held = maps.borrow().clone();
            change(&mut stub, &mut iops).await?;
            Ok(maps.wait_for(|map| map.volumes[&VolumeId(1)].limits.iops == iops).await.map(drop)?)
        };
        measurements.p50("a change until it is in a client's map", 5, round).await?;
    }
    let report = async |id| {
        let mut report = tonic::Request::new(ReportOsdRequest { id, incarnation: 1, ..Default::default() });
        report.metadata_mut().insert(cairn_proto::VERSION_HEADER, cairn_types::ClusterVersion::NEWEST.0.into());
        stub.clone().report_osd(report).await.map(drop)
    };
    for _ in 0..options.runs.count {
        measurements
            .p50("the list of nodes", 1, async |_| Ok(stub.clone().list_nodes(ListNodesRequest {}).await.map(drop)?))
            .await?;
        let all = || futures::stream::iter(0..options.osds).map(&report).buffer_unordered(64).try_collect::<()>();
        measurements.p50("a report of every OSD", 1, async |_| Ok(all().await?)).await?;
    }
    Ok(())
}

/// Changes a volume's limit, which creates a new epoch.
async fn change(stub: &mut Stub<Channel>, iops: &mut u64) -> Result<()> {
    *iops += 1;
    let volume = synthetic::named(&synthetic::volume_name(0));
    stub.change_volume(ChangeVolumeRequest { volume, iops: Some(*iops), ..Default::default() }).await?;
    Ok(())
}

async fn heard(stream: &mut Streaming<MapUpdate>, iops: u64) -> Result<()> {
    loop {
        let update = stream.message().await?.context("a watch has ended")?;
        if update.volumes.iter().any(|fence| fence.limits.is_some_and(|limits| limits.iops == iops)) {
            return Ok(());
        }
    }
}
