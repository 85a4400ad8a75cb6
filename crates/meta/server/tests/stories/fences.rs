//! Calls that wait until the OSDs have acknowledged a fence: network fences, and snapshots of a shared volume.

use cairn_proto::meta::{
    AttachMode, AttachReply, AttachRequest, ChangeNetworkFencesRequest, CreateSnapshotRequest, CreateVolumeRequest,
    DetachRequest, ListNetworkFencesRequest, ListSnapshotsRequest, RegisterNodeRequest, RegisterOsdReply,
    ReportDrainedRequest, ReportOsdRequest, SnapshotPhase, VolumeRef, volume_ref,
};

use crate::cluster::{osd, pool};
use crate::support::{Cluster, Stub, TIMEOUT, retry};

/// A volume on one OSD, which hears of an epoch only when it is told to, and two nodes, at 10.0.0.1 and 10.0.0.2.
struct Setting {
    cluster: Cluster,
    meta: Stub,
    osd: RegisterOsdReply,
}

fn volume() -> Option<VolumeRef> {
    Some(VolumeRef { by: Some(volume_ref::By::Name("v".into())) })
}

fn off(network: &str) -> ChangeNetworkFencesRequest {
    ChangeNetworkFencesRequest { fence: vec![network.into()], ..Default::default() }
}

impl Setting {
    async fn new() -> Self {
        let cluster = Cluster::start(1).await;
        cluster.leader().await;
        let mut meta = cluster.meta(0);
        let osd = meta.register_osd(osd(1, 1)).await.unwrap().into_inner();
        meta.create_pool(pool(2)).await.unwrap();
        for host in 1..=2 {
            let (name, addresses) = (format!("n{host}"), vec![format!("10.0.0.{host}")]);
            meta.register_node(RegisterNodeRequest { name, addresses, ..Default::default() }).await.unwrap();
        }
        let request = CreateVolumeRequest { name: "v".into(), size: 4096, ..Default::default() };
        meta.create_volume(request).await.unwrap();
        Self { cluster, meta, osd }
    }

    /// The OSD has heard of everything there is.
    async fn hear(&self) {
        let acked_epoch = self.cluster.status(0).await.unwrap().epoch;
        let RegisterOsdReply { id, incarnation, .. } = self.osd;
        let report = ReportOsdRequest { id, incarnation, acked_epoch, ..Default::default() };
        self.meta.clone().report_osd(report).await.unwrap();
    }

    async fn attach(&self, node: u8) -> AttachReply {
        let request = AttachRequest {
            volume: volume(),
            node: format!("n{node}"),
            mode: AttachMode::Shared.into(),
            data_session: vec![node; 16].into(),
            ..Default::default()
        };
        let mut meta = self.meta.clone();
        let attaching = tokio::spawn(async move { meta.attach(request).await });
        while !attaching.is_finished() {
            self.hear().await;
        }
        attaching.await.unwrap().unwrap().into_inner()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_network_fence_waits_for_what_is_taken_from_those_who_are_meant() {
    let mut setting = Setting::new().await;
    setting.attach(1).await;
    let mut meta = setting.meta.clone();
    let fencing = tokio::spawn(async move { meta.change_network_fences(off("10.0.0.1")).await });
    retry("the fence stands", async || {
        let fences = setting.meta.clone().list_network_fences(ListNetworkFencesRequest {}).await.unwrap().into_inner();
        (!fences.fences.is_empty()).then_some(())
    })
    .await;
    // These need no acknowledgement from the OSDs.
    setting.meta.change_network_fences(off("10.0.0.2")).await.expect("n2 had nothing");
    let lift = ChangeNetworkFencesRequest { lift: vec!["10.0.0.2".into()], ..Default::default() };
    setting.meta.change_network_fences(lift).await.expect("nothing is taken by lifting one");
    assert!(!fencing.is_finished(), "the OSD would still let n1 write");
    setting.hear().await;
    let fenced = tokio::time::timeout(TIMEOUT, fencing).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(fenced.fences[0].nodes, ["n1"]);
    setting.cluster.stop_all().await;
}

/// No node has said that it is there: it is where it asks from, whatever it says itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_in_a_fenced_network_attaches_nothing() {
    let mut setting = Setting::new().await;
    setting.meta.change_network_fences(off("127.0.0.0/8")).await.expect("nobody there had anything");
    let request = AttachRequest {
        volume: volume(),
        node: "admin:elsewhere".into(),
        mode: AttachMode::Exclusive.into(),
        data_session: vec![3; 16].into(),
        address: "10.9.9.9".into(),
        ..Default::default()
    };
    let refused = setting.meta.attach(request).await.unwrap_err();
    assert!(refused.message().contains("its request comes from 127.0.0.1"), "{refused}");
    setting.cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_waits_until_who_was_removed_can_write_no_more() {
    let mut setting = Setting::new().await;
    let (gone, stays) = (setting.attach(1).await.generation, setting.attach(2).await.generation);
    let request = DetachRequest { volume: volume(), generation: gone, ..Default::default() };
    setting.meta.detach(request).await.unwrap();
    let request = CreateSnapshotRequest { name: "s".into(), volume: volume(), ..Default::default() };
    let mut meta = setting.meta.clone();
    let taking = tokio::spawn(async move { meta.create_snapshot(request).await });
    let found = async |setting: &Setting| {
        let all = setting.meta.clone().list_snapshots(ListSnapshotsRequest::default()).await.unwrap().into_inner();
        all.snapshots.first().cloned()
    };
    let snapshot = retry("the snapshot is begun", async || found(&setting).await).await;
    let (volume, snapshot) = (snapshot.volume, snapshot.id);
    let drained = ReportDrainedRequest { mutation: None, volume, generation: stays, snapshot };
    setting.meta.report_drained(drained).await.unwrap();
    assert_eq!(found(&setting).await.unwrap().phase(), SnapshotPhase::Halting, "the OSD would still let n1 write");
    setting.hear().await;
    let taken = tokio::time::timeout(TIMEOUT, taking).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(taken.snapshot.unwrap().phase(), SnapshotPhase::Ready);
    setting.cluster.stop_all().await;
}
