//! Encrypted volumes through the CSI driver's socket, with the keys in each call's secrets.

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use cairn_proto::csi;
use cairn_proto::csi_addons::encryptionkeyrotation::EncryptionKeyRotateRequest;
use cairn_proto::csi_addons::encryptionkeyrotation::encryption_key_rotation_controller_client as rotation;
use cairn_tests::{Cluster, UpOptions, output};
use csi::controller_client::ControllerClient;
use csi::node_client::NodeClient;
use csi::volume_capability::access_mode::Mode;
use csi::volume_capability::{AccessMode, AccessType, MountVolume};
use csi::volume_content_source::{SnapshotSource, Type, VolumeSource};
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::driver;

const MIB: i64 = 1 << 20;
const MARKER: &str = "marker-in-an-encrypted-claim";
const PLAIN_MARKER: &str = "marker-in-a-plain-claim";
const FIRST: &str = "Zmlyc3Qgd3JhcHBpbmcga2V5IG9mIHRoaXMgdGVzdC4=";
const SECOND: &str = "b3RoZXIgd3JhcHBpbmcga2V5IG9mIHRoaXMgdGVzdC4=";
const KEYS: Pairs = &[("key-1", FIRST)];
const ENCRYPTED: Pairs = &[("encryption", "secret")];

type Pairs = &'static [(&'static str, &'static str)];

fn map(pairs: Pairs) -> HashMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn capability() -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
        access_type: Some(AccessType::Mount(MountVolume::default())),
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, words: &str) {
    let status = result.expect_err(words);
    assert!(status.code() == code && status.message().contains(words), "{status}");
}

/// Stages one volume at a time.
struct Driver {
    runtime: Runtime,
    channel: Channel,
    point: PathBuf,
}

impl Driver {
    fn create(&self, name: &str, size: i64, class: Pairs, keys: Pairs, source: Option<Type>) -> Result<String, Status> {
        let request = csi::CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(csi::CapacityRange { required_bytes: size, limit_bytes: 0 }),
            volume_capabilities: vec![capability()],
            parameters: map(class),
            secrets: map(keys),
            volume_content_source: source.map(|source| csi::VolumeContentSource { r#type: Some(source) }),
            ..Default::default()
        };
        let reply = self.runtime.block_on(ControllerClient::new(self.channel.clone()).create_volume(request))?;
        Ok(reply.into_inner().volume.unwrap_or_default().volume_id)
    }

    fn stage(&self, volume: &str, keys: Pairs) -> Result<(), Status> {
        std::fs::create_dir_all(&self.point)?;
        driver::publish(&self.runtime, &self.channel, volume, capability())?;
        let request = csi::NodeStageVolumeRequest {
            volume_id: volume.to_owned(),
            staging_target_path: self.point.display().to_string(),
            volume_capability: Some(capability()),
            secrets: map(keys),
            ..Default::default()
        };
        self.runtime.block_on(NodeClient::new(self.channel.clone()).node_stage_volume(request)).map(drop)
    }

    fn unstage(&self, volume: &str) -> Result<(), Status> {
        let (volume_id, staging_target_path) = (volume.to_owned(), self.point.display().to_string());
        let request = csi::NodeUnstageVolumeRequest { volume_id, staging_target_path };
        self.runtime.block_on(NodeClient::new(self.channel.clone()).node_unstage_volume(request)).map(drop)
    }

    fn rotate(&self, volume: &str, keys: Pairs) -> Result<(), Status> {
        let request =
            EncryptionKeyRotateRequest { volume_id: volume.to_owned(), secrets: map(keys), ..Default::default() };
        let mut client = rotation::EncryptionKeyRotationControllerClient::new(self.channel.clone());
        self.runtime.block_on(client.encryption_key_rotate(request)).map(drop)
    }

    fn write(&self, volume: &str, keys: Pairs, text: &str) -> Result<()> {
        self.stage(volume, keys)?;
        std::fs::write(self.point.join("file"), text)?;
        File::open(self.point.join("file"))?.sync_all()?;
        Ok(self.unstage(volume)?)
    }

    /// The file's text, and the size of the filesystem in MiB.
    fn read(&self, volume: &str, keys: Pairs) -> Result<(String, u64)> {
        self.stage(volume, keys)?;
        // The export has the keys now.
        self.stage(volume, &[])?;
        let (text, space) = (std::fs::read_to_string(self.point.join("file"))?, rustix::fs::statvfs(&self.point)?);
        self.unstage(volume)?;
        Ok((text, (space.f_blocks * space.f_frsize) >> 20))
    }
}

#[test]
fn a_claim_is_stored_as_ciphertext_and_opens_only_with_its_keys() -> Result<()> {
    let small = UpOptions { members: Some(1), osds: Some(1), osd_size: Some("1Gi"), ..UpOptions::default() };
    let mut cluster = Cluster::up(UpOptions { storage_only: true, ..small })?;
    let runtime = Runtime::new()?;
    let channel = driver::dial(&runtime, &cluster)?;
    let driver = Driver { runtime, channel, point: cluster.dir().join("staged") };
    let create = |keys| driver.create("secret", 32 * MIB, ENCRYPTED, keys, None);
    assert_refused(create(&[]), Code::FailedPrecondition, "no key file");
    let login = &[("vault-address", "http://127.0.0.1:1"), ("vault-key", "k"), ("vault-role", "r")];
    assert_refused(create(login), Code::FailedPrecondition, "only in the driver's own key file");
    let volume = create(KEYS)?;
    assert_eq!(create(&[])?, volume, "a repeated call needs no keys");
    assert_refused(driver.create("secret", 32 * MIB, &[], KEYS, None), Code::AlreadyExists, "it is encrypted");

    assert_refused(driver.stage(&volume, &[("key-1", SECOND)]), Code::FailedPrecondition, "wrong key");
    let info = cluster.cairn_json(&["volume", "info", "secret"])?;
    assert_eq!(info["attachments"].as_array().map(Vec::len), Some(0), "there is no device to format");
    driver.write(&volume, KEYS, MARKER)?;

    let mut controller = ControllerClient::new(driver.channel.clone());
    let request =
        csi::CreateSnapshotRequest { name: "s".into(), source_volume_id: volume.clone(), ..Default::default() };
    let snapshot = driver.runtime.block_on(controller.create_snapshot(request))?.into_inner().snapshot;
    let source = Some(Type::Snapshot(SnapshotSource { snapshot_id: snapshot.context("no snapshot")?.snapshot_id }));
    assert_refused(
        driver.create("copy", 32 * MIB, &[], KEYS, source.clone()),
        Code::InvalidArgument,
        "source is encrypted",
    );
    let restored = driver.create("copy", 64 * MIB, ENCRYPTED, KEYS, source)?;

    driver.rotate(&volume, &[("key-1", FIRST), ("key-2", SECOND)])?;
    assert_refused(driver.stage(&volume, KEYS), Code::FailedPrecondition, "no `key-2`");
    let capacity_range = Some(csi::CapacityRange { required_bytes: 64 * MIB, limit_bytes: 0 });
    let request =
        csi::ControllerExpandVolumeRequest { volume_id: volume.clone(), capacity_range, ..Default::default() };
    driver.runtime.block_on(controller.controller_expand_volume(request))?;
    for (volume, keys) in [(&volume, &[("key-2", SECOND)] as Pairs), (&restored, KEYS)] {
        let (text, size) = driver.read(volume, keys)?;
        assert!(text == MARKER && size > 40, "{text}, {size} MiB");
    }

    let plain = driver.create("plain", 32 * MIB, &[], &[], None)?;
    driver.write(&plain, &[], PLAIN_MARKER)?;
    assert_refused(driver.rotate(&plain, KEYS), Code::FailedPrecondition, "is not encrypted");
    let clone =
        driver.create("clone", 32 * MIB, ENCRYPTED, KEYS, Some(Type::Volume(VolumeSource { volume_id: plain })))?;
    assert_eq!(driver.read(&clone, KEYS)?.0, PLAIN_MARKER);
    driver.write(&clone, KEYS, MARKER)?;

    // The plain marker shows that the search reaches the OSD's file.
    let mut search = Command::new("grep");
    search.env("LC_ALL", "C").args(["-rahoF", "-z", "-D", "skip"]);
    search.args([MARKER, PLAIN_MARKER, FIRST, SECOND].into_iter().flat_map(|text| ["-e", text]));
    let found = String::from_utf8(output(search.arg(cluster.dir()))?.stdout)?;
    assert!(found.contains(PLAIN_MARKER) && found.replace(PLAIN_MARKER, "").trim_matches('\0').is_empty(), "{found}");
    cluster.reset()
}
