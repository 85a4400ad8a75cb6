//! Test fixture: the controller plugin with a real metadata member and three registered OSDs.

use std::collections::HashMap;
use std::time::Duration;

use cairn_csi::Mode;
use cairn_meta_client::MetaClient;
use cairn_proto::{csi, meta};
use cairn_types::ClusterVersion;
use cairn_types::handle::Handle;
use csi::controller_client::ControllerClient;
use csi::volume_capability::access_mode::Mode as Access;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::{Driver, mount};

pub(crate) const GIB: i64 = 1 << 30;

pub(crate) struct Cluster {
    dir: tempfile::TempDir,
    /// Of the member.
    pub(crate) address: String,
    pub(crate) driver: Driver,
    pub(crate) client: MetaClient,
    /// Numbers and incarnations.
    pub(crate) osds: Vec<(u32, u64)>,
    pub(crate) controller: ControllerClient<Channel>,
    member: Option<(CancellationToken, tokio::task::JoinHandle<Result<(), cairn_meta::Error>>)>,
}

impl Cluster {
    /// One member, three OSDs of 10 GiB on one host, the pool `default` of three copies on different OSDs.
    pub(crate) async fn start() -> Self {
        Self::start_at(ClusterVersion::NEWEST).await
    }

    /// The same, with a member that supports no newer cluster version than this.
    pub(crate) async fn start_at(version: ClusterVersion) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address = format!("127.0.0.1:{port}");
        let client = MetaClient::new(&[&address]).unwrap();
        let driver = Driver::start(dir.path(), Mode::Controller, vec![address.clone()]).await;
        let controller = ControllerClient::new(driver.channel.clone());
        let mut cluster = Self { dir, address, driver, client, osds: Vec::new(), controller, member: None };
        cluster.start_member(version);
        cluster.populate().await;
        cluster
    }

    /// Replaces the cluster with an empty one at the same address. The driver keeps running.
    pub(crate) async fn reinstall(&mut self) {
        self.stop_member().await;
        std::fs::remove_dir_all(self.dir.path().join("meta")).unwrap();
        self.client = MetaClient::new(&[&self.address]).unwrap();
        self.start_member(ClusterVersion::NEWEST);
        self.populate().await;
    }

    /// Restarts the member as the newest build and finalizes. The driver keeps running.
    pub(crate) async fn upgrade(&mut self) {
        self.stop_member().await;
        self.start_member(ClusterVersion::NEWEST);
        // No process stands behind the OSDs and the nodes, so none of them announces a build.
        for (osd, incarnation) in self.osds.iter().copied() {
            let evidence = meta::DownEvidence::Exited.into();
            let request = meta::ReportDownRequest { osd, incarnation, evidence, ..Default::default() };
            self.client.report_down(request).await.unwrap();
        }
        let request = meta::FinalizeRequest { dry_run: false, ignore_nodes: vec!["node-1".into(), "node-2".into()] };
        self.client.finalize_upgrade(request).await.unwrap();
    }

    pub(crate) async fn id(&self) -> String {
        self.client.status(meta::StatusRequest { confirmed: true }).await.unwrap().cluster_id
    }

    pub(crate) async fn stop_member(&mut self) {
        if let Some((stop, member)) = self.member.take() {
            stop.cancel();
            member.await.unwrap().unwrap();
        }
    }

    fn start_member(&mut self, version: ClusterVersion) {
        let members = vec![(1, self.address.clone())];
        let mut config = cairn_meta::Config::new(1, self.dir.path().join("meta"), self.address.clone(), members);
        config.supported_version = version;
        config.heartbeat = Duration::from_millis(20);
        config.election = Duration::from_millis(100);
        config.osd_silence = Duration::from_secs(600);
        let stop = CancellationToken::new();
        self.member = Some((stop.clone(), tokio::spawn(cairn_meta::run(config, stop))));
    }

    async fn populate(&mut self) {
        let client = &self.client;
        let location = Some(meta::Location { host: "node-1".into(), ..meta::Location::default() });
        let mut osds = Vec::new();
        for number in 0..3u8 {
            let request = meta::RegisterOsdRequest {
                uuid: vec![number + 1; 16].into(),
                addresses: vec![format!("unix:/run/osd-{number}")],
                location: location.clone(),
                device_class: "ssd".into(),
                capacity: 10 << 30,
                protocol: 2,
                ..meta::RegisterOsdRequest::default()
            };
            let registered = client.register_osd(request).await.unwrap();
            osds.push((registered.id, registered.incarnation));
        }
        let pool = meta::Pool {
            name: "default".into(),
            size: 3,
            min_size: 2,
            failure_domain: "osd".into(),
            ..Default::default()
        };
        let request = meta::CreatePoolRequest { pool: Some(pool), ..Default::default() };
        client.create_pool(request).await.unwrap();
        for node in ["node-1", "node-2"] {
            let request = meta::RegisterNodeRequest { name: node.into(), ..Default::default() };
            client.register_node(request).await.unwrap();
        }
        self.osds = osds;
    }

    pub(crate) async fn create(&self, request: csi::CreateVolumeRequest) -> Result<csi::Volume, Status> {
        let reply = self.controller.clone().create_volume(request).await?;
        Ok(reply.into_inner().volume.unwrap())
    }

    pub(crate) async fn publish(&self, volume: &str, node: &str) -> Result<HashMap<String, String>, Status> {
        let request = csi::ControllerPublishVolumeRequest {
            volume_id: volume.into(),
            node_id: node.into(),
            volume_capability: Some(mount(Access::SingleNodeWriter)),
            ..Default::default()
        };
        Ok(self.controller.clone().controller_publish_volume(request).await?.into_inner().publish_context)
    }

    pub(crate) async fn unpublish(&self, volume: &str, node: &str) -> Result<(), Status> {
        let request = csi::ControllerUnpublishVolumeRequest {
            volume_id: volume.into(),
            node_id: node.into(),
            ..Default::default()
        };
        self.controller.clone().controller_unpublish_volume(request).await.map(drop)
    }

    pub(crate) async fn one(&self, volume: &str) -> Result<csi::ControllerGetVolumeResponse, Status> {
        let request = csi::ControllerGetVolumeRequest { volume_id: volume.into() };
        self.controller.clone().controller_get_volume(request).await.map(tonic::Response::into_inner)
    }

    pub(crate) async fn delete(&self, volume: &str) -> Result<(), Status> {
        let request = csi::DeleteVolumeRequest { volume_id: volume.into(), ..Default::default() };
        self.controller.clone().delete_volume(request).await.map(drop)
    }

    pub(crate) async fn stop(mut self) {
        self.stop_member().await;
        drop(self.controller);
        self.driver.stop().await;
    }
}

/// The id that a handle has in the metadata service.
pub(crate) fn number(handle: &str) -> u64 {
    Handle::parse(handle).unwrap().number
}

pub(crate) fn wanted(name: &str, bytes: i64) -> csi::CreateVolumeRequest {
    csi::CreateVolumeRequest {
        name: name.into(),
        capacity_range: Some(csi::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
        volume_capabilities: vec![mount(Access::SingleNodeWriter)],
        ..Default::default()
    }
}

pub(crate) fn refused<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code, words: &[&str]) {
    let status = outcome.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
    words.iter().for_each(|word| assert!(status.message().contains(word), "`{word}` is not in: {}", status.message()));
}
