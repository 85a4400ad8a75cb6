//! Commands that build a synthetic cluster: ten OSDs of 4 to 16 TiB per host, and ten hosts per rack.

use bytes::Bytes;
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{
    AttachMode, AttachRequest, Command, CreatePoolRequest, CreateVolumeRequest, InitCluster, Location, Pool,
    RegisterNodeRequest, RegisterOsdRequest, VolumeRef, volume_ref,
};
use cairn_types::id::mix;
use prost::Message;

/// Encodes a command. All use one session, so replies are cached and dropped as for a real client. `seq` starts at 1.
pub(crate) fn command(seq: u64, payload: Payload) -> Vec<u8> {
    let (session, payload) = (uuid(0), Some(payload));
    Command { version: 1, session, seq, acked_through: seq - 1, now_s: 1, payload, ..Default::default() }
        .encode_to_vec()
}

pub(crate) fn cluster(osds: u32) -> impl Iterator<Item = Payload> {
    let node = RegisterNodeRequest { name: "node".into(), location: place(0), ..Default::default() };
    let first = [
        Payload::InitCluster(InitCluster { cluster: uuid(0), min_protocol: 2, cluster_version: 0, security: None }),
        Payload::RegisterNode(node),
    ];
    first.into_iter().chain((0..osds).map(osd))
}

pub(crate) fn osd(number: u32) -> Payload {
    Payload::RegisterOsd(RegisterOsdRequest {
        uuid: uuid(number),
        addresses: vec![format!("tcp:host-{}:{}", number / 10, 7000 + number % 10)],
        location: place(number / 10),
        device_class: "ssd".into(),
        capacity: 4 << (40 + mix(number.into()) % 3),
        protocol: 2,
        ..Default::default()
    })
}

/// Creates the fewest three-copy pools that have `pgs` PGs in total.
pub(crate) fn pools(mut pgs: u32) -> impl Iterator<Item = Payload> {
    (0..).map_while(move |number| {
        let pg_count = 1 << pgs.checked_ilog2()?.min(14);
        pgs -= pg_count;
        let pool = Some(Pool { name: format!("pool-{number}"), pg_count, ..Default::default() });
        Some(Payload::CreatePool(CreatePoolRequest { pool, ..Default::default() }))
    })
}

/// A volume name as long as those that Kubernetes generates. The names are unordered.
pub(crate) fn volume_name(number: u32) -> String {
    format!("pvc-{:036x}", mix(number.into()))
}

pub(crate) fn volume(number: u32) -> Payload {
    let name = volume_name(number);
    Payload::CreateVolume(CreateVolumeRequest { name, pool: "pool-0".into(), size: 1 << 30, ..Default::default() })
}

pub(crate) fn attach(number: u32) -> Payload {
    Payload::Attach(AttachRequest {
        volume: Some(VolumeRef { by: Some(volume_ref::By::Id(u64::from(number) + 1)) }),
        node: "node".into(),
        mode: AttachMode::Exclusive.into(),
        data_session: uuid(number),
        ..Default::default()
    })
}

pub(crate) fn named(volume: &str) -> Option<VolumeRef> {
    Some(VolumeRef { by: Some(volume_ref::By::Name(volume.to_owned())) })
}

fn place(host: u32) -> Option<Location> {
    Some(Location { zone: "zone".into(), rack: format!("rack-{}", host / 10), host: format!("host-{host}") })
}

fn uuid(number: u32) -> Bytes {
    Bytes::copy_from_slice(&(u128::from(number) + 1).to_be_bytes())
}
