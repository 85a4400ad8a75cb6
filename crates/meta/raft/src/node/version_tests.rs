//! Three members, of which the third may stand for an older build. Nothing filters the messages between them.

use cairn_proto::meta::command::Payload;
use cairn_proto::meta::{Command, InitCluster, MuteHealthRequest, RaiseClusterVersion};
use cairn_proto::meta_raft::{PeerMessage, SnapshotManifest, peer_message::Body};
use cairn_types::ClusterVersion;
use prost::Message as _;

use crate::{MemoryStore, Node, NodeConfig, NodeError, NotTaken, Output, Store};

const OLD: ClusterVersion = ClusterVersion::FIRST;
const NEW: ClusterVersion = ClusterVersion::NEWEST;

fn open(id: u64, supported_version: ClusterVersion, store: MemoryStore) -> Result<Node<MemoryStore>, NodeError> {
    let config = NodeConfig { supported_version, checkpoint_entries: 4, keep_entries: 1, ..NodeConfig::new(id, id) };
    Node::open(config, store, slog::Logger::root(slog::Discard, slog::o!()))
}

fn command(payload: Payload) -> Vec<u8> {
    let version = cairn_meta_core::version::needed_by(&payload).0;
    Command { version, payload: Some(payload), ..Command::default() }.encode_to_vec()
}

fn raise() -> Vec<u8> {
    command(Payload::RaiseClusterVersion(RaiseClusterVersion { version: NEW.0 }))
}

fn mute(code: &str) -> Vec<u8> {
    command(Payload::MuteHealth(MuteHealthRequest { code: code.to_owned(), ..Default::default() }))
}

/// Delivers messages among the members that are `reached` until there are none; the others' are lost.
fn settle(nodes: &mut [Node<MemoryStore>], reached: &[u64]) -> Result<(), NodeError> {
    loop {
        let mut sent = Vec::new();
        for (from, node) in (1..).zip(nodes.iter_mut()) {
            while let Some(output) = node.poll_output()? {
                if let Output::Send { to, message } = output {
                    sent.extend((reached.contains(&from) && reached.contains(&to)).then_some((from, to, message)));
                }
            }
        }
        if sent.is_empty() {
            return Ok(());
        }
        for (from, to, message) in sent {
            nodes[to as usize - 1].handle_message(from, message)?;
        }
    }
}

fn beat(nodes: &mut [Node<MemoryStore>], reached: &[u64]) -> Result<(), NodeError> {
    (0..3).try_for_each(|_| nodes[0].handle_tick().and_then(|()| settle(nodes, reached)))
}

/// A named cluster at the first version, led by member 1. Member 3 supports `third`.
fn cluster(third: ClusterVersion) -> Vec<Node<MemoryStore>> {
    let member = |(id, version)| open(id, version, MemoryStore::new(&[1, 2, 3])).unwrap();
    let mut nodes: Vec<_> = [(1, NEW), (2, NEW), (3, third)].map(member).into();
    while !nodes[0].leads_surely() {
        beat(&mut nodes, &[1, 2, 3]).unwrap();
    }
    let init = InitCluster { security: None, cluster: vec![7; 16].into(), min_protocol: 1, cluster_version: 0 };
    nodes[0].propose(1, command(Payload::InitCluster(init))).unwrap();
    beat(&mut nodes, &[1, 2, 3]).unwrap();
    nodes
}

fn assert_names_both_versions(error: &NodeError, what: &str) {
    let text = error.to_string();
    let versions = format!("needs cluster version {NEW}, and this build supports versions up to 1; start this member");
    assert!(text.starts_with(what) && text.contains(&versions), "{text}");
}

#[test]
fn a_member_stops_at_a_log_entry_above_its_version_and_does_not_store_it() {
    let mut nodes = cluster(OLD);
    let last = nodes[2].last();
    nodes[0].require_version(NEW).unwrap();
    nodes[0].propose(2, raise()).unwrap();
    assert_names_both_versions(&settle(&mut nodes, &[1, 2, 3]).unwrap_err(), "log entry 3");
    assert_eq!((nodes[2].last(), nodes[2].required_version()), (last, OLD));
}

#[test]
fn a_member_stops_at_a_snapshot_above_its_version_and_a_newer_one_records_it() {
    for third in [OLD, NEW] {
        let mut nodes = cluster(third);
        let applied = nodes[2].applied();
        nodes[0].require_version(NEW).unwrap();
        for command in std::iter::once(raise()).chain((0..10).map(|_| mute("OSD_DOWN"))) {
            nodes[0].propose(2, command).unwrap();
            beat(&mut nodes, &[1, 2]).unwrap();
        }
        assert!(nodes[0].store().truncated().index > applied.index + 1, "the entry is gone from the log");
        match beat(&mut nodes, &[1, 2, 3]) {
            Err(error) => assert_names_both_versions(&error, "the snapshot of member 1"),
            Ok(()) => assert_eq!(third, NEW),
        }
        assert_eq!((nodes[2].machine().version(), nodes[2].required_version()), (third, third));
    }
}

#[test]
fn an_older_build_does_not_open_a_directory_that_holds_the_entry() {
    let mut nodes = cluster(NEW);
    nodes[0].require_version(NEW).unwrap();
    nodes[0].propose(2, raise()).unwrap();
    beat(&mut nodes, &[1, 2]).unwrap();
    let (unaware, follower) = (nodes.pop().unwrap().into_store(), nodes.pop().unwrap().into_store());
    assert_names_both_versions(&open(2, OLD, follower.crash(0)).err().unwrap(), "this member's directory");
    assert!(open(3, OLD, unaware).is_ok());
}

#[test]
fn an_abort_lowers_the_required_version_only_while_the_log_lacks_the_entry() {
    let mut nodes = cluster(NEW);
    assert_eq!([NEW, OLD, NEW].map(|version| nodes[0].require_version(version).unwrap()), [NEW, OLD, NEW]);
    nodes[0].propose(2, raise()).unwrap();
    assert_eq!(nodes[0].require_version(OLD), Ok(NEW), "not yet stored");
    settle(&mut nodes, &[]).unwrap();
    assert_eq!(nodes[0].require_version(OLD), Ok(NEW), "stored, and not committed");
    beat(&mut nodes, &[1, 2, 3]).unwrap();
    assert_eq!((nodes[0].machine().version(), nodes[0].require_version(OLD)), (NEW, Ok(NEW)));
}

#[test]
fn nothing_above_the_cluster_version_enters_the_log_of_an_unprepared_leader() {
    let mut nodes = cluster(OLD);
    let last = nodes[0].last();
    assert_eq!(nodes[0].propose(2, mute("UPGRADE_MIXED_VERSIONS")), Err(NotTaken));
    assert_eq!(nodes[0].propose(2, raise()), Err(NotTaken));
    // As a proposal that was delayed until after an abort.
    nodes[1].require_version(NEW).unwrap();
    assert_eq!(nodes[1].propose(2, mute("UPGRADE_MIXED_VERSIONS")), Err(NotTaken));
    nodes[1].propose(2, raise()).unwrap();
    beat(&mut nodes, &[1, 2, 3]).unwrap();
    assert_eq!((nodes[0].last(), nodes[0].required_version()), (last, OLD));
}

#[test]
fn a_member_stops_at_a_snapshot_offer_of_a_newer_format() {
    let mut nodes = cluster(NEW);
    let mut offer = raft::eraftpb::Message { from: 1, to: 3, term: nodes[0].role().term, ..Default::default() };
    offer.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
    offer.mut_snapshot().mut_metadata().index = 100;
    offer.mut_snapshot().mut_metadata().term = offer.term;
    offer.mut_snapshot().data = SnapshotManifest { format: 2, ..Default::default() }.encode_to_vec().into();
    let body = Some(Body::Raft(protobuf::Message::write_to_bytes(&offer).unwrap().into()));
    let error = nodes[2].handle_message(1, PeerMessage { body }).unwrap_err().to_string();
    assert!(error.contains("has format 2, and this program knows formats up to 1; start it"), "{error}");
    assert!(!nodes[2].is_receiving());
}
