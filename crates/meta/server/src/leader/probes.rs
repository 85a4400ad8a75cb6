//! Checks whether an OSD that has not reported to a new leader is running.
//!
//! OSDs find members that have host names through DNS. After a member moved, a cache can give its old address for longer
//! than an OSD may be silent, and the name server can be lost together with the old leader. The leader has the OSDs'
//! IP addresses, so it connects to them instead. [`crate::liveness`] says for how long that counts as a report.

use std::net::SocketAddr;
use std::time::Duration;

use cairn_types::OsdId;
use futures::StreamExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Leader;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Connection attempts in progress at once.
const MAX_PROBES: usize = 512;

impl Leader {
    /// Starts a round of probes in `round`, unless one is in progress or none is needed.
    pub(super) fn probe_unreported(&self, up: &[(u32, u64)], round: &mut JoinSet<()>) {
        round.try_join_next();
        let unreported = self.liveness().unreported(up.iter().map(|(id, _)| *id), Instant::now());
        let has_names = || self.peers.members().iter().any(|member| member.address.parse::<SocketAddr>().is_err());
        if round.is_empty() && !unreported.is_empty() && has_names() {
            round.spawn(self.clone().probe(unreported));
        }
    }

    async fn probe(self, osds: Vec<u32>) {
        let targets = self.gateway.local(move |machine, _| {
            let known = osds.iter().filter_map(|id| machine.map().osds.get(&OsdId(*id)));
            let addresses = known.flat_map(|osd| osd.addresses.iter().map(|address| (osd.id.0, address)));
            addresses.filter_map(|(id, address)| Some((id, socket_address(address)?))).collect::<Vec<_>>()
        });
        let leader = &self;
        let probe = |(id, address): (u32, SocketAddr)| async move {
            if let Ok(Ok(_)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                leader.liveness().note_listening(id, Instant::now());
            }
        };
        futures::stream::iter(targets.await.unwrap_or_default()).for_each_concurrent(MAX_PROBES, probe).await;
    }
}

/// An OSD's address, if it is `tcp:IP:PORT`. The chart puts brackets around IPv4 addresses too.
fn socket_address(address: &str) -> Option<SocketAddr> {
    let (host, port) = address.strip_prefix("tcp:")?.rsplit_once(':')?;
    Some(SocketAddr::new(host.trim_matches(['[', ']']).parse().ok()?, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::socket_address;

    #[test]
    fn only_ip_addresses_are_probed() {
        let parsed = |text| socket_address(text).map(|address| address.to_string()).unwrap_or_default();
        let given = ["tcp:[10.0.0.7]:7410", "tcp:10.0.0.7:7410", "tcp:[fd00::7]:7410", "tcp:osd:7410", "unix:/a:1"];
        assert_eq!(given.map(parsed), ["10.0.0.7:7410", "10.0.0.7:7410", "[fd00::7]:7410", "", ""]);
    }
}
