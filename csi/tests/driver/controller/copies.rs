//! Snapshots, restores and clones: their sizes, sector sizes, consistency and depth.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cairn_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use cairn_proto::{FLATTEN_DEPTH, csi, meta};
use cairn_types::{ClusterVersion, VolumeId};
use csi::group_controller_client::GroupControllerClient;
use csi::volume_capability::access_mode::Mode as Access;
use tokio::task::JoinHandle;
use tonic::{Code, Response, Status};

use super::addons::{acknowledge, attach};
use super::cluster::{Cluster, GIB, number, refused, wanted};
use crate::support::{block, filesystem};

const G: i64 = 1_000_000_000;
const MIB: i64 = 1 << 20;
const DRIVER_NODE: &str = "admin:csi-driver";

fn parameters(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn copy(name: &str, bytes: i64, source: Source) -> csi::CreateVolumeRequest {
    let volume_content_source = Some(csi::VolumeContentSource { r#type: Some(source) });
    csi::CreateVolumeRequest { volume_content_source, ..wanted(name, bytes) }
}

fn restore(name: &str, bytes: i64, snapshot: &csi::Snapshot) -> csi::CreateVolumeRequest {
    copy(name, bytes, Source::Snapshot(SnapshotSource { snapshot_id: snapshot.snapshot_id.clone() }))
}

fn clone(name: &str, bytes: i64, volume: &str) -> csi::CreateVolumeRequest {
    copy(name, bytes, Source::Volume(VolumeSource { volume_id: volume.to_owned() }))
}

impl Cluster {
    async fn snapshot_with(
        &self,
        name: &str,
        volume: &str,
        given: &[(&str, &str)],
    ) -> Result<Response<csi::CreateSnapshotResponse>, Status> {
        let (name, source_volume_id, parameters) = (name.to_owned(), volume.to_owned(), parameters(given));
        let request = csi::CreateSnapshotRequest { name, source_volume_id, parameters, ..Default::default() };
        self.controller.clone().create_snapshot(request).await
    }

    async fn snapshot(&self, name: &str, volume: &str) -> csi::Snapshot {
        self.snapshot_with(name, volume, &[]).await.unwrap().into_inner().snapshot.unwrap()
    }

    async fn group_with(
        &self,
        name: &str,
        volumes: &[String],
        given: &[(&str, &str)],
    ) -> Result<Response<csi::CreateVolumeGroupSnapshotResponse>, Status> {
        let (name, source_volume_ids, parameters) = (name.to_owned(), volumes.to_vec(), parameters(given));
        let request =
            csi::CreateVolumeGroupSnapshotRequest { name, source_volume_ids, parameters, ..Default::default() };
        GroupControllerClient::new(self.driver.channel.clone()).create_volume_group_snapshot(request).await
    }

    async fn stored(&self, volume: &str) -> meta::Volume {
        self.client.volume(VolumeId(number(volume))).await.unwrap()
    }

    fn acknowledge_maps(&self) -> JoinHandle<()> {
        let (client, osds) = (self.client.clone(), self.osds.clone());
        tokio::spawn(async move { acknowledge(&client, &osds).await })
    }

    /// Acts as the attached node for the next snapshot, and fails to freeze. Returns the snapshot as the node saw it.
    async fn fail_to_freeze(&self, generation: u64) -> meta::Snapshot {
        let waits =
            |of: &meta::Snapshot| matches!(of.phase(), meta::SnapshotPhase::Taking | meta::SnapshotPhase::Halting);
        let snapshot = until("a snapshot in progress", async || {
            self.client.list_snapshots(Default::default()).await.unwrap().snapshots.into_iter().find(waits)
        })
        .await;
        if !snapshot.skip_freeze {
            let freeze = Some(meta::Freeze { outcome: meta::FreezeOutcome::Failed.into(), error: "über 4 s".into() });
            let report = meta::ReportFreezeRequest { snapshot: snapshot.id, generation, freeze, ..Default::default() };
            self.client.report_freeze(report).await.unwrap();
        }
        let (volume, id) = (snapshot.volume, snapshot.id);
        let drained = meta::ReportDrainedRequest { volume, generation, snapshot: id, ..Default::default() };
        self.client.report_drained(drained).await.unwrap();
        snapshot
    }

    /// A volume with this many parents, made without the driver, and the snapshot that it was made of.
    async fn chain(&self, prefix: &str, parents: usize) -> (String, csi::Snapshot) {
        let mut source: Option<u64> = None;
        for depth in 0.. {
            let name = format!("{prefix}-{depth}");
            let by = source.map(|id| meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(id)) });
            let create =
                meta::CreateVolumeRequest { name: name.clone(), size: 16 << 20, source: by, ..Default::default() };
            let id = self.client.create_volume(create).await.unwrap().volume.unwrap().id;
            if depth == parents {
                let snapshot = csi::Snapshot { snapshot_id: source.unwrap().to_string(), ..Default::default() };
                return (id.to_string(), snapshot);
            }
            let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id)) });
            let take = meta::CreateSnapshotRequest { name, volume: volume.clone(), ..Default::default() };
            source = Some(self.client.create_snapshot(take).await.unwrap().snapshot.unwrap().id);
            self.client.delete_volume(meta::DeleteVolumeRequest { volume, ..Default::default() }).await.unwrap();
        }
        unreachable!("the loop returns")
    }

    /// Waits until the driver has attached the volume to flatten it. No OSD answers, so it never finishes.
    async fn flattening(&self, volume: &str) -> u64 {
        until("the driver to attach the volume", async || {
            self.stored(volume).await.attachments.iter().find(|of| of.node == DRIVER_NODE).map(|of| of.generation)
        })
        .await
    }

    /// Ends the attachment as a completed flatten does.
    async fn complete_flatten(&self, volume: &str, generation: u64) {
        let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(number(volume))) });
        let completed = meta::Completed::Flatten.into();
        self.client.detach(meta::DetachRequest { mutation: None, volume, generation, completed }).await.unwrap();
    }
}

async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(25);
    loop {
        if let Some(found) = ask().await {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn freeze_error<T>(response: &Response<T>) -> Option<String> {
    let value = response.metadata().get_bin("cairn-crash-consistent-bin")?;
    Some(String::from_utf8(value.to_bytes().unwrap().to_vec()).unwrap())
}

/// external-provisioner needs `size_bytes` <= the request <= `capacity_bytes`.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_restores_into_the_size_that_its_volume_requested() {
    let cluster = Cluster::start_at(ClusterVersion(1)).await;
    let sizes = [
        (1024, "ext4"),
        (G, "ext4"),
        (135_266_305, "ext4"),
        (GIB - 1, "ext4"),
        (100 * MIB, "xfs"),
        (256 * MIB, "ext4"),
    ];
    let mut volumes = Vec::new();
    for (bytes, fs_type) in sizes {
        let volume_capabilities = vec![filesystem(fs_type, Access::SingleNodeWriter)];
        let request = csi::CreateVolumeRequest { volume_capabilities, ..wanted(&format!("pvc-{bytes}"), bytes) };
        let volume = cluster.create(request).await.unwrap();
        let snapshot = cluster.snapshot(&format!("s-{bytes}"), &volume.volume_id).await;
        assert_eq!(snapshot.size_bytes, bytes);
        let restored = cluster.create(restore(&format!("pvc-r{bytes}"), bytes, &snapshot)).await.unwrap();
        let cloned = cluster.create(clone(&format!("pvc-c{bytes}"), bytes, &restored.volume_id)).await.unwrap();
        assert_eq!([restored.capacity_bytes, cloned.capacity_bytes], [volume.capacity_bytes; 2]);
        assert_eq!(cluster.snapshot(&format!("t-{bytes}"), &cloned.volume_id).await.size_bytes, bytes);

        let mut exact = restore(&format!("pvc-e{bytes}"), bytes, &snapshot);
        exact.capacity_range = Some(csi::CapacityRange { required_bytes: bytes, limit_bytes: bytes });
        for _ in 0..2 {
            assert_eq!(cluster.create(exact.clone()).await.unwrap().capacity_bytes, bytes);
        }
        volumes.push(volume.volume_id);
    }
    let group = cluster.group_with("all", &volumes, &[]).await.unwrap().into_inner().group_snapshot.unwrap();
    assert_eq!(group.snapshots.iter().map(|one| one.size_bytes).collect::<Vec<_>>(), sizes.map(|(bytes, _)| bytes));

    let capacity_range = Some(csi::CapacityRange { required_bytes: 2 * G, limit_bytes: 0 });
    let expand =
        csi::ControllerExpandVolumeRequest { volume_id: volumes[1].clone(), capacity_range, ..Default::default() };
    cluster.controller.clone().controller_expand_volume(expand).await.unwrap();
    assert_eq!(cluster.snapshot("expanded", &volumes[1]).await.size_bytes, 2 * G);
    assert_eq!(cluster.snapshot(&format!("s-{G}"), &volumes[1]).await.size_bytes, G, "the earlier snapshot stays");

    // As release 0.1.0 and the CLI create them: without a record of the request.
    for (name, bytes, size) in [("static", G, G), ("pvc-old", G, G), ("pvc-tiny", 1024, 8 * MIB)] {
        let create = meta::CreateVolumeRequest { name: name.into(), size: size.unsigned_abs(), ..Default::default() };
        let volume = cluster.client.create_volume(create).await.unwrap().volume.unwrap();
        let snapshot = cluster.snapshot(name, &volume.id.to_string()).await;
        assert!((1..=bytes).contains(&snapshot.size_bytes), "{snapshot:?}");
        let restored = cluster.create(restore(&format!("{name}-r"), snapshot.size_bytes, &snapshot)).await.unwrap();
        assert_eq!(restored.capacity_bytes.unsigned_abs(), volume.size);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sector_size_comes_from_the_class_or_the_source() {
    let mut cluster = Cluster::start_at(ClusterVersion(1)).await;
    let with =
        |size: &str, request| csi::CreateVolumeRequest { parameters: parameters(&[("sectorSize", size)]), ..request };
    let shared = |request| csi::CreateVolumeRequest {
        volume_capabilities: vec![block(Access::MultiNodeMultiWriter)],
        ..request
    };
    let large = cluster.create(with("4096", wanted("large", GIB))).await.unwrap().volume_id;
    refused(
        cluster.create(with("512", wanted("small", GIB))).await,
        Code::FailedPrecondition,
        &["cairn upgrade finalize"],
    );
    cluster.upgrade().await;
    let small = cluster.create(with("512", wanted("small", GIB))).await.unwrap().volume_id;
    assert_eq!(cluster.create(with("512", wanted("small", GIB))).await.unwrap().volume_id, small);
    refused(cluster.create(wanted("small", GIB)).await, Code::AlreadyExists, &["512-byte sectors"]);
    refused(cluster.create(shared(with("512", wanted("bad", GIB)))).await, Code::InvalidArgument, &["ReadWriteMany"]);
    refused(cluster.create(shared(clone("bad", GIB, &small))).await, Code::InvalidArgument, &["512-byte sectors"]);
    refused(
        cluster.create(with("512", clone("bad", GIB, &large))).await,
        Code::InvalidArgument,
        &["source has 4096-byte"],
    );
    assert_eq!(cluster.client.list_snapshots(Default::default()).await.unwrap().snapshots, []);

    let snapshot = cluster.snapshot("s", &small).await;
    let conflict = cluster.create(with("4096", restore("bad", GIB, &snapshot))).await;
    refused(conflict, Code::InvalidArgument, &["source has 512-byte", "without the parameter"]);
    for request in [restore("a", GIB, &snapshot), with("512", restore("b", GIB, &snapshot)), clone("c", GIB, &small)] {
        let volume = cluster.create(request).await.unwrap().volume_id;
        assert_eq!(cluster.stored(&volume).await.sector_bytes(), 512);
    }
    let volume_capabilities = vec![block(Access::MultiNodeMultiWriter)];
    let request =
        csi::ValidateVolumeCapabilitiesRequest { volume_id: small, volume_capabilities, ..Default::default() };
    let reply = cluster.controller.clone().validate_volume_capabilities(request).await.unwrap().into_inner();
    assert!(reply.confirmed.is_none() && reply.message.contains("512-byte sectors"), "{reply:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_freeze_reaches_the_caller_and_a_class_can_skip_the_freeze() {
    let cluster = Cluster::start().await;
    let osds = cluster.acknowledge_maps();
    let volume = cluster.create(wanted("pvc-1", GIB)).await.unwrap().volume_id;
    let generation = attach(&cluster.client, &volume, "node-1", 1).await.unwrap();
    let volumes = [volume.clone()];
    for (freeze, reason) in [("true", Some("über 4 s")), ("false", None)] {
        let given = [("freezeFilesystem", freeze)];
        let (taken, seen) =
            tokio::join!(cluster.snapshot_with(freeze, &volume, &given), cluster.fail_to_freeze(generation));
        assert_eq!((freeze_error(&taken.unwrap()).as_deref(), seen.skip_freeze), (reason, reason.is_none()));
        let list = csi::ListSnapshotsRequest { snapshot_id: seen.id.to_string(), ..Default::default() };
        assert_eq!(freeze_error(&cluster.controller.clone().list_snapshots(list).await.unwrap()).as_deref(), reason);

        let name = format!("group-{freeze}");
        let (taken, _) = tokio::join!(cluster.group_with(&name, &volumes, &given), cluster.fail_to_freeze(generation));
        assert_eq!(freeze_error(&taken.unwrap()), reason.map(|reason| format!("volume pvc-1: {reason}")));

        let request = csi::CreateVolumeRequest { parameters: parameters(&given), ..clone(freeze, GIB, &volume) };
        let (cloned, _) = tokio::join!(cluster.create(request.clone()), cluster.fail_to_freeze(generation));
        let cloned = cloned.unwrap();
        assert_eq!(cloned.volume_context.get("csi.cairn.dev/crash-consistent").map(String::as_str), reason);
        assert_eq!(cluster.create(request).await.unwrap(), cloned, "a repeated call says the same");
    }
    let misspelt = [("freeze", "false")];
    refused(cluster.snapshot_with("x", &volume, &misspelt).await, Code::InvalidArgument, &["freezeFilesystem"]);
    refused(cluster.group_with("x", &volumes, &misspelt).await, Code::InvalidArgument, &["VolumeGroupSnapshotClass"]);
    osds.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn background_flattening_gives_way_and_a_flattened_clone_is_found_again() {
    let cluster = Cluster::start_at(ClusterVersion(1)).await;
    let osds = cluster.acknowledge_maps();
    let (first, snapshot) = cluster.chain("pvc", FLATTEN_DEPTH).await;
    cluster.delete(&first).await.unwrap();
    let mut volumes = Vec::new();
    for name in ["published", "deleted", "flattened", "stopped"] {
        let volume = cluster.create(restore(name, GIB, &snapshot)).await.unwrap().volume_id;
        let generation = cluster.flattening(&volume).await;
        match name {
            "published" => drop(cluster.publish(&volume, "node-1").await.unwrap()),
            "deleted" => cluster.delete(&volume).await.unwrap(),
            "flattened" => cluster.complete_flatten(&volume, generation).await,
            _ => {}
        }
        volumes.push(volume);
    }
    assert_eq!(cluster.stored(&volumes[0]).await.attachments, []);
    assert_eq!(cluster.create(restore("flattened", GIB, &snapshot)).await.unwrap().volume_id, volumes[2]);
    refused(cluster.create(wanted("flattened", GIB)).await, Code::AlreadyExists, &["created from a different source"]);

    cluster.driver.begin_stop();
    until("the driver to release the volume", async || {
        cluster.stored(&volumes[3]).await.attachments.is_empty().then_some(())
    })
    .await;
    osds.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_at_the_limit_is_flattened_before_its_snapshot() {
    let cluster = Cluster::start_at(ClusterVersion(1)).await;
    let osds = cluster.acknowledge_maps();
    let (volume, _) = cluster.chain("pvc", 16).await;

    // As release 0.1.0 took it: ready, and too deep for this cluster version.
    let by = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(number(&volume))) });
    let take = meta::CreateSnapshotRequest { name: "old".into(), volume: by, ..Default::default() };
    let snapshot_id = cluster.client.create_snapshot(take).await.unwrap().snapshot.unwrap().id.to_string();
    let old = csi::Snapshot { snapshot_id, ..Default::default() };
    refused(cluster.create(restore("r", GIB, &old)).await, Code::FailedPrecondition, &["cairn upgrade finalize"]);

    let (volumes, none) = ([volume.clone()], &[]);
    let (snapshot, group, cloned, again) = tokio::join!(
        cluster.snapshot_with("s", &volume, none),
        cluster.group_with("g", &volumes, none),
        cluster.create(clone("c", GIB, &volume)),
        cluster.snapshot("old", &volume),
    );
    refused(snapshot, Code::Aborted, &["16 parents", "being flattened"]);
    refused(group, Code::Aborted, &["being flattened"]);
    refused(cloned, Code::Aborted, &["being flattened"]);
    assert_eq!(again.snapshot_id, old.snapshot_id);

    cluster.complete_flatten(&volume, cluster.flattening(&volume).await).await;
    let snapshot = cluster.snapshot("s", &volume).await;
    let restored = cluster.create(restore("r", GIB, &snapshot)).await.unwrap().volume_id;
    assert_eq!(cluster.stored(&restored).await.parents.len(), 1);
    osds.abort();
    cluster.stop().await;
}
