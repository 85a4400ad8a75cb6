//! The commands of cluster version 5: the envelopes of encrypted volumes through clones, rotation, rekeying and deletion.

use cairn_meta_core::{encryption, query};
use cairn_proto::meta::command::Payload;
use cairn_proto::meta::command_reply::Result as Answer;
use cairn_proto::meta::{
    AttachMode, CommandError, CreateVolumeRequest, CreateVolumeV2Request, DeleteVolumeRequest, ErrorCode, KeyEnvelope,
    ListVolumeKeysRequest, RekeyVolumeRequest, ReleaseParentsRequest, RewrapVolumeKeysRequest, Volume,
};

use crate::cluster::Cluster;
use crate::extensions::{attach, create, finalized, named, remove, snapshot, volume};

fn envelope(key_id: u64, version: u32) -> KeyEnvelope {
    KeyEnvelope { key_id, provider: "secret".into(), version, wrapped: vec![7; 92].into(), ..Default::default() }
}

fn encrypted(cluster: &mut Cluster, name: &str, source: Option<&str>, key_id: u64) -> Result<Volume, CommandError> {
    let volume = CreateVolumeRequest { name: name.into(), size: 4096, source: source.map(named), ..Default::default() };
    let (volume, envelopes) = (Some(volume), vec![envelope(key_id, 1)]);
    let request = CreateVolumeV2Request { volume, key_id, envelopes, ..Default::default() };
    let Answer::CreateVolume(reply) = cluster.run(Payload::CreateVolumeV2(request))? else { panic!("another answer") };
    Ok(reply.volume.unwrap())
}

fn rekey(cluster: &mut Cluster, name: &str, generation: u64, key_id: u64) -> Result<Volume, CommandError> {
    let request =
        RekeyVolumeRequest { mutation: None, volume: volume(name), generation, envelope: Some(envelope(key_id, 1)) };
    let Answer::EnterPool(reply) = cluster.run(Payload::RekeyVolume(request))? else { panic!("another answer") };
    Ok(reply.volume.unwrap())
}

/// Each listed volume as `name key:version...`, with a `-` in front if it is deleted.
fn listed(cluster: &Cluster) -> Vec<String> {
    let all = encryption::list_volume_keys(&cluster.state, &ListVolumeKeysRequest::default()).unwrap().volumes;
    let line = |keys: cairn_proto::meta::VolumeKeys| {
        let envelopes: String = keys.envelopes.iter().map(|one| format!(" {}:{}", one.key_id, one.version)).collect();
        format!("{}{}{envelopes}", if keys.deleted { "-" } else { "" }, keys.name)
    };
    all.into_iter().map(line).collect()
}

#[test]
fn a_clone_keeps_its_key_when_its_source_is_rotated_and_deleted() {
    let mut cluster = finalized();
    let source = encrypted(&mut cluster, "e", None, 5).unwrap();
    assert_eq!(encrypted(&mut cluster, "e", None, 6).unwrap().key_id, 5, "a repeated request");
    assert_eq!(create(&mut cluster, "e", None, 0).unwrap_err().code(), ErrorCode::AlreadyExists);
    create(&mut cluster, "plain", None, 0).unwrap();
    assert_eq!(encrypted(&mut cluster, "plain", None, 6).unwrap_err().code(), ErrorCode::AlreadyExists);

    assert_eq!(snapshot(&mut cluster, "e", "s", true).unwrap().key_id, 5);
    let clone = create(&mut cluster, "clone", Some("e@s"), 0).unwrap();
    assert_eq!((clone.key_id, clone.parents[0].key_id), (5, 5));
    let incomplete = encrypted(&mut cluster, "other", Some("e@s"), 6).unwrap_err();
    assert_eq!(incomplete.message, "the request has no envelope for data key 0000000000000005");

    let mut rewrap = |previous, envelopes| {
        let request = RewrapVolumeKeysRequest { mutation: None, data: source.id, previous, envelopes };
        cluster.run(Payload::RewrapVolumeKeys(request)).map(drop).map_err(|error| error.code())
    };
    assert_eq!(rewrap(vec![envelope(5, 1)], vec![envelope(6, 2)]), Err(ErrorCode::InvalidArgument));
    assert_eq!(rewrap(vec![envelope(5, 1)], vec![envelope(5, 2)]), Ok(()));
    assert_eq!(rewrap(vec![envelope(5, 1)], vec![envelope(5, 3)]), Err(ErrorCode::Conflict));
    assert_eq!(listed(&cluster), ["e 5:2", "clone 5:1"]);

    cluster.run(Payload::DeleteVolume(DeleteVolumeRequest { mutation: None, volume: volume("e"), now: true })).unwrap();
    assert_eq!(listed(&cluster), ["-e 5:2", "clone 5:1"], "its snapshot can still be restored");
    remove(&mut cluster, "s").unwrap();
    assert_eq!(listed(&cluster), ["clone 5:1"]);
}

#[test]
fn a_rekey_needs_the_old_key_until_the_data_is_copied() {
    let mut cluster = finalized();
    encrypted(&mut cluster, "e", None, 5).unwrap();
    let generation = attach(&mut cluster, "e", AttachMode::Exclusive).unwrap();
    assert_eq!(rekey(&mut cluster, "e", generation + 1, 6).unwrap_err().code(), ErrorCode::FailedPrecondition);
    let rekeyed = rekey(&mut cluster, "e", generation, 6).unwrap();
    assert_eq!((rekeyed.key_id, rekeyed.parents[0].key_id, &rekeyed.moves_to), (6, 5, &rekeyed.pool_name));
    let fence = &cluster.machine.map().volumes[&rekeyed.data_id()];
    assert!(fence.encrypted && fence.moving);
    assert_eq!(rekey(&mut cluster, "e", generation, 6).unwrap(), rekeyed, "a repeated request");
    assert!(rekey(&mut cluster, "e", generation, 7).unwrap_err().message.contains("being moved or re-encrypted"));
    assert_eq!(listed(&cluster), ["e 5:1 6:1"]);

    let release = ReleaseParentsRequest { mutation: None, volume: volume("e"), generation, nearest: 0 };
    cluster.run(Payload::ReleaseParents(release.clone())).unwrap();
    assert_eq!(listed(&cluster), ["e 6:1"]);

    // A snapshot from the time of the copy reads the old location for as long as it exists.
    rekey(&mut cluster, "e", generation, 7).unwrap();
    snapshot(&mut cluster, "e", "during", true).unwrap();
    cluster.run(Payload::ReleaseParents(release)).unwrap();
    assert_eq!(listed(&cluster), ["e 6:1 7:1"]);
    assert!(query::required_volume(&cluster.state, volume("e").as_ref()).unwrap().parents.is_empty());
    assert!(rekey(&mut cluster, "e", generation, 8).unwrap_err().message.contains("has 1 snapshot"));
}
