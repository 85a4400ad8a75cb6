//! Derives the parameters of StorageClasses, VolumeSnapshotClasses and VolumeAttributesClasses from the CSI driver.
//!
//! The driver names the parameters it knows when it refuses an unknown one. Each of them needs an example here, and an
//! example is an item only if the driver carries out a request with it.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use cairn_proto::csi;
use cairn_tests::Cluster;
use csi::controller_client::ControllerClient;
use csi::volume_capability::access_mode::Mode;
use csi::volume_capability::{AccessMode, AccessType, BlockVolume};
use tokio::runtime::Runtime;
use tonic::Status;

use super::list::Items;
use crate::driver;

/// Examples for both kinds of volume class. The scenario creates a pool for each. `CLASS` is the OSDs' device class.
const PLACEMENT: &[&str] = &[
    "pool=other",
    "replicas=2",
    "failureDomain=osd",
    "failureDomain=host replicas=1",
    "failureDomain=rack replicas=1",
    "failureDomain=zone replicas=1",
    "deviceClass=CLASS replicas=1",
];
const STORAGE_CLASS: &[&str] = &[
    "deleteRetention=0",
    "deleteRetention=90s",
    "deleteRetention=15m",
    "deleteRetention=24h",
    "deleteRetention=7d",
    "deleteRetention=1H30m",
    "sectorSize=512",
    "sectorSize=4096",
    "freezeFilesystem=true",
    "freezeFilesystem=false",
    "encryption=secret",
    "csi.storage.k8s.io/fstype=ext4",
    "csi.storage.k8s.io/pv/name=volume",
    "csi.storage.k8s.io/pvc/name=claim",
    "csi.storage.k8s.io/pvc/namespace=default",
];
const ATTRIBUTES_CLASS: &[&str] = &[
    "iops=1000",
    "iops=none",
    "bandwidth=100Mi",
    "bandwidth=none",
    "burst=10",
    "burst=none",
    "iops=10k",
    "bandwidth=1.5g",
    "burst=30s",
    "csi.storage.k8s.io/pvc/name=claim",
];
const SNAPSHOT_CLASS: &[&str] = &[
    "backupTarget=t",
    "freezeFilesystem=true",
    "freezeFilesystem=false",
    "csi.storage.k8s.io/volumesnapshot/name=snapshot",
    "csi.storage.k8s.io/volumesnapshot/namespace=default",
    "csi.storage.k8s.io/volumesnapshotcontent/name=content",
];

type Parameters = HashMap<String, String>;

pub(super) fn observe(cluster: &Cluster) -> Result<Items> {
    let runtime = Runtime::new()?;
    let client = ControllerClient::new(driver::dial(&runtime, cluster)?);
    let osds = cluster.cairn_json(&["osd", "ls"])?;
    let device_class = osds[0]["device_class"].as_str().context("the OSD has no device class")?;
    let create = |name: String, parameters, mutable_parameters| {
        let request = csi::CreateVolumeRequest {
            name,
            parameters,
            mutable_parameters,
            secrets: [("key-1".to_owned(), "A".repeat(43))].into(),
            capacity_range: Some(csi::CapacityRange { required_bytes: 4 << 20, limit_bytes: 0 }),
            volume_capabilities: vec![csi::VolumeCapability {
                access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
                access_type: Some(AccessType::Block(BlockVolume {})),
            }],
            ..Default::default()
        };
        runtime.block_on(client.clone().create_volume(request)).map(|reply| reply.into_inner().volume)
    };
    let in_pool = Parameters::from([("pool".to_owned(), "other".to_owned())]);
    let source = create("source".to_owned(), in_pool, Parameters::new())?.context("the reply has no volume")?;

    let mut items = try_examples("StorageClass", &[PLACEMENT, STORAGE_CLASS], device_class, |name, parameters| {
        create(name, parameters, Parameters::new()).map(drop)
    })?;
    let examples = [PLACEMENT, ATTRIBUTES_CLASS];
    items.extend(try_examples("VolumeAttributesClass", &examples, device_class, |name, mutable_parameters| {
        let volume = create(name, Parameters::new(), mutable_parameters.clone())?;
        let volume_id = volume.unwrap_or_default().volume_id;
        let request = csi::ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() };
        runtime.block_on(client.clone().controller_modify_volume(request)).map(drop)
    })?);
    items.extend(try_examples("VolumeSnapshotClass", &[SNAPSHOT_CLASS], device_class, |name, parameters| {
        let source_volume_id = source.volume_id.clone();
        let request = csi::CreateSnapshotRequest { name, source_volume_id, parameters, ..Default::default() };
        runtime.block_on(client.clone().create_snapshot(request)).map(drop)
    })?);
    Ok(items)
}

/// `request` gets an unused name for what it creates.
fn try_examples(
    class: &str,
    examples: &[&[&str]],
    device_class: &str,
    request: impl Fn(String, Parameters) -> Result<(), Status>,
) -> Result<Items> {
    let examples = examples.concat();
    let send = |number: usize, example: &str| {
        let pairs = example.split(' ').map(|pair| pair.split_once('=').expect("an example is a list of KEY=VALUE"));
        let parameters = pairs.map(|(key, value)| (key.to_owned(), value.replace("CLASS", device_class)));
        request(format!("{class}-{number}"), parameters.collect())
    };
    let refusal = send(examples.len(), "noSuchParameter=1").err().context("the driver accepts an unknown parameter")?;
    let known = refusal.message().split_once("known are: ").map(|(_, names)| names);
    ensure!(known.is_some() || refusal.message().contains("there are none"), "no list of parameters in: {refusal}");
    let mut items = Items::new();
    for (number, example) in examples.iter().enumerate() {
        match send(number, example) {
            Ok(()) => drop(items.insert(format!("{class}: {example}"))),
            Err(refusal) => println!("the driver refuses {class}: {example}: {}", refusal.message()),
        }
    }
    for name in known.into_iter().flat_map(|names| names.split(", ")) {
        let works = items.iter().any(|item| item.starts_with(&format!("{class}: {name}=")));
        ensure!(works, "the driver accepts no example of the {class} parameter `{name}`; see {}", file!());
    }
    Ok(items)
}
