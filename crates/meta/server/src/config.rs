//! A member's configuration, and the checks that run before it opens anything.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_types::ClusterVersion;
use cairn_types::security::SecurityMode;

use crate::TokenReviewer;

/// Configuration of one metadata member.
#[derive(Clone, Debug)]
pub struct Config {
    /// Member id, one of those in `members`. 0: use the id in the directory, or the one that the cluster assigns on joining.
    pub id: u64,
    /// Data directory; created if missing.
    pub dir: PathBuf,
    /// `host:port` of the one TCP listener: clients, etcd's clients and the other members.
    pub listen: String,
    /// The initial members of a new cluster, including this one, each with the address at which clients and peers reach it. A
    /// member that has started before uses its stored list instead.
    pub members: Vec<(u64, String)>,
    /// Addresses of members of a running cluster. A new directory joins that cluster instead of bootstrapping one.
    pub join: Vec<String>,
    /// The member that this one replaces when it joins; 0: none.
    pub replace: u64,
    /// Addresses of all members, including this one, when all are started with the same list. A new directory joins their
    /// cluster, or bootstraps one with them. Use instead of `members` and `join`.
    pub peers: Vec<String>,
    /// The address given to peers on joining; empty: the listen address.
    pub advertise: String,
    /// Allows a listen address that is not loopback without enforced TLS. Any client that reaches it then has full access.
    pub insecure_listen: bool,
    /// The member's credential directory, which also has the CA. `None`: it never uses TLS.
    pub credentials: Option<Arc<Credentials>>,
    /// Lets Kubernetes pods enrol.
    pub token_reviewer: Option<Arc<dyn TokenReviewer>>,
    /// Interval between a leader's heartbeats, and the length of a Raft tick.
    pub heartbeat: Duration,
    /// Election timeout. A follower starts an election after one to two times this long without a leader.
    pub election: Duration,
    /// The leader itself declares an OSD down that did not report for this long.
    pub osd_silence: Duration,
    /// Log entries after which a checkpoint is made and the log truncated.
    pub checkpoint_entries: u64,
    /// The name of this build, for `cairn upgrade status`.
    pub build: String,
    /// The newest cluster version that it supports. Tests lower it to stand for an older build.
    pub supported_version: ClusterVersion,
}

impl Config {
    /// The defaults for a member of a cluster.
    #[must_use]
    pub fn new(id: u64, dir: PathBuf, listen: String, members: Vec<(u64, String)>) -> Self {
        Self {
            id,
            dir,
            listen,
            members,
            join: Vec::new(),
            replace: 0,
            peers: Vec::new(),
            advertise: String::new(),
            insecure_listen: false,
            credentials: None,
            token_reviewer: None,
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(1000),
            osd_silence: Duration::from_secs(5),
            checkpoint_entries: 20_000,
            build: env!("CARGO_PKG_VERSION").to_owned(),
            supported_version: ClusterVersion::NEWEST,
        }
    }

    /// The members' ids, ascending.
    #[must_use]
    pub fn voters(&self) -> Vec<u64> {
        let mut voters: Vec<u64> = self.members.iter().map(|(id, _)| *id).collect();
        voters.sort_unstable();
        voters
    }

    /// Validates the configuration without side effects, and resolves the listen address.
    ///
    /// # Errors
    /// When a setting is invalid. The message includes the remedy.
    pub fn check(&self) -> Result<SocketAddr, ConfigError> {
        let voters = self.voters();
        if voters.contains(&0) {
            return Err(ConfigError::ZeroId);
        }
        if let Some(twice) = voters.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(ConfigError::Twice(twice[0]));
        }
        if !voters.is_empty() && !voters.contains(&self.id) {
            return Err(ConfigError::NotListed { id: self.id, members: voters });
        }
        let own = if self.advertise.is_empty() { &self.listen } else { &self.advertise };
        if !self.peers.is_empty() && !self.peers.contains(own) {
            return Err(ConfigError::NotAPeer { own: own.clone(), peers: self.peers.join(",") });
        }
        if self.heartbeat.is_zero() || self.election < self.heartbeat * 4 {
            return Err(ConfigError::Timing { heartbeat: self.heartbeat, election: self.election });
        }
        let bad = |cause: String| ConfigError::Listen { listen: self.listen.clone(), cause };
        let address = self.listen.to_socket_addrs().map_err(|e| bad(e.to_string()))?.next();
        let address = address.ok_or_else(|| bad("it resolves to no address".to_owned()))?;
        match address.ip().is_loopback() || self.insecure_listen || self.enforces_tls() {
            true => Ok(address),
            false => Err(ConfigError::Exposed(address)),
        }
    }

    pub(crate) fn enforces_tls(&self) -> bool {
        let identity = self.credentials.as_ref().and_then(|own| own.current().ok()?);
        identity.is_some_and(|identity| identity.policy.mode == SecurityMode::Enforced)
    }

    pub(crate) fn election_ticks(&self) -> usize {
        let ticks = self.election.as_micros().div_ceil(self.heartbeat.as_micros().max(1));
        usize::try_from(ticks).unwrap_or(usize::MAX)
    }
}

/// What is wrong with a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Raft reserves id 0 for "no member".
    #[error("0 is not a valid member id; number the members from 1")]
    ZeroId,
    /// Two members have the same id.
    #[error("metadata member {0} is listed twice; give each member its own id")]
    Twice(u64),
    /// The member is not one of its own cluster.
    #[error(
        "metadata member {id} is not among the members {members:?}; list every member of the cluster, itself included"
    )]
    NotListed {
        /// This member's id.
        id: u64,
        /// The configured member ids.
        members: Vec<u64>,
    },
    /// The member is missing from its own peer list, so it would wait for itself.
    #[error(
        "this metadata member's address {own} is not among the peers {peers}; pass its name in that list with --advertise"
    )]
    NotAPeer {
        /// This member's address.
        own: String,
        /// The configured peers.
        peers: String,
    },
    /// The directory is new, and the configuration names no cluster to bootstrap or join.
    #[error(
        "this directory holds no metadata member: either bootstrap a cluster (--members with every member) or join one \
         (--join HOST:PORT); if this is a member whose directory was lost, replace it: cairn meta replace ID"
    )]
    NoBeginning,
    /// Elections would start between two heartbeats.
    #[error("the Raft election timeout {election:?} must be at least four heartbeats of {heartbeat:?}")]
    Timing {
        /// The configured heartbeat interval.
        heartbeat: Duration,
        /// The configured election timeout.
        election: Duration,
    },
    /// The listen address does not resolve.
    #[error("cannot listen on `{listen}`: {cause}; give host:port, such as 127.0.0.1:7400")]
    Listen {
        /// The configured address.
        listen: String,
        /// What is wrong with it.
        cause: String,
    },
    /// The listen address is not loopback, and `insecure_listen` is off.
    #[error(
        "{0} can be reached from other machines, and this listener has no authentication yet: listen on a loopback \
         address, or pass --insecure-listen if that network is private"
    )]
    Exposed(SocketAddr),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(listen: &str) -> Config {
        let members = (1..=3).map(|id| (id, format!("127.0.0.1:740{id}"))).collect();
        Config::new(2, "/tmp/unused".into(), listen.to_owned(), members)
    }

    #[test]
    fn only_loopback_is_open_without_being_asked_for() {
        assert!(config("127.0.0.1:0").check().is_ok());
        assert!(config("[::1]:0").check().is_ok());
        let error = config("0.0.0.0:7400").check().unwrap_err().to_string();
        assert!(error.contains("--insecure-listen"), "{error}");
        assert!(Config { insecure_listen: true, ..config("0.0.0.0:7400") }.check().is_ok());
    }

    #[test]
    fn a_member_must_be_listed_once() {
        let stranger = Config { id: 9, ..config("127.0.0.1:0") };
        assert!(matches!(stranger.check(), Err(ConfigError::NotListed { id: 9, .. })));
        let mut twice = config("127.0.0.1:0");
        twice.members.push((1, "127.0.0.1:1".into()));
        assert_eq!(twice.check(), Err(ConfigError::Twice(1)));
        let peers = vec!["meta-0:7400".to_owned(), "meta-1:7400".to_owned()];
        let nameless = Config { members: Vec::new(), peers, ..config("127.0.0.1:0") };
        assert!(nameless.check().unwrap_err().to_string().contains("--advertise"));
        assert!(Config { advertise: "meta-1:7400".into(), ..nameless }.check().is_ok());
    }
}
