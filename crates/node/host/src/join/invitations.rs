//! The first host's list of valid tokens and joined hosts, in a file of mode 0600. Secrets are stored as hashes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use cairn_types::UnsupportedFormat;
use ipnet::Ipv4Net;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::protocol::JoiningHost;
use crate::format::{self, ParseError};
use crate::orchestrator::Networks;
use crate::security::Trust;
use crate::{Layout, pki, process};

/// The formats that this build reads. Format 1 is written without a `format` field.
const SUPPORTED: RangeInclusive<u32> = 1..=1;

/// The valid tokens and the joined hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitations {
    /// Expiry time (Unix seconds) by hash of the secret.
    open: BTreeMap<String, u64>,
    /// Creation time and lifetime for the same hashes. Release 0.1.0 does not write it.
    #[serde(default)]
    issued: BTreeMap<String, Issued>,
    /// Each host's address, by name.
    hosts: BTreeMap<String, IpAddr>,
    /// The pod network of each host that joined.
    #[serde(default)]
    pods: BTreeMap<String, Ipv4Net>,
    /// The tokens that give less than full trust, by hash. There are none while security is off.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    limited: BTreeMap<String, Trust>,
    /// The hash of each enrolled host's node key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    node_keys: BTreeMap<String, String>,
}

/// When a join token was issued, and for how many seconds it is valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Issued {
    at: Moment,
    valid_s: u64,
}

/// A point in time by the wall clock and by the uptime, which stays right when the wall clock is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    wall_s: u64,
    boot: String,
    uptime_s: u64,
}

impl Moment {
    /// Reads both clocks.
    #[must_use]
    pub fn now() -> Self {
        let wall_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let uptime_s = clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs();
        Self { wall_s, boot: process::boot(), uptime_s }
    }

    /// `None`: it lies in the future, so a clock was wrong.
    fn seconds_since(&self, earlier: &Self) -> Option<u64> {
        match !self.boot.is_empty() && self.boot == earlier.boot {
            true => self.uptime_s.checked_sub(earlier.uptime_s),
            false => self.wall_s.checked_sub(earlier.wall_s),
        }
    }
}

/// Why a host is refused, or the list cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum InvitationError {
    /// The secret was never issued, or has been dropped from the list.
    #[error(
        "this cluster did not make that token, or has forgotten it; `cairn token create` on the first host prints a \
         new join token"
    )]
    Unknown,
    /// The token's lifetime is over.
    #[error("the join token has expired; `cairn token create` on the first host prints a new one")]
    Expired,
    /// Two hosts with one name would share a failure domain, and take over each other's attachments.
    #[error(
        "a host named `{name}` has joined from {address} already; choose another name with --node, or, if that host \
         was removed permanently, run `cairn token forget {name}` on the first host"
    )]
    NameTaken {
        /// The requested name.
        name: String,
        /// The address of the host that has it.
        address: IpAddr,
    },
    /// A limited token must not give one host the certificate of another.
    #[error(
        "a host named `{0}` has joined with other keys, and a token with --role cannot replace it; choose another name \
         with --node, or, if that host was reset, run `cairn token forget {0}` on the first host"
    )]
    OtherKeys(String),
    /// Another host has the address.
    #[error(
        "the host `{name}` has joined from {address} already; choose another --address, or, if that host was removed \
         permanently, run `cairn token forget {name}` on the first host"
    )]
    AddressTaken {
        /// The host that has the address.
        name: String,
        /// The requested address.
        address: IpAddr,
    },
    /// The name is not a valid host name.
    #[error(
        "`{}` is not a valid host name: use up to 63 letters, digits, `-`, `.` and `_`; choose another with --node",
        .0.escape_debug()
    )]
    BadName(String),
    /// The host cannot become a node of the orchestrator, or cannot have the certificates that it needs.
    #[error("{0}")]
    NotAssignable(String),
    /// Another release wrote the file.
    #[error(transparent)]
    Unsupported(UnsupportedFormat),
    /// The file cannot be read or written.
    #[error("cannot use {0}: {1}; if it is moved away, `cairn token create` recreates it with an empty list of hosts")]
    File(PathBuf, String),
}

impl Invitations {
    /// Reads the list, which is empty if the file does not exist.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn load(layout: &Layout) -> Result<Self, InvitationError> {
        let file = layout.invitations();
        let text = match std::fs::read_to_string(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(InvitationError::File(file, error.to_string())),
        };
        format::parse(text.as_bytes(), SUPPORTED, file.display()).map_err(|error| match error {
            ParseError::Unsupported(error) => InvitationError::Unsupported(error),
            ParseError::Malformed(error) => InvitationError::File(file.clone(), error.to_string()),
        })
    }

    /// Writes the list atomically.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn save(&self, layout: &Layout) -> Result<(), InvitationError> {
        let file = layout.invitations();
        let text = serde_json::to_string_pretty(self).expect("the list is plain data");
        let beside = file.with_extension("new");
        pki::write_private(&beside, &text)
            .map_err(|error| error.to_string())
            .and_then(|()| cairn_attach::put_in_place(&beside, &file).map_err(|error| error.to_string()))
            .map_err(|error| InvitationError::File(file, error))
    }

    /// Updates the file under a lock, because both the join endpoint and commands change it.
    ///
    /// # Errors
    /// When the file cannot be read or written, or `change` fails. The file is then unchanged.
    pub fn change<T>(
        layout: &Layout,
        change: impl FnOnce(&mut Self) -> Result<T, InvitationError>,
    ) -> Result<T, InvitationError> {
        let path = layout.run().join("invitations.lock");
        let locked = std::fs::File::create(&path).and_then(|lock| {
            rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
            Ok(lock)
        });
        let _alone = locked.map_err(|error| InvitationError::File(path, error.to_string()))?;
        let mut list = Self::load(layout)?;
        let outcome = change(&mut list)?;
        list.save(layout)?;
        Ok(outcome)
    }

    /// Adds a secret that is valid for `valid_s` seconds, and drops expired ones.
    pub fn invite(&mut self, secret: &[u8], valid_s: u64, now: &Moment) {
        let expired: Vec<String> = self.open.keys().filter(|hash| !self.is_valid(hash, now)).cloned().collect();
        self.open.retain(|hash, _| !expired.contains(hash));
        self.issued.retain(|hash, _| self.open.contains_key(hash));
        self.limited.retain(|hash, _| self.open.contains_key(hash));
        self.open.insert(hashed(secret), now.wall_s.saturating_add(valid_s));
        self.issued.insert(hashed(secret), Issued { at: now.clone(), valid_s });
    }

    /// Sets what the hosts that join with this secret are trusted with.
    pub fn limit(&mut self, secret: &[u8], trust: Trust) {
        if !trust.is_admin() {
            self.limited.insert(hashed(secret), trust);
        }
    }

    pub(super) fn trust(&self, secret: &[u8]) -> Trust {
        self.limited.get(&hashed(secret)).copied().unwrap_or_default()
    }

    /// Records the node key of an admitted host. `known`: the list had the host before this request.
    pub(super) fn bind_key(
        &mut self,
        node: &str,
        key: &[u8],
        trust: Trust,
        known: bool,
    ) -> Result<(), InvitationError> {
        if known && !trust.is_admin() && self.node_keys.get(node) != Some(&hashed(key)) {
            return Err(InvitationError::OtherKeys(node.to_owned()));
        }
        self.node_keys.insert(node.to_owned(), hashed(key));
        Ok(())
    }

    fn is_valid(&self, hash: &str, now: &Moment) -> bool {
        match self.issued.get(hash) {
            Some(issued) => now.seconds_since(&issued.at).is_some_and(|age| age < issued.valid_s),
            None => self.open.get(hash).is_some_and(|until| *until > now.wall_s),
        }
    }

    /// Checks the secret and records the host. A host may repeat its request, since the reply may have been lost.
    ///
    /// # Errors
    /// When the token is unknown or expired, or the name or address is invalid or taken.
    pub fn admit(&mut self, secret: &[u8], host: &JoiningHost, now: &Moment) -> Result<(), InvitationError> {
        host.check()?;
        let hash = hashed(secret);
        if !self.open.contains_key(&hash) {
            return Err(InvitationError::Unknown);
        }
        if !self.is_valid(&hash, now) {
            return Err(InvitationError::Expired);
        }
        if let Some(theirs) = self.hosts.get(&host.node).filter(|theirs| **theirs != host.address) {
            return Err(InvitationError::NameTaken { name: host.node.clone(), address: *theirs });
        }
        self.move_host(host)
    }

    /// Records a host's address, unless another host has it.
    pub(crate) fn move_host(&mut self, host: &JoiningHost) -> Result<(), InvitationError> {
        let (name, address) = (host.node.clone(), host.address);
        if let Some((other, _)) = self.hosts.iter().find(|(other, theirs)| **theirs == address && **other != name) {
            return Err(InvitationError::AddressTaken { name: other.clone(), address });
        }
        self.hosts.insert(name, address);
        Ok(())
    }

    pub(super) fn has_host(&self, name: &str) -> bool {
        self.hosts.contains_key(name)
    }

    /// Whether the list has `host`'s name or address in another pair.
    pub(super) fn conflicts_with(&self, host: &JoiningHost) -> bool {
        self.hosts.iter().any(|(name, address)| (*name == host.node) != (*address == host.address))
    }

    /// A host without certificates is readdressed without asking the first host. This updates the entries that stand in
    /// `host`'s way from the addresses that the metadata service has for each host.
    pub(crate) fn follow_moves(&mut self, host: &JoiningHost, registered: &BTreeMap<String, Vec<IpAddr>>) {
        // Hosts on loopback addresses all connect from 127.0.0.1.
        for (name, address) in self.hosts.iter_mut().filter(|(_, address)| !address.is_loopback()) {
            let Some(current) = registered.get(name).filter(|current| !current.contains(address)) else { continue };
            if *name == host.node && current.contains(&host.address) {
                *address = host.address;
            } else if *address == host.address {
                *address = current.first().copied().unwrap_or(*address);
            }
        }
    }

    /// A host's pod network: its previous one, or the next free one. The first /24 belongs to the first host.
    pub(super) fn share(&mut self, node: &str, networks: &Networks) -> Option<Ipv4Net> {
        let free = || networks.shares().skip(1).find(|share| self.pods.values().all(|taken| taken != share));
        let share = self.pods.get(node).copied().or_else(free)?;
        self.pods.insert(node.to_owned(), share);
        Some(share)
    }

    /// Removes a host, so that its name and address can join again. Returns whether it was known.
    pub fn forget(&mut self, node: &str) -> bool {
        self.pods.remove(node);
        self.node_keys.remove(node);
        self.hosts.remove(node).is_some()
    }

    /// Records the first host, which needs no token.
    pub fn add_first_host(&mut self, node: &str, address: IpAddr) {
        self.hosts.insert(node.to_owned(), address);
    }
}

impl JoiningHost {
    /// Validates the host's name, which is used as a failure domain, as a node name and in logs.
    ///
    /// # Errors
    /// [`InvitationError::BadName`].
    pub fn check(&self) -> Result<(), InvitationError> {
        let fits = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if (1..=63).contains(&self.node.len()) && self.node.chars().all(fits) {
            return Ok(());
        }
        Err(InvitationError::BadName(self.node.chars().take(63).collect()))
    }
}

fn hashed(secret: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(Sha256::digest(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joining_host(node: &str, last: u8) -> JoiningHost {
        JoiningHost { node: node.into(), address: [10, 0, 0, last].into(), control_plane: false }
    }

    fn at(seconds: u64) -> Moment {
        Moment { wall_s: seconds, boot: "first".into(), uptime_s: seconds }
    }

    #[test]
    fn a_token_made_with_a_wrong_clock_lasts_as_long_as_was_asked() {
        const RIGHT: u64 = 1_800_000_000;
        for wrong in [0, 2 * RIGHT] {
            let mut list = Invitations::default();
            list.invite(b"secret", 100, &Moment { wall_s: wrong, ..at(5) });
            let mut admits = |now: Moment| list.admit(b"secret", &joining_host("b", 2), &now).is_ok();
            assert!(admits(Moment { wall_s: RIGHT, ..at(104) }));
            assert!(!admits(Moment { wall_s: RIGHT, ..at(105) }));
            assert!(!admits(Moment { wall_s: RIGHT, boot: "second".into(), uptime_s: 6 }));
        }
    }

    #[test]
    fn the_old_address_of_a_readdressed_host_can_join() {
        let mut list = Invitations::default();
        list.invite(b"secret", 100, &at(0));
        list.admit(b"secret", &joining_host("b", 2), &at(1)).unwrap();
        for (now_at, admitted) in [(2, false), (9, true)] {
            list.follow_moves(&joining_host("c", 2), &[("b".to_owned(), vec![[10, 0, 0, now_at].into()])].into());
            assert_eq!(list.admit(b"secret", &joining_host("c", 2), &at(1)).is_ok(), admitted);
        }
        assert!(!list.conflicts_with(&joining_host("b", 9)));
    }

    #[test]
    fn who_was_invited_comes_in_as_often_as_it_likes_and_nobody_else() {
        let mut list = Invitations::default();
        list.add_first_host("a", [10, 0, 0, 1].into());
        list.invite(b"secret", 100, &at(0));
        list.admit(b"secret", &joining_host("b", 2), &at(50)).unwrap();
        list.admit(b"secret", &joining_host("b", 2), &at(60)).unwrap();
        let refused = |list: &mut Invitations, secret: &[u8], who: JoiningHost, now: u64| {
            list.admit(secret, &who, &at(now)).unwrap_err().to_string()
        };
        assert!(refused(&mut list, b"guess", joining_host("c", 3), 50).contains("did not make that token"));
        assert!(refused(&mut list, b"secret", joining_host("c", 3), 100).contains("expired"));
        assert!(refused(&mut list, b"secret", joining_host("b", 3), 50).contains("--node"));
        assert!(refused(&mut list, b"secret", joining_host("c", 1), 50).contains("the host `a` has joined"));
        assert!(refused(&mut list, b"secret", joining_host("two\nlines", 4), 50).contains("two\\nlines"));
        assert!(refused(&mut list, b"secret", joining_host("", 4), 50).contains("--node"));
        assert!(list.forget("b") && !list.forget("b"));
        list.admit(b"secret", &joining_host("b", 3), &at(50)).unwrap();
    }

    #[test]
    fn a_pod_network_is_one_hosts_until_that_is_forgotten() {
        let networks = Networks { pods: "10.244.0.0/23".parse().unwrap(), services: "10.96.0.0/16".parse().unwrap() };
        let (mut list, second) = (Invitations::default(), "10.244.1.0/24".parse().ok());
        assert_eq!(["b", "b", "c"].map(|node| list.share(node, &networks)), [second, second, None]);
        list.forget("b");
        assert_eq!(list.share("c", &networks), second);
    }

    #[test]
    fn changes_at_the_same_time_are_all_kept() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        std::thread::scope(|scope| {
            for n in 0..16u8 {
                let layout = &layout;
                scope.spawn(move || {
                    let added = |list: &mut Invitations| {
                        list.add_first_host(&format!("n{n}"), [10, 0, 0, n].into());
                        Ok(())
                    };
                    Invitations::change(layout, added).unwrap();
                });
            }
        });
        assert_eq!(Invitations::load(&layout).unwrap().hosts.len(), 16);
    }

    #[test]
    fn the_list_is_private_and_holds_no_secret() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut list = Invitations::default();
        list.invite(b"canary-secret", 100, &at(0));
        list.save(&layout).unwrap();
        assert_eq!(Invitations::load(&layout).unwrap(), list);
        assert_eq!(std::fs::metadata(layout.invitations()).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!std::fs::read_to_string(layout.invitations()).unwrap().contains("canary"));
    }

    #[test]
    fn a_list_of_another_format_is_not_rewritten() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let newer = r#"{"format": 99, "open": {}, "hosts": {}, "revoked": ["a"]}"#;
        std::fs::write(layout.invitations(), newer).unwrap();
        format::assert_names_versions(Invitations::change(&layout, |list| Ok(list.forget("a"))).unwrap_err(), 1);
        assert_eq!(std::fs::read_to_string(layout.invitations()).unwrap(), newer);
    }
}
