//! The members' addresses, a lazily opened channel for each, and the choice of the member to call.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_proto::meta::meta_client::MetaClient as Stub;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use crate::MetaError;

/// A member that does not accept a connection within this time is skipped.
const CONNECT: Duration = Duration::from_secs(1);

/// Interval and timeout of keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// How long to avoid a leader after failing over from it. It may still lead but be unreachable from this client.
const LEADER_BACKOFF: Duration = Duration::from_secs(60);

/// The largest accepted response: the full map of a large cluster.
pub(crate) const MAX_RESPONSE_BYTES: usize = 64 << 20;

#[derive(Clone)]
pub(crate) struct Endpoints {
    /// The configured addresses. Tried last, when all members that the cluster lists have failed.
    seeds: Arc<Vec<String>>,
    members: Arc<RwLock<Arc<Vec<Member>>>>,
    current: Arc<AtomicUsize>,
    leader: Arc<Mutex<Leader>>,
    /// Notified when the current member has answered a report.
    reported: Arc<Notify>,
    pub(crate) credentials: Option<Arc<Credentials>>,
}

/// The leader that handled the last report.
#[derive(Default)]
struct Leader {
    address: String,
    /// Since when reports reach it through another member.
    left: Option<Instant>,
}

#[derive(Clone)]
struct Member {
    address: String,
    channel: Channel,
}

impl Endpoints {
    /// `host:port` each; nothing is dialled yet.
    pub(crate) fn new<S: AsRef<str>>(
        addresses: &[S],
        credentials: Option<Arc<Credentials>>,
    ) -> Result<Self, MetaError> {
        let members: Result<Vec<Member>, MetaError> =
            addresses.iter().map(|address| Member::new(address.as_ref(), credentials.clone())).collect();
        let members = members?;
        if members.is_empty() {
            return Err(MetaError::BadEndpoint(String::new()));
        }
        // Different processes start at different members.
        let start = std::process::id() as usize % members.len();
        let seeds = Arc::new(members.iter().map(|member| member.address.clone()).collect());
        let members = Arc::new(RwLock::new(Arc::new(members)));
        let current = Arc::new(AtomicUsize::new(start));
        Ok(Self { seeds, members, current, leader: Arc::default(), reported: Arc::default(), credentials })
    }

    fn members(&self) -> Arc<Vec<Member>> {
        Arc::clone(&self.members.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The member to call, with its index for [`Self::fail_over`].
    pub(crate) fn current(&self) -> (usize, Stub<Channel>) {
        let (at, channel) = self.current_channel();
        (at, stub(channel))
    }

    /// The same, for any of the members' services.
    pub(crate) fn current_channel(&self) -> (usize, Channel) {
        let members = self.members();
        let at = self.current.load(Ordering::Relaxed) % members.len();
        (at, members[at].channel.clone())
    }

    /// How many addresses are known.
    pub(crate) fn len(&self) -> usize {
        self.members().len()
    }

    /// Moves on to the next member after this one failed, unless another call has already done so.
    pub(crate) fn fail_over(&self, at: usize) {
        let next = (at + 1) % self.members().len();
        let _ = self.current.compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// The address of the current member.
    pub(crate) fn asked(&self) -> String {
        let members = self.members();
        members[self.current.load(Ordering::Relaxed) % members.len()].address.clone()
    }

    /// Records an answered report, and switches to the leader that it was forwarded to. Empty: it was not forwarded.
    pub(crate) fn note_report(&self, passed_to: &str) {
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        if passed_to.is_empty() {
            *leader = Leader { address: self.asked(), left: None };
        } else if let Some(at) = self.members().iter().position(|member| member.address == passed_to)
            && (leader.address != passed_to || leader.left.get_or_insert_with(Instant::now).elapsed() >= LEADER_BACKOFF)
        {
            *leader = Leader { address: passed_to.to_owned(), left: None };
            // It has not shown yet that it can be reached.
            return self.current.store(at, Ordering::Relaxed);
        }
        self.reported.notify_waiters();
    }

    /// Returns when reports are answered by a member other than this one.
    pub(crate) async fn reports_leave(&self, address: &str) {
        loop {
            self.reported.notified().await;
            if self.asked() != address {
                return;
            }
        }
    }

    /// Updates the member list. The current member stays current if it is still listed.
    pub(crate) fn learn(&self, named: Vec<String>) {
        let before = self.members();
        let mut addresses = named;
        for seed in self.seeds.iter() {
            if !addresses.contains(seed) {
                addresses.push(seed.clone());
            }
        }
        if before.iter().map(|member| &member.address).eq(addresses.iter()) {
            return;
        }
        let known = |address: &String| before.iter().find(|member| member.address == *address).cloned();
        let new = |address: &String| Member::new(address, self.credentials.clone()).ok();
        let members: Vec<Member> =
            addresses.iter().filter_map(|address| known(address).or_else(|| new(address))).collect();
        let asked = self.asked();
        let at = members.iter().position(|member| member.address == asked).unwrap_or(0);
        *self.members.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(members);
        self.current.store(at, Ordering::Relaxed);
    }

    /// All addresses, for messages.
    pub(crate) fn names(&self) -> String {
        self.members().iter().map(|member| member.address.as_str()).collect::<Vec<_>>().join(", ")
    }
}

pub(crate) fn stub(channel: Channel) -> Stub<Channel> {
    Stub::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

impl Member {
    fn new(address: &str, credentials: Option<Arc<Credentials>>) -> Result<Self, MetaError> {
        let wrong = || MetaError::BadEndpoint(address.to_owned());
        let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(wrong());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| wrong())?;
        let endpoint = endpoint
            .connect_timeout(CONNECT)
            // Detect a paused or unreachable member even while idle, well before the metadata service marks an OSD down whose
            // reports go through that member.
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let channel = cairn_identity::grpc::channel(&endpoint, credentials);
        Ok(Self { address: address.to_owned(), channel })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_host_and_port_is_an_endpoint() {
        assert!(Endpoints::new(&["127.0.0.1:7401"], None).is_ok());
        for wrong in ["", "localhost", ":7401", "h:x", "h:99999"] {
            assert!(Endpoints::new(&[wrong], None).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn a_member_is_passed_over_once_however_many_saw_it_fail() {
        let endpoints = Endpoints::new(&["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"], None).unwrap();
        let (at, _) = endpoints.current();
        endpoints.fail_over(at);
        endpoints.fail_over(at);
        assert_eq!(endpoints.current().0, (at + 1) % 3);
    }

    #[tokio::test]
    async fn members_are_learnt_and_the_seeds_stay() {
        let endpoints = Endpoints::new(&["127.0.0.1:1", "127.0.0.1:2"], None).unwrap();
        let before = endpoints.asked();
        endpoints.learn(vec!["127.0.0.1:3".to_owned(), "127.0.0.1:2".to_owned()]);
        assert_eq!(endpoints.names(), "127.0.0.1:3, 127.0.0.1:2, 127.0.0.1:1");
        assert_eq!(endpoints.asked(), before, "nobody is asked anew for it");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_is_out_of_reach_is_not_tried_with_every_report() {
        let endpoints = Endpoints::new(&["h:1", "h:2", "h:3"], None).unwrap();
        let after = |passed_to| {
            endpoints.note_report(passed_to);
            endpoints.asked()
        };
        assert_eq!(["h:1", "", "unknown:1"].map(after), ["h:1"; 3]);
        for _ in 0..2 {
            tokio::time::sleep(LEADER_BACKOFF).await;
            endpoints.fail_over(0);
            assert_eq!(["h:1", "h:1"].map(after), ["h:2"; 2], "however long it was asked before");
            tokio::time::sleep(LEADER_BACKOFF).await;
            assert_eq!(after("h:1"), "h:1");
        }
        assert_eq!(after("h:3"), "h:3", "a new one is tried at once");
    }
}
