//! The metadata client against real members. When one stops, calls and map watchers see only a pause.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::{
    AttachMode, AttachRequest, CreateVolumeRequest, CreateVolumeV2Request, DeleteVolumeRequest, ListVolumesRequest,
    ReportOsdRequest, VolumeRef, volume_ref,
};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::StreamExt;
use tokio_util::io::ReaderStream;
use tonic::Code;

use crate::cluster::{osd, pool};
use crate::support::{Cluster, TIMEOUT, retry};

fn volume(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest { name: name.into(), size: 4096, ..CreateVolumeRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_and_the_map_survive_the_loss_of_any_member() {
    let mut cluster = Cluster::start(3).await;
    let endpoints: Vec<String> = cluster.addresses.iter().map(ToString::to_string).collect();
    let client = MetaClient::new(&endpoints).unwrap().with_request_id("story-1");
    let mut map = client.watch_map();
    client.register_osd(osd(1, 1)).await.unwrap();
    client.create_pool(pool(2)).await.unwrap();
    for round in 0..2u8 {
        let made = client.create_volume(volume(&format!("v{round}"))).await.unwrap();
        assert!(!made.existed);
        let victim = cluster.leader().await;
        cluster.stop(victim).await;
        // The very next calls may try the stopped member first.
        let again = client.create_volume(volume(&format!("v{round}"))).await.unwrap();
        assert!(again.existed && again.volume == made.volume);
        client.register_osd(osd(1, round + 2)).await.unwrap();
        let heard = map.wait_for(|map| map.osds.len() == usize::from(round) + 2);
        tokio::time::timeout(TIMEOUT, heard).await.expect("the map is followed").unwrap();
        cluster.restart(victim).await;
        cluster.leader().await;
    }
    let error = client.create_volume(CreateVolumeRequest { pool: "nowhere".into(), ..volume("x") }).await.unwrap_err();
    let MetaError::Refused { code, message, remedy, reason } = &error else { panic!("{error:?}") };
    assert_eq!(*code, Code::NotFound);
    assert!(message.contains("`nowhere`") && message.ends_with(remedy.as_str()), "{message} / {remedy}");
    assert_eq!(reason, "NOT_FOUND");
    cluster.stop_all().await;
}

/// A way to a member for one connection, and how many bytes the member has sent through it.
async fn counting_way(to: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let (listener, sent) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<AtomicUsize>::default());
    let way = (listener.local_addr().unwrap(), Arc::clone(&sent));
    tokio::spawn(async move {
        let (mut questions, mut client) = listener.accept().await.unwrap().0.into_split();
        let (answers, mut member) = TcpStream::connect(to).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut questions, &mut member).await });
        let mut answers = ReaderStream::new(answers);
        while let Some(Ok(bytes)) = answers.next().await {
            sent.fetch_add(bytes.len(), Ordering::Relaxed);
            let _ = client.write_all(&bytes).await;
        }
    });
    way
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_osd_takes_its_reports_and_its_watch_to_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let (way, sent) = counting_way(cluster.addresses[follower]).await;
    let client = MetaClient::new(&[way.to_string()]).unwrap();
    let own = client.register_osd(osd(1, 1)).await.unwrap();
    let mut map = client.watch_map();
    let report = ReportOsdRequest { id: own.id, incarnation: own.incarnation, ..ReportOsdRequest::default() };
    let mut others = 1;
    retry("the follower has no part in a report and a new map", async || {
        let before = sent.load(Ordering::Relaxed);
        client.report_osd(report).await.unwrap();
        others += 1;
        let epoch = client.register_osd(osd(2, others)).await.unwrap().epoch;
        let heard = tokio::time::timeout(TIMEOUT, map.wait_for(|map| map.epoch.0 >= epoch));
        heard.await.expect("the map is followed").unwrap();
        (sent.load(Ordering::Relaxed) == before).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

/// The current leader's timer triggers the purge, even after a leader change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_kept_for_long_enough_is_purged_by_itself() {
    let mut cluster = Cluster::start(3).await;
    let endpoints: Vec<String> = cluster.addresses.iter().map(ToString::to_string).collect();
    let client = MetaClient::new(&endpoints).unwrap().with_request_id("story-2");
    client.register_osd(osd(1, 1)).await.unwrap();
    client.create_pool(pool(1)).await.unwrap();
    for (name, retention_s) in [("soon", 3), ("late", 3600)] {
        let request = CreateVolumeRequest { retention_s: Some(retention_s), ..volume(name) };
        let made = client.create_volume(request).await.unwrap().volume.unwrap();
        let volume = Some(VolumeRef { by: Some(volume_ref::By::Id(made.id)) });
        let deleted = client.delete_volume(DeleteVolumeRequest { volume, ..Default::default() }).await.unwrap();
        let trashed = deleted.trashed.unwrap().trashed.unwrap();
        assert_eq!(trashed.expires_at_s - trashed.deleted_at_s, retention_s);
    }
    let victim = cluster.leader().await;
    cluster.stop(victim).await;
    let in_trash = async || {
        let list = ListVolumesRequest { trash: true, ..Default::default() };
        let volumes = client.list_volumes(list).await.unwrap().volumes;
        volumes.into_iter().map(|volume| volume.name).collect::<Vec<_>>()
    };
    let purged = async {
        while in_trash().await != ["late"] {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, purged).await.expect("what has expired goes, and nothing else");
    let usage = client.status(Default::default()).await.unwrap().usage.unwrap();
    assert_eq!((usage.volumes, usage.provisioned), (1, 4096), "what is in the trash is counted");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn background_work_gives_way_to_a_deletion_and_other_attachments_do_not() {
    let mut cluster = Cluster::start(1).await;
    let client = MetaClient::new(&[cluster.addresses[0].to_string()]).unwrap();
    let registered = client.register_osd(osd(1, 1)).await.unwrap();
    client.create_pool(pool(1)).await.unwrap();
    let acknowledge = async {
        let mut report =
            ReportOsdRequest { id: registered.id, incarnation: registered.incarnation, ..Default::default() };
        loop {
            report.acked_epoch = client.report_osd(report).await.unwrap().epoch;
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    let delete_attached = async |node: &str| {
        let request = CreateVolumeV2Request { volume: Some(volume(node)), sector_size: 512, ..Default::default() };
        let made = client.create_volume_v2(request).await.unwrap().volume.unwrap();
        assert_eq!(made.sector_bytes(), 512);
        let volume = Some(VolumeRef { by: Some(volume_ref::By::Id(made.id)) });
        let (node, mode, data_session) =
            (node.to_owned(), AttachMode::Exclusive.into(), vec![made.id as u8; 16].into());
        let attach = AttachRequest { volume: volume.clone(), node, mode, data_session, ..Default::default() };
        client.attach(attach).await.unwrap();
        client.delete_volume(DeleteVolumeRequest { volume, ..Default::default() }).await.map_err(|error| error.code())
    };
    let check = async {
        assert!(delete_attached("admin:csi-driver").await.unwrap().existed);
        assert_eq!(delete_attached("admin:import").await, Err(Code::FailedPrecondition));
    };
    tokio::select! {
        () = acknowledge => {}
        () = check => {}
    }
    cluster.stop_all().await;
}
