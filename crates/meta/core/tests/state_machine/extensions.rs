//! The commands of cluster version 4: sector sizes, snapshot names per volume, deep clones, freezes and growing OSDs.

use cairn_meta_core::{Failure, query};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AttachMode, AttachRequest, ChangeVolumeRequest, CommandError, Completed, CreateSnapshotRequest,
    CreateSnapshotV2Request, CreateVolumeRequest, CreateVolumeV2Request, DeleteSnapshotRequest, DeleteVolumeRequest,
    DetachRequest, ErrorCode, Freeze, FreezeOutcome, GrowOsdRequest, PublishVolumeRequest, ReportDrainedRequest,
    ReportFreezeRequest, SetOsdPlaced, SetSectorSizeRequest, Snapshot, SnapshotRef, Volume, VolumeRef, snapshot_ref,
    volume_ref,
};
use cairn_types::OsdId;

use crate::cluster::Cluster;
use crate::versions::{finalize, populated};

pub(crate) fn volume(name: &str) -> Option<VolumeRef> {
    Some(VolumeRef { by: Some(volume_ref::By::Name(name.into())) })
}

pub(crate) fn named(name: &str) -> SnapshotRef {
    SnapshotRef { by: Some(snapshot_ref::By::Name(name.into())) }
}

pub(crate) fn finalized() -> Cluster {
    let mut cluster = populated();
    finalize(&mut cluster);
    cluster
}

pub(crate) fn create(
    cluster: &mut Cluster,
    name: &str,
    source: Option<&str>,
    sector_size: u32,
) -> Result<Volume, CommandError> {
    let request =
        CreateVolumeRequest { name: name.into(), size: 4096, source: source.map(named), ..Default::default() };
    let payload = match sector_size {
        0 => Payload::CreateVolume(request),
        _ => {
            Payload::CreateVolumeV2(CreateVolumeV2Request { volume: Some(request), sector_size, ..Default::default() })
        }
    };
    let Answer::CreateVolume(reply) = cluster.run(payload)? else { panic!("another answer") };
    Ok(reply.volume.unwrap())
}

pub(crate) fn snapshot(
    cluster: &mut Cluster,
    of: &str,
    name: &str,
    name_per_volume: bool,
) -> Result<Snapshot, CommandError> {
    let request = CreateSnapshotRequest { name: name.into(), volume: volume(of), ..Default::default() };
    let payload = match name_per_volume {
        false => Payload::CreateSnapshot(request),
        true => Payload::CreateSnapshotV2(CreateSnapshotV2Request {
            snapshot: Some(request),
            name_per_volume,
            ..Default::default()
        }),
    };
    let Answer::CreateSnapshot(reply) = cluster.run(payload)? else { panic!("another answer") };
    Ok(reply.snapshot.unwrap())
}

fn get(cluster: &Cluster, reference: &str) -> Result<Option<Snapshot>, Failure> {
    Ok(query::snapshot(&cluster.machine, &cluster.state, &named(reference))?.and_then(|reply| reply.snapshot))
}

fn id_of(cluster: &Cluster, reference: &str) -> Option<u64> {
    get(cluster, reference).unwrap().map(|snapshot| snapshot.id)
}

pub(crate) fn remove(cluster: &mut Cluster, reference: &str) -> Result<Answer, CommandError> {
    cluster.run(Payload::DeleteSnapshot(DeleteSnapshotRequest { mutation: None, snapshot: Some(named(reference)) }))
}

pub(crate) fn attach(cluster: &mut Cluster, name: &str, mode: AttachMode) -> Result<u64, CommandError> {
    let data_session = u128::from(cluster.index).to_be_bytes().to_vec().into();
    let node = "idle".into();
    let request = AttachRequest { volume: volume(name), node, mode: mode.into(), data_session, ..Default::default() };
    let Answer::Attach(reply) = cluster.run(Payload::Attach(request))? else { panic!("another answer") };
    Ok(reply.generation)
}

#[test]
fn two_volumes_may_have_a_snapshot_of_the_same_name() {
    let mut cluster = finalized();
    create(&mut cluster, "w", None, 0).unwrap();
    let first = snapshot(&mut cluster, "v", "daily", false).unwrap().id;
    assert_eq!([id_of(&cluster, "daily"), id_of(&cluster, "v@daily")], [Some(first); 2]);
    assert_eq!(snapshot(&mut cluster, "w", "daily", false).unwrap_err().code(), ErrorCode::AlreadyExists);
    let second = snapshot(&mut cluster, "w", "daily", true).unwrap().id;
    for (of, id) in [("v", first), ("w", second)] {
        assert_eq!(snapshot(&mut cluster, of, "daily", true).unwrap().id, id, "a repeated request");
        assert_eq!(id_of(&cluster, &format!("{of}@daily")), Some(id));
    }
    assert!(get(&cluster, "daily").is_err());
    let ambiguous = remove(&mut cluster, "daily").unwrap_err();
    assert_eq!(ambiguous.remedy, format!("say which: v@daily (id:{first}), w@daily (id:{second})"));
    assert_eq!(create(&mut cluster, "copy", Some("w@daily"), 0).unwrap().parents[0].snapshot, second);

    remove(&mut cluster, "v@daily").unwrap();
    assert_eq!([id_of(&cluster, "v@daily"), id_of(&cluster, "daily")], [None, Some(second)]);
    assert_eq!(snapshot(&mut cluster, "v", "daily", false).unwrap_err().code(), ErrorCode::AlreadyExists);
    remove(&mut cluster, "daily").unwrap();
    assert_eq!(id_of(&cluster, "w@daily"), None);
}

#[test]
fn names_may_contain_the_separator_and_outlive_their_volume() {
    let mut cluster = finalized();
    create(&mut cluster, "a@b", None, 0).unwrap();
    let odd = snapshot(&mut cluster, "a@b", "c@d", true).unwrap().id;
    assert_eq!([id_of(&cluster, "a@b@c@d"), id_of(&cluster, "c@d")], [Some(odd); 2]);
    cluster.run(Payload::DeleteVolume(DeleteVolumeRequest { volume: volume("a@b"), ..Default::default() })).unwrap();
    assert_eq!(id_of(&cluster, "a@b@c@d"), Some(odd));
    // A new volume of that name does not inherit the old one's snapshots.
    create(&mut cluster, "a@b", None, 0).unwrap();
    assert_eq!(id_of(&cluster, "a@b@c@d"), None);
    assert_ne!(snapshot(&mut cluster, "a@b", "c@d", true).unwrap().id, odd);
}

#[test]
fn a_snapshot_goes_by_the_current_name_of_its_volume() {
    let mut cluster = finalized();
    snapshot(&mut cluster, "v", "daily", true).unwrap();
    let rename = ChangeVolumeRequest { volume: volume("v"), name: "w".into(), ..Default::default() };
    cluster.run(Payload::ChangeVolume(rename)).unwrap();
    assert_eq!(get(&cluster, "w@daily").unwrap().unwrap().volume_name, "w");
    assert_eq!(id_of(&cluster, "v@daily"), None);
}

#[test]
fn before_the_finalize_a_command_reads_names_as_the_first_release_does() {
    let mut cluster = populated();
    snapshot(&mut cluster, "v", "daily", false).unwrap();
    assert_eq!(create(&mut cluster, "copy", Some("v@daily"), 0).unwrap_err().code(), ErrorCode::NotFound);
    assert!(id_of(&cluster, "v@daily").is_some(), "a query is not replayed, so it may know more");
}

#[test]
fn every_snapshot_can_be_cloned() {
    let mut cluster = populated();
    create(&mut cluster, "g0", None, 0).unwrap();
    for depth in 1..=64 {
        let (source, name) = (format!("s{depth}"), format!("g{depth}"));
        snapshot(&mut cluster, &format!("g{}", depth - 1), &source, false).unwrap();
        if depth == 17 {
            assert!(create(&mut cluster, &name, Some(&source), 0).is_err(), "the limit of release 0.1.0");
            finalize(&mut cluster);
        }
        assert_eq!(create(&mut cluster, &name, Some(&source), 0).unwrap().parents.len(), depth);
    }
    let refused = snapshot(&mut cluster, "g64", "last", false).unwrap_err();
    assert_eq!(refused.remedy, "flatten it first: cairn volume flatten g64");
    let generation = attach(&mut cluster, "g64", AttachMode::Exclusive).unwrap();
    let completed = Completed::Flatten.into();
    cluster
        .run(Payload::Detach(DetachRequest { mutation: None, volume: volume("g64"), generation, completed }))
        .unwrap();
    snapshot(&mut cluster, "g64", "last", false).unwrap();
    assert!(create(&mut cluster, "g64", Some("s64"), 0).unwrap().parents.is_empty(), "a repeated request finds it");
}

#[test]
fn the_sector_size_is_inherited_and_allows_one_writing_node() {
    let mut cluster = finalized();
    assert_eq!(create(&mut cluster, "odd", None, 1024).unwrap_err().remedy, "use 512 or 4096");
    assert_eq!(create(&mut cluster, "small", None, 512).unwrap().sector_bytes(), 512);
    assert_eq!(create(&mut cluster, "small", None, 4096).unwrap_err().code(), ErrorCode::AlreadyExists);
    assert_eq!(snapshot(&mut cluster, "small", "s", true).unwrap().sector_bytes(), 512);
    assert_eq!(create(&mut cluster, "clone", Some("s"), 0).unwrap().sector_bytes(), 512);

    assert!(attach(&mut cluster, "clone", AttachMode::Shared).unwrap_err().message.contains("512-byte sectors"));
    let publish = |name| {
        let (node, mode) = ("idle".into(), AttachMode::Shared.into());
        Payload::PublishVolume(PublishVolumeRequest { mutation: None, volume: volume(name), node, mode })
    };
    let set = |name, sector_size| {
        Payload::SetSectorSize(SetSectorSizeRequest { mutation: None, volume: volume(name), sector_size })
    };
    assert!(cluster.run(publish("clone")).is_err());
    cluster.run(set("clone", 4096)).unwrap();
    cluster.run(publish("clone")).unwrap();
    assert!(cluster.run(set("clone", 512)).unwrap_err().message.contains("only one node"));
    attach(&mut cluster, "small", AttachMode::Exclusive).unwrap();
    assert!(cluster.run(set("small", 4096)).unwrap_err().message.contains("is attached"));
}

#[test]
fn a_freeze_is_recorded_only_while_the_snapshot_waits_for_that_node() {
    let mut cluster = finalized();
    let id = create(&mut cluster, "w", None, 0).unwrap().id;
    let generation = attach(&mut cluster, "w", AttachMode::Exclusive).unwrap();
    let taken = snapshot(&mut cluster, "w", "s", true).unwrap().id;
    let report = |cluster: &mut Cluster, generation, outcome: FreezeOutcome| {
        let freeze = Some(Freeze { outcome: outcome.into(), error: String::new() });
        let request = ReportFreezeRequest { mutation: None, snapshot: taken, generation, freeze };
        cluster.run(Payload::ReportFreeze(request)).unwrap();
        get(cluster, "s").unwrap().unwrap().freeze.map(|freeze| freeze.outcome())
    };
    assert_eq!(report(&mut cluster, generation + 1, FreezeOutcome::Frozen), None);
    assert_eq!(report(&mut cluster, generation, FreezeOutcome::Frozen), Some(FreezeOutcome::Frozen));
    let drained = ReportDrainedRequest { mutation: None, volume: id, generation, snapshot: taken };
    cluster.run(Payload::ReportDrained(drained)).unwrap();
    assert_eq!(report(&mut cluster, generation, FreezeOutcome::Failed), Some(FreezeOutcome::Frozen));
}

#[test]
fn the_weight_of_an_osd_follows_its_capacity_unless_it_was_set() {
    let mut cluster = finalized();
    let id = cluster.osd("a");
    let seen = |cluster: &Cluster| {
        let osd = &cluster.machine.map().osds[&OsdId(id)];
        (osd.capacity >> 40, osd.weight >> 16)
    };
    let grow = |cluster: &mut Cluster, tib: u64| {
        let request =
            GrowOsdRequest { mutation: None, id, incarnation: cluster.disks["a"].incarnation, capacity: tib << 40 };
        cluster.run(Payload::GrowOsd(request)).unwrap();
        seen(cluster)
    };
    assert_eq!([grow(&mut cluster, 2), grow(&mut cluster, 1)], [(2, 2); 2]);
    cluster.disks.get_mut("a").unwrap().register.capacity = 3 << 40;
    cluster.register("a").unwrap();
    assert_eq!(seen(&cluster), (3, 3));
    cluster.run(Payload::SetOsdPlaced(SetOsdPlaced { id, placed: true, weight: Some(1 << 16) })).unwrap();
    assert_eq!(grow(&mut cluster, 4), (4, 1));
}
