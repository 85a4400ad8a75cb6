//! The handshake checks between members. Two members that disagree about the cluster, its members or their own identities
//! never exchange a Raft message. A member whose directory was wiped is rejected, so it cannot contradict its earlier votes.
//!
//! No I/O: the input is a `Hello`, and the output is a `Verdict`.

use std::collections::BTreeMap;

use cairn_meta_core::upgrade::{self, Build};
use cairn_proto::meta::MembersRecord;
use cairn_proto::meta_raft::Hello;
use cairn_types::{ClusterVersion, UnsupportedFormat};
use uuid::Uuid;

/// The version of the messages between members that release 0.1.0 speaks. It is sent until an upgrade is finalized.
pub const PEER_FORMAT: u32 = 6;
/// Sent once the sender's directory requires a cluster version above the first, so that release 0.1.0 refuses it. Later
/// releases compare `Hello.supported_version`, and need no new format.
const FINALIZED_PEER_FORMAT: u32 = 7;

/// A member's own identity, and what it remembers of its peers.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) id: u64,
    /// Where the others reach it.
    pub(crate) address: String,
    /// The initial voters.
    pub(crate) genesis: Vec<u64>,
    pub(crate) directory: Uuid,
    /// Nil until the cluster is initialized.
    pub(crate) cluster: Uuid,
    /// The peers' directory ids, as first seen.
    pub(crate) peers: BTreeMap<u64, Uuid>,
    /// The last known synced log batch of each peer.
    pub(crate) synced: BTreeMap<u64, u64>,
    /// The members as last applied here; empty at the beginning.
    pub(crate) members: MembersRecord,
    /// A joint configuration is in force, so a leaving member is still needed.
    pub(crate) joint: bool,
    pub(crate) build: Build,
    /// The cluster version that this member's directory requires, and that its peers must support.
    pub(crate) required: ClusterVersion,
}

/// The result of checking a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A known peer.
    Known,
    /// A new peer. Its directory id must be saved before any message is exchanged.
    Met { peer: u64, directory: Uuid },
    /// Rejected, with the reason.
    Refused(String),
    /// The peer was removed from the cluster.
    Removed(String),
    /// The peer's id is known with another directory, so it has lost its votes and its log.
    LostMemory(String),
}

impl Identity {
    /// `synced`: how many log batches this member has synced.
    pub(crate) fn hello(&self, to: u64, synced: u64) -> Hello {
        Hello {
            format: if self.required == ClusterVersion::FIRST { PEER_FORMAT } else { FINALIZED_PEER_FORMAT },
            cluster: if self.cluster.is_nil() { Vec::new() } else { self.cluster.as_bytes().to_vec() }.into(),
            from: self.id,
            to,
            directory: self.directory.as_bytes().to_vec().into(),
            members: list(&self.genesis),
            address: self.address.clone(),
            lineage: self.members.lineage.clone(),
            synced,
            supported_version: self.build.supported.to_wire(),
            build: self.build.name.clone(),
        }
    }

    /// Detects an admitted peer that reports fewer synced batches than before, because its directory is an older copy.
    /// Returns the earlier number and an error message.
    pub(crate) fn older_copy(&self, hello: &Hello) -> Option<(u64, String)> {
        let (peer, found) = (hello.from, hello.synced);
        let known = *self.synced.get(&peer).filter(|known| found < **known)?;
        let words = format!(
            "member {peer} has an older copy of its directory (it ends at log batch {found}, but the member had \
             synced {known}): later votes and log entries are lost, so its vote could lose acknowledged \
             writes; replace it: cairn meta replace {peer} ADDRESS"
        );
        Some((known, words))
    }

    pub(crate) fn judge(&self, hello: &Hello) -> Verdict {
        if self.is_removed(hello.from) && self.is_ours(hello) {
            return Verdict::Removed(format!("member {} was removed from this cluster", hello.from));
        }
        match (self.objection(hello), self.other_directory(hello)) {
            (Some(words), _) => Verdict::Refused(words),
            (None, Some(words)) => {
                // A peer of an unknown lineage is refused, but not excluded permanently.
                let same_line = hello.lineage.is_empty() || hello.lineage == self.members.lineage;
                if same_line { Verdict::LostMemory(words) } else { Verdict::Refused(words) }
            }
            (None, None) => {
                let directory = Uuid::from_slice(&hello.directory).unwrap_or_default();
                match self.peers.get(&hello.from) {
                    Some(known) if *known == directory => Verdict::Known,
                    _ => Verdict::Met { peer: hello.from, directory },
                }
            }
        }
    }

    /// Whether the id was assigned and is no longer a member's. Ids are never reused.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        let members = &self.members;
        let leaving = members.leaving.iter().filter(|_| self.joint);
        let listed = members.members.iter().chain(leaving).any(|m| m.id == id);
        id != 0 && id < members.next_id && !listed
    }

    fn is_ours(&self, hello: &Hello) -> bool {
        let cluster = Uuid::from_slice(&hello.cluster).unwrap_or_default();
        cluster == self.cluster && (hello.lineage.is_empty() || hello.lineage == self.members.lineage)
    }

    fn objection(&self, hello: &Hello) -> Option<String> {
        let (me, peer) = (self.id, hello.from);
        let greeting = || format!("the handshake of member {peer}");
        if let Err(error) = UnsupportedFormat::check(hello.format, PEER_FORMAT..=FINALIZED_PEER_FORMAT, greeting) {
            return Some(error.to_string());
        }
        if hello.to != me || peer == me || peer == 0 {
            return Some(format!(
                "member {peer} tried to reach member {}, and this is member {me}; check the addresses of the members",
                hello.to,
            ));
        }
        if hello.members != list(&self.genesis) {
            return Some(format!(
                "member {peer} was bootstrapped with the members {}, and member {me} with {}; give both the same list",
                hello.members,
                list(&self.genesis)
            ));
        }
        let cluster = Uuid::from_slice(&hello.cluster).unwrap_or_default();
        if !cluster.is_nil() && !self.cluster.is_nil() && cluster != self.cluster {
            return Some(format!(
                "member {peer} belongs to cluster {cluster}, and member {me} to cluster {}; one of them was started \
                 with the directory of another cluster",
                self.cluster
            ));
        }
        let lineage = &self.members.lineage;
        if !hello.lineage.is_empty() && !lineage.is_empty() && hello.lineage != *lineage {
            return Some(format!(
                "member {peer} and member {me} are of the same cluster {cluster}, but one of them was restored from a \
                 backup: their logs have diverged; stop the members that are no longer wanted"
            ));
        }
        if let Some(reason) = too_old(hello, self.required) {
            return Some(reason);
        }
        // Until the member list is known, only the initial voters are admitted.
        if self.cluster.is_nil() && !self.genesis.contains(&peer) {
            return Some(format!(
                "member {peer} is none of {}, the initial members of this cluster",
                list(&self.genesis)
            ));
        }
        let unnamed = Uuid::from_slice(&hello.directory).map_or(true, |directory| directory.is_nil());
        unnamed.then(|| format!("member {peer} sent no directory id"))
    }

    /// Checks whether the peer's id is known with another directory. Votes and acknowledgements precede cluster
    /// initialization, so this applies even to a member that has applied nothing yet.
    fn other_directory(&self, hello: &Hello) -> Option<String> {
        let peer = hello.from;
        let directory = Uuid::from_slice(&hello.directory).unwrap_or_default();
        let begun = self.members.members.iter().find(|m| m.id == peer && !m.directory.is_empty());
        let begun = begun.and_then(|m| Uuid::from_slice(&m.directory).ok());
        let known = begun.or_else(|| self.peers.get(&peer).copied())?;
        (known != directory).then(|| {
            format!(
                "member {peer} has a new directory ({directory}, expected {known}): its votes and its log are lost, \
                 so its vote could lose acknowledged writes; restore its directory, or replace it: \
                 cairn meta replace {peer} ADDRESS"
            )
        })
    }
}

/// Why the sender of `hello` must not hear from a member whose directory requires `required`.
pub(crate) fn too_old(hello: &Hello, required: ClusterVersion) -> Option<String> {
    let supported = ClusterVersion::from_wire(hello.supported_version);
    if supported >= required {
        return None;
    }
    let refusal = upgrade::admit(&format!("member {}", hello.from), supported, required).err()?;
    Some(format!("{}; {}", refusal.message, refusal.remedy))
}

fn list(voters: &[u64]) -> String {
    voters.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_proto::meta::MemberRecord;

    use super::*;

    pub(crate) fn identity(id: u64) -> Identity {
        let directory = Uuid::from_u128(u128::from(id));
        let address = format!("127.0.0.1:740{id}");
        let (cluster, peers, synced) = (Uuid::from_u128(77), BTreeMap::new(), BTreeMap::new());
        let members = MembersRecord::default();
        let build = Build { name: "test".into(), supported: ClusterVersion::NEWEST };
        let (genesis, required) = (vec![1, 2, 3], ClusterVersion::FIRST);
        Identity { id, address, genesis, directory, cluster, peers, synced, members, joint: false, build, required }
    }

    fn refusal(me: &Identity, hello: &Hello) -> String {
        match me.judge(hello) {
            Verdict::Refused(words) => words,
            other => panic!("{other:?}"),
        }
    }

    fn forgotten(me: &Identity, hello: &Hello) -> String {
        match me.judge(hello) {
            Verdict::LostMemory(words) => words,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_peer_is_met_once_and_known_after() {
        let (mut one, two) = (identity(1), identity(2));
        assert_eq!(one.judge(&two.hello(1, 0)), Verdict::Met { peer: 2, directory: two.directory });
        one.peers.insert(2, two.directory);
        assert_eq!(one.judge(&two.hello(1, 0)), Verdict::Known);
    }

    #[test]
    fn whoever_lost_its_directory_does_not_come_back() {
        let mut one = identity(1);
        one.peers.insert(2, Uuid::from_u128(2));
        let wiped = Identity { directory: Uuid::from_u128(99), cluster: Uuid::nil(), ..identity(2) };
        assert!(forgotten(&one, &wiped.hello(1, 0)).contains("new directory"));
        one.cluster = Uuid::nil();
        assert!(
            forgotten(&one, &wiped.hello(1, 0)).contains("new directory"),
            "it may have voted before there was a name"
        );
        // A peer of another, restored lineage is not excluded permanently.
        let restored = MembersRecord { lineage: vec![3; 16].into(), ..MembersRecord::default() };
        let other_line = Identity { members: restored, ..wiped };
        assert!(refusal(&one, &other_line.hello(1, 0)).contains("new directory"));
    }

    #[test]
    fn an_older_copy_of_a_directory_is_found_out() {
        let mut one = identity(1);
        assert_eq!(one.older_copy(&identity(2).hello(1, 0)), None, "nothing is known of it");
        one.synced.insert(2, 70);
        let (known, words) = one.older_copy(&identity(2).hello(1, 69)).unwrap();
        assert!(known == 70 && words.contains("older copy"), "{words}");
        assert_eq!([70, 71].map(|synced| one.older_copy(&identity(2).hello(1, synced))), [None, None]);
    }

    #[test]
    fn disagreements_are_told_in_words() {
        let one = identity(1);
        let foreign = Identity { cluster: Uuid::from_u128(5), ..identity(2) };
        assert!(refusal(&one, &foreign.hello(1, 0)).contains("another cluster"));
        let other_list = Identity { genesis: vec![1, 2], ..identity(2) };
        assert!(refusal(&one, &other_list.hello(1, 0)).contains("same list"));
        assert!(refusal(&one, &identity(2).hello(3, 0)).contains("addresses"));
        let stranger = Identity { cluster: Uuid::nil(), ..identity(1) };
        assert!(refusal(&stranger, &identity(9).hello(1, 0)).contains("none of 1,2,3"));
        for format in [PEER_FORMAT - 1, FINALIZED_PEER_FORMAT + 1] {
            let other_build = Hello { format, ..identity(2).hello(1, 0) };
            let expected = format!("format version {format}, and this build supports versions 6 to 7; ");
            assert!(refusal(&one, &other_build).contains(&expected));
        }
    }

    #[test]
    fn the_first_release_is_a_peer_until_the_directory_requires_more() {
        let first_release = Hello { supported_version: 0, build: String::new(), ..identity(2).hello(1, 0) };
        let mut one = identity(1);
        assert!(matches!(one.judge(&first_release), Verdict::Met { .. }));
        assert_eq!(one.hello(2, 0).format, 6);
        one.required = ClusterVersion::NEWEST;
        assert!(refusal(&one, &first_release).contains("member 2 supports cluster versions up to 1"));
        assert_eq!(one.hello(2, 0).format, 7);
        assert!(matches!(one.judge(&identity(2).hello(1, 0)), Verdict::Met { .. }), "a new member starts at version 1");
    }

    #[test]
    fn removed_members_and_restored_clusters_are_told_apart_from_newcomers() {
        let member = |id| MemberRecord { id, ..MemberRecord::default() };
        let lineage = |byte: u8| vec![byte; 16].into();
        let members = MembersRecord {
            members: vec![member(1), member(4)],
            next_id: 5,
            lineage: lineage(1),
            ..Default::default()
        };
        let one = Identity { members: members.clone(), ..identity(1) };
        assert!(matches!(one.judge(&identity(2).hello(1, 0)), Verdict::Removed(_)));
        assert!(
            matches!(one.judge(&identity(5).hello(1, 0)), Verdict::Met { peer: 5, .. }),
            "newer than what is known"
        );
        let restored = MembersRecord { lineage: lineage(2), ..members };
        let restored = Identity { members: restored, ..identity(4) };
        assert!(refusal(&one, &restored.hello(1, 0)).contains("restored from a backup"));
        let mut leaving = one.clone();
        leaving.members.leaving = vec![member(2)];
        assert!(matches!(leaving.judge(&identity(2).hello(1, 0)), Verdict::Removed(_)));
        leaving.joint = true;
        assert!(matches!(leaving.judge(&identity(2).hello(1, 0)), Verdict::Met { .. }), "raft still needs it");
    }

    #[test]
    fn a_member_that_began_with_a_directory_keeps_it() {
        let begun = MemberRecord { id: 4, directory: vec![7; 16].into(), ..MemberRecord::default() };
        let members = MembersRecord { members: vec![begun], next_id: 5, ..MembersRecord::default() };
        let one = Identity { members, ..identity(1) };
        assert!(forgotten(&one, &identity(4).hello(1, 0)).contains("new directory"));
    }
}
