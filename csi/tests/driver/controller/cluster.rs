//! A real metadata member with three registered OSDs, and the controller half of the driver before it.

use std::collections::HashMap;
use std::time::Duration;

use cairn_csi::Mode;
use cairn_meta_client::MetaClient;
use cairn_proto::{csi, meta};
use csi::controller_client::ControllerClient;
use csi::volume_capability::access_mode::Mode as Access;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::{Driver, mount};

pub(crate) const GIB: i64 = 1 << 30;

pub(crate) struct Cluster {
    _dir: tempfile::TempDir,
    pub(crate) driver: Driver,
    pub(crate) client: MetaClient,
    /// Numbers and incarnations.
    pub(crate) osds: Vec<(u32, u64)>,
    pub(crate) controller: ControllerClient<Channel>,
    stop: CancellationToken,
    member: tokio::task::JoinHandle<Result<(), cairn_meta::Error>>,
}

impl Cluster {
    /// One member, three OSDs of 10 GiB on one host, the pool `default` of three copies on different OSDs.
    pub(crate) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address = format!("127.0.0.1:{port}");
        let members = vec![(1, address.clone())];
        let mut config = cairn_meta::Config::new(1, dir.path().join("meta"), address.clone(), members);
        config.heartbeat = Duration::from_millis(20);
        config.election = Duration::from_millis(100);
        config.osd_silence = Duration::from_secs(600);
        let stop = CancellationToken::new();
        let member = tokio::spawn(cairn_meta::run(config, stop.clone()));
        let client = MetaClient::new(&[&address]).unwrap();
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
        let driver = Driver::start(dir.path(), Mode::Controller, vec![address]).await;
        let controller = ControllerClient::new(driver.channel.clone());
        Self { _dir: dir, driver, client, osds, controller, stop, member }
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

    pub(crate) async fn stop(self) {
        drop(self.controller);
        self.driver.stop().await;
        self.stop.cancel();
        self.member.await.unwrap().unwrap();
    }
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
