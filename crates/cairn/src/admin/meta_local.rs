//! `cairn meta add` and `replace` for a member on this host: registers it, adds it to `cluster.json`, starts it and waits for
//! it. A member on another host is only registered; that host starts it.

use std::fs::File;
use std::net::{IpAddr, SocketAddr, TcpListener};

use cairn_host::cluster::{ClusterError, Network};
use cairn_host::process::ProcessId;
use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout, roles};
use cairn_proto::meta::{AddMember, StatusReply, StatusRequest};
use rustix::process::Signal;

use super::{Metadata, Target};
use crate::failure::{Code, Failure, Outcome};
use crate::start::Start;
use crate::up;
use crate::wait::{require, wait};

const UNSETTLED: &str = "no majority has applied the change; `cairn meta ls` shows the members";

/// This host's part of a running cluster.
pub(crate) struct LocalHost {
    layout: Layout,
    cluster: Cluster,
    supervisor: ProcessId,
    /// The lock on `cluster.json`.
    config_lock: File,
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        Self::new(Code::Failed, error.to_string())
    }
}

impl LocalHost {
    /// `None` if the target is not a cluster that runs on this host.
    pub(crate) fn at(target: &Target) -> Result<Option<Self>, Failure> {
        if !target.is_local() {
            return Ok(None);
        }
        let layout = up::existing(&target.dir)?;
        let Some(supervisor) = State::running_supervisor(&layout)? else {
            return Ok(None);
        };
        let config_lock = Cluster::lock(&layout)?;
        let cluster = up::described(&layout)?;
        Ok(Some(Self { layout, cluster, supervisor, config_lock }))
    }

    /// The default address of the new member.
    pub(crate) fn address(&self, replaces: u64, status: &StatusReply) -> Result<String, Failure> {
        let old = status.members.iter().find(|m| m.id == replaces);
        if let Some(old) = old.filter(|old| !old.healthy && self.is_local(&old.address)) {
            return Ok(old.address.clone());
        }
        match &self.cluster.network {
            None => free_port(),
            Some(network) => own_port(network, status),
        }
    }

    /// Whether `address` belongs to this host.
    pub(crate) fn is_local(&self, address: &str) -> bool {
        let Ok(address) = address.parse::<SocketAddr>() else { return false };
        match &self.cluster.network {
            None => address.ip().is_loopback(),
            Some(Network { address: own, .. }) => address.ip() == *own,
        }
    }

    /// Stops the old member if the new one takes its address. Returns whether it did.
    pub(crate) async fn stop_replaced(&mut self, add: &AddMember) -> Result<bool, Failure> {
        let old = self.cluster.members.iter().find(|m| m.id == add.replaces && m.address == add.address);
        let Some(old) = old.map(|m| m.id).filter(|old| self.cluster.own_members.contains(old)) else {
            return Ok(false);
        };
        self.cluster.own_members.retain(|own| *own != old);
        self.save_and_reload()?;
        let role = format!("meta-{old}");
        wait(&format!("{role} to stop"), async || {
            let state = State::load(&self.layout)?.ok_or("the supervisor does not run")?;
            require(!state.processes.contains_key(&role), || "the supervisor still lists it")
        })
        .await?;
        Ok(true)
    }

    /// Restarts the old member after a failed replacement.
    pub(crate) fn restart_replaced(&mut self, add: &AddMember) -> Outcome {
        self.cluster.own_members.push(add.replaces);
        self.save_and_reload()
    }

    /// Starts the member and releases the lock on `cluster.json`.
    pub(crate) fn start(mut self, id: u64, address: String) -> Result<Start, Failure> {
        self.cluster.add_own_member(id, address);
        let start = Start::observe(&self.layout, &self.cluster, false)?;
        self.save_and_reload()?;
        drop(self.config_lock);
        Ok(start)
    }

    fn save_and_reload(&self) -> Outcome {
        self.cluster.save(&self.layout)?;
        self.supervisor.signal(Signal::HUP);
        Ok(())
    }
}

/// Updates `cluster.json` now instead of at the supervisor's next poll, because a stop or restore right after this command
/// relies on it.
pub(crate) async fn follow(target: &Target) -> Outcome {
    let Some(mut here) = LocalHost::at(target)? else { return Ok(()) };
    let status = Metadata::of_cluster(&here.cluster)?.0.status(StatusRequest { confirmed: true }).await?;
    here.cluster.follow_members(&here.layout, &status);
    here.save_and_reload()
}

fn free_port() -> Result<String, Failure> {
    let listener = TcpListener::bind((IpAddr::from([127, 0, 0, 1]), 0));
    let address = listener.and_then(|listener| listener.local_addr());
    address.map(|address| address.to_string()).map_err(Failure::while_("cannot find a free port"))
}

fn own_port(network: &Network, status: &StatusReply) -> Result<String, Failure> {
    let address = network.meta_address().to_string();
    match status.members.iter().find(|m| m.address == address) {
        None => Ok(address),
        Some(there) => {
            let message = format!("member {} runs on this host already, at {address}; name another address", there.id);
            Err(Failure::new(Code::Failed, message))
        }
    }
}

/// Waits until the member votes or, if it stays a learner, until the leader reaches it.
pub(crate) async fn wait_for(metadata: &Metadata, start: &Start, id: u64, learner: bool) -> Outcome {
    let what =
        if learner { "to start" } else { "to catch up and vote (it continues in the background; see `cairn meta ls`)" };
    let (what, name) = (format!("member {id} {what}"), roles::member_name(id));
    let joined = wait(&what, async || {
        let status = metadata.at_leader().await?;
        let member = status.members.iter().find(|m| m.id == id).ok_or("it is not among the members")?;
        require(member.healthy || !member.learner, || "the leader cannot reach it")?;
        require(learner || !member.learner, || format!("it is a learner at log entry {}", member.matched))?;
        let replaced = learner || status.members.iter().all(|m| m.id != member.replaces);
        require(replaced, || format!("member {} is still listed", member.replaces))?;
        require(status.settled, || UNSETTLED)
    });
    start.watch(|role| role == name, joined).await
}

/// Waits until a majority has applied the latest change. Only then can the cluster survive the loss of another member.
pub(crate) async fn wait_until_settled(metadata: &Metadata) -> Outcome {
    wait("the members to apply the change", async || require(metadata.at_leader().await?.settled, || UNSETTLED)).await
}
