//! The cluster version in the state machine, and the survey before a finalize.

use cairn_meta_core::upgrade::{self, Reports};
use cairn_meta_core::{Machine, version};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    AnnounceRequest, AttachMode, Command, CreatePoolRequest, CreateVolumeRequest, DaemonKind, Location,
    MuteHealthRequest, Pool, PublishVolumeRequest, RaiseClusterVersion, RegisterNodeRequest, VersionStep, VolumeRef,
    volume_ref,
};
use cairn_types::ClusterVersion;
use prost::Message;

use crate::cluster::Cluster;

const NEW: ClusterVersion = ClusterVersion::NEWEST;

pub(crate) fn finalize(cluster: &mut Cluster) {
    cluster.version = NEW.0;
    cluster.run(Payload::RaiseClusterVersion(RaiseClusterVersion { version: NEW.0 })).unwrap();
}

/// One OSD, a volume that is published to the node `busy`, and the node `idle`.
pub(crate) fn populated() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.add_disk("a", Location { zone: "z".into(), rack: "r".into(), host: "h".into() }, 1 << 40);
    cluster.register("a").unwrap();
    let pool = Some(Pool { name: "default".into(), size: 1, min_size: 1, ..Pool::default() });
    cluster.run(Payload::CreatePool(CreatePoolRequest { pool, ..Default::default() })).unwrap();
    cluster
        .run(Payload::CreateVolume(CreateVolumeRequest { name: "v".into(), size: 4096, ..Default::default() }))
        .unwrap();
    for name in ["busy", "idle"] {
        cluster.run(Payload::RegisterNode(RegisterNodeRequest { name: name.into(), ..Default::default() })).unwrap();
    }
    let volume = Some(VolumeRef { by: Some(volume_ref::By::Id(1)) });
    let publish =
        PublishVolumeRequest { mutation: None, volume, node: "busy".into(), mode: AttachMode::Exclusive.into() };
    cluster.run(Payload::PublishVolume(publish)).unwrap();
    cluster
}

#[test]
fn raising_the_version_starts_one_epoch_and_records_the_next_ids() {
    let mut cluster = populated();
    let epoch = cluster.machine.map().epoch;
    assert_eq!(cluster.machine.map_full().cluster_version, 0, "as release 0.1.0 sends it");
    finalize(&mut cluster);
    finalize(&mut cluster);
    let machine = Machine::open(&cluster.state).unwrap();
    assert_eq!((machine.version(), machine.map().epoch), (NEW, epoch.next()));
    assert_eq!(machine.version_steps(), [VersionStep { version: NEW.0, first_volume: 2, first_snapshot: 1 }]);
    assert_eq!(version::of_state(&cluster.state), Ok(NEW));
}

#[test]
fn a_command_of_a_newer_build_is_never_answered_with_a_refusal() {
    let mut cluster = Cluster::new();
    let command = Command { version: NEW.0 + 1, ..Command::default() }.encode_to_vec();
    assert!(cluster.machine.apply(&cluster.state, 2, &command).is_err());
}

#[test]
fn a_new_health_check_can_be_muted_only_after_finalize() {
    let mute = |code: &str| Payload::MuteHealth(MuteHealthRequest { code: code.into(), ..Default::default() });
    assert_eq!(["OSD_DOWN", "UPGRADE_MIXED_VERSIONS"].map(|code| version::needed_by(&mute(code)).0), [1, 2]);
    let mut cluster = Cluster::new();
    let refused = cluster.run(mute("UPGRADE_MIXED_VERSIONS")).unwrap_err();
    assert!(refused.remedy.ends_with("POOL_TOO_FEW_PGS, SLOW_OPS"), "the reply of release 0.1.0: {refused:?}");
    finalize(&mut cluster);
    cluster.run(mute("UPGRADE_MIXED_VERSIONS")).unwrap();
}

#[test]
fn a_silent_node_blocks_a_finalize_only_if_it_has_volumes() {
    let cluster = populated();
    let address = cluster.machine.map().osds.values().next().unwrap().addresses[0].clone();
    let daemon = |kind: DaemonKind, host: &str, address: &str, version: ClusterVersion| AnnounceRequest {
        kind: kind.into(),
        host: host.into(),
        address: address.into(),
        build: format!("build {version}"),
        supported_version: version.0,
        conditions: Vec::new(),
    };
    let check = |daemons: &[AnnounceRequest], ignore: &[String]| {
        let reports = Reports { daemons: daemons.to_vec(), ..Reports::default() };
        upgrade::check_finalize(&upgrade::survey(&cluster.machine, &reports, NEW), NEW, ignore)
            .map_err(|refusal| refusal.message)
    };
    let mut daemons = vec![daemon(DaemonKind::Osd, "h", &address, NEW)];
    let silent = check(&daemons, &[]).unwrap_err();
    assert!(
        silent.contains("attach on busy") && silent.contains("csi on busy") && !silent.contains("idle"),
        "{silent}"
    );
    assert_eq!(check(&daemons, &["busy".into()]), Ok(()));
    assert!(check(&[], &["busy".into(), "h".into()]).unwrap_err().contains("osd-0 on h"), "an OSD cannot be ignored");
    daemons.extend([DaemonKind::Attach, DaemonKind::Csi].map(|kind| daemon(kind, "busy", "", NEW)));
    assert_eq!(check(&daemons, &[]), Ok(()));
    daemons.extend([NEW, ClusterVersion::FIRST].map(|version| daemon(DaemonKind::Csi, "", "", version)));
    assert!(check(&daemons, &[]).unwrap_err().ends_with(": csi runs build 1"), "the older of two controllers counts");
}
