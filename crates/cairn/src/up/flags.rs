//! The flags of `cairn up`. On an existing cluster each flag that is given is applied or rejected; none is ignored.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cairn_host::cluster::{DEFAULT_RESTART_DELAY_MS, OsdDisk};
use cairn_host::{Cluster, ClusterOptions, Layout};
use cairn_types::security::SecurityMode;
use clap::Args;

use super::metrics::MetricsArgs;
use crate::failure::{Code, Failure, Outcome};
use crate::form::{self, Security};
use crate::size;

const DEFAULT_OSD_SIZE: u64 = 10 << 30;

#[derive(Args)]
pub(crate) struct Up {
    /// The cluster's directory on this host.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    pub(super) dir: PathBuf,
    /// Number of metadata members: 1, 3 or 5; by default 3. Fixed at the first start.
    #[arg(long)]
    members: Option<u32>,
    /// Number of file-backed OSDs; by default 3. A larger number at a later start adds OSDs.
    #[arg(long)]
    osds: Option<u32>,
    /// Size of each OSD's sparse file; by default 10Gi. A larger size at a later start grows the files.
    #[arg(long, value_parser = size::parse)]
    osd_size: Option<u64>,
    /// First loopback port to use; by default 7400, and 0 picks free ports. Fixed at the first start.
    #[arg(long)]
    base_port: Option<u16>,
    /// This node's name; by default the host name. Fixed at the first start.
    #[arg(long)]
    node: Option<String>,
    /// Run only storage: no API server, controllers, scheduler, agent or containers. Fixed at the first start.
    #[arg(long)]
    pub(super) storage_only: bool,
    /// Addresses for LoadBalancer Services: FIRST-LAST or ADDRESS/BITS, separated by commas. They must be unused addresses of
    /// the node's network. May also be given at a later start.
    #[arg(long, conflicts_with = "storage_only")]
    load_balancer_pool: Option<cairn_controllers::Pool>,
    /// Leave provisioning, attaching, resizing, snapshots and driver registration to the standard CSI sidecars, which you run
    /// yourself. Fixed at the first start.
    #[arg(long, conflicts_with = "storage_only")]
    external_csi: bool,
    /// Whether the daemons use mutual TLS; by default `enforced`. After the first start, `cairn security` changes it.
    #[arg(long, value_enum)]
    pub(super) security: Option<Security>,
    /// Delay in milliseconds before a daemon that exited is restarted; by default 1000.
    #[arg(long, value_parser = crate::duration::millis)]
    restart_delay_ms: Option<u64>,
    /// Move a host that `cairn init` or `cairn join` set up to this IP address. The host may be running.
    #[arg(long)]
    pub(super) address: Option<IpAddr>,
    /// With --address: allow a non-loopback address in a cluster that does not enforce TLS. Anyone who reaches it then
    /// has full access.
    #[arg(long, requires = "address")]
    pub(super) insecure_listen: bool,
    /// host:port of a metadata member, for a host that knows no member's current address. The host may be running.
    #[arg(long, value_delimiter = ',')]
    pub(super) meta: Vec<String>,
    #[command(flatten)]
    pub(super) metrics: MetricsArgs,
    /// Print only the last line.
    #[arg(long)]
    pub(super) quiet: bool,
}

impl Up {
    /// The options of a new cluster.
    pub(super) fn options(&self) -> Result<ClusterOptions, Failure> {
        if self.address.is_some() || !self.meta.is_empty() {
            let message = format!(
                "--address and --meta change an existing host, and there is none in {}; name its directory with --dir, \
                 or make one with `cairn init` or `cairn join`",
                self.dir.display()
            );
            return Err(Failure::new(Code::NotFound, message));
        }
        Ok(ClusterOptions {
            members: self.members.unwrap_or(3),
            osds: self.osds.unwrap_or(3),
            osd_size: self.osd_size.unwrap_or(DEFAULT_OSD_SIZE),
            base_port: self.base_port.unwrap_or(7400),
            orchestrator: !self.storage_only,
            node: self.node.clone().unwrap_or_else(super::host_name),
            restart_delay_ms: self.restart_delay_ms.unwrap_or(DEFAULT_RESTART_DELAY_MS),
            load_balancer_pool: self.load_balancer_pool.as_ref().map(ToString::to_string),
            external_csi: self.external_csi,
        })
    }

    /// Applies the flags, other than the addresses, to the configuration in memory. Returns one line for each change.
    pub(super) fn apply(&self, layout: &Layout, cluster: &mut Cluster) -> Result<Vec<String>, Failure> {
        self.check(layout, cluster)?;
        let mut changes = Vec::new();
        for disk in cluster.disks.iter_mut().filter(|disk| disk.size.is_some()) {
            if let Some(wanted) = self.osd_size.filter(|wanted| disk.size != Some(*wanted)) {
                disk.size = Some(wanted);
                changes.push(format!("{} grows to {}", disk.role_name(), size::show(wanted)));
            }
        }
        let largest = cluster.disks.iter().filter_map(|disk| disk.size).max();
        let size = self.osd_size.or(largest).unwrap_or(DEFAULT_OSD_SIZE);
        for _ in cluster.disks.len()..self.osds.unwrap_or(0) as usize {
            cairn_host::cluster::check_osd_size(size)?;
            cluster.add_file(layout, size)?;
            changes.push(format!("an OSD of {} is added", size::show(size)));
        }
        if let Some(delay) = self.restart_delay_ms.filter(|delay| *delay != cluster.restart_delay_ms) {
            cluster.restart_delay_ms = delay;
            changes.push(format!("the restart delay is {delay} ms"));
        }
        let pool = self.load_balancer_pool.as_ref().map(ToString::to_string);
        if let (Some(pool), Some(orchestrator)) = (pool, &mut cluster.orchestrator)
            && orchestrator.load_balancer_pool.as_ref() != Some(&pool)
        {
            changes.push(format!("load balancers get their addresses from {pool}"));
            orchestrator.load_balancer_pool = Some(pool);
        }
        if self.metrics.is_given() {
            let wanted = self.metrics.resolve(cluster.metrics_listen, form::security_mode(layout)?)?;
            changes.extend((wanted != cluster.metrics_listen).then(|| super::metrics::describe(wanted)));
            cluster.metrics_listen = wanted;
        }
        Ok(changes)
    }

    /// Names every flag that cannot be applied.
    fn check(&self, layout: &Layout, cluster: &Cluster) -> Outcome {
        const ANOTHER: &str = "leave the flag out, or make another cluster with --dir";
        let (mut rejected, orchestrator) = (Vec::new(), cluster.orchestrator.as_ref());
        let members = cluster.members.len();
        if let Some(wanted) = self.members.filter(|wanted| *wanted as usize != members) {
            rejected.push(format!(
                "--members {wanted}: this cluster has {members}; leave the flag out, and change them with `cairn meta \
                 add` and `cairn meta remove`"
            ));
        }
        rejected.extend(self.osds.and_then(|wanted| check_osds(cluster, wanted as usize)));
        rejected.extend(self.osd_size.and_then(|wanted| self.check_osd_size(cluster, wanted)));
        if let Some(port) = self.base_port.filter(|port| *port != 0 && !has_base_port(cluster, *port)) {
            let members = cluster.meta_endpoints().join(", ");
            rejected
                .push(format!("--base-port {port}: this cluster's ports are fixed (members: {members}); {ANOTHER}"));
        }
        if let Some(node) = self.node.as_ref().filter(|node| **node != cluster.node) {
            rejected.push(format!("--node {node}: this node is `{}`, and cannot be renamed; {ANOTHER}", cluster.node));
        }
        if let Some(wanted) = self.security.map(SecurityMode::from) {
            let mode = form::security_mode(layout)?;
            let remedy = match wanted {
                SecurityMode::Off => ANOTHER,
                _ => "leave the flag out, and use `cairn security enable` and `cairn security enforce`",
            };
            rejected
                .extend((wanted != mode).then(|| format!("--security {wanted}: this cluster's is {mode}; {remedy}")));
        }
        if self.storage_only && orchestrator.is_some() {
            rejected.push(format!("--storage-only: this cluster was made with the orchestrator; {ANOTHER}"));
        }
        if self.external_csi && !orchestrator.is_some_and(|part| part.external_csi) {
            rejected.push(format!("--external-csi: this cluster was made without --external-csi; {ANOTHER}"));
        }
        if self.load_balancer_pool.is_some() && !orchestrator.is_some_and(|part| part.control_plane) {
            let remedy = if orchestrator.is_some() { "pass the flag on the hosts that do" } else { ANOTHER };
            rejected.push(format!("--load-balancer-pool: this host runs no control plane; {remedy}"));
        }
        if cluster.network.is_none() && (self.address.is_some() || !self.meta.is_empty()) {
            let cause = "a cluster that `cairn up` made uses only loopback, whatever the host's address is";
            rejected.push(format!("--address, --meta: {cause}; leave the flag out"));
        }
        if rejected.is_empty() {
            return Ok(());
        }
        let message = format!("nothing was changed or started, because of these flags:\n  {}", rejected.join("\n  "));
        Err(Failure::new(Code::Failed, message))
    }

    fn check_osd_size(&self, cluster: &Cluster, wanted: u64) -> Option<String> {
        let shown = size::show(wanted);
        let mut files = cluster.disks.iter().filter(|disk| disk.size.is_some());
        if files.clone().count() == 0 && self.osds.unwrap_or(0) as usize <= cluster.disks.len() {
            return Some(format!(
                "--osd-size {shown}: no OSD of this host is a file of `cairn up`; leave the flag out, and grow a file \
                 with `cairn osd create PATH --size SIZE`"
            ));
        }
        let len = |disk: &OsdDisk| std::fs::metadata(&disk.device).map_or(disk.size.unwrap_or(0), |file| file.len());
        let larger = files.find(|disk| disk.size != Some(wanted) && len(disk) > wanted)?;
        Some(format!(
            "--osd-size {shown}: {} has {}, and an OSD cannot shrink; leave the flag out, or move its data to a smaller \
             OSD with `cairn osd create` and `cairn osd replace`",
            larger.role_name(),
            size::show(len(larger))
        ))
    }
}

/// The original flag stays valid after `cairn osd create` has added disks.
fn check_osds(cluster: &Cluster, wanted: usize) -> Option<String> {
    let (all, files) = (cluster.disks.len(), cluster.disks.iter().filter(|disk| disk.size.is_some()).count());
    let remedy = match &cluster.network {
        _ if wanted == all => return None,
        None if wanted > all || (wanted == files && files > 0) => return None,
        Some(_) if wanted > all => "add one with `cairn osd create`",
        _ => "remove one with `cairn osd drain` and `cairn osd remove`",
    };
    Some(format!("--osds {wanted}: this host has {all}; leave the flag out, and {remedy}"))
}

/// `cairn up` gave member N the Nth port, and the API server the one after the members'. Members may be replaced since.
fn has_base_port(cluster: &Cluster, base: u16) -> bool {
    if let Some(network) = &cluster.network {
        return network.base_port == base;
    }
    let offset = |port: u16| port.checked_sub(base).map(u64::from);
    let mut members = cluster.members.iter().filter_map(|m| Some((m.id, m.address.parse::<SocketAddr>().ok()?.port())));
    let mut original = members.clone().filter(|(id, _)| *id == 1);
    match original.next() {
        Some((_, port)) => port == base,
        None => {
            members.any(|(id, port)| offset(port) == Some(id - 1))
                || cluster.orchestrator.as_ref().is_some_and(|part| matches!(offset(part.api_port), Some(1 | 3 | 5)))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        up: Up,
    }

    fn flags(line: &str) -> Up {
        Line::try_parse_from(["up"].into_iter().chain(line.split_whitespace())).unwrap_or_else(|e| panic!("{e}")).up
    }

    const FIRST: &str = "--members 1 --osds 2 --osd-size 2Gi --base-port 0 --node n --restart-delay-ms 5";

    fn applied(first: &str, later: &str) -> Result<(Cluster, Vec<String>), String> {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::at(&folder.path().join("c")).unwrap();
        let mut cluster = Cluster::create(&layout, &flags(first).options().unwrap()).unwrap();
        let changes = flags(later).apply(&layout, &mut cluster).map_err(|failure| failure.message)?;
        Ok((cluster, changes))
    }

    #[test]
    fn repeated_or_omitted_flags_change_nothing() {
        for later in [FIRST, ""] {
            assert_eq!(applied(FIRST, later).unwrap().1, [""; 0]);
        }
    }

    #[test]
    fn what_can_change_is_applied() {
        let later = "--osds 3 --osd-size 5Gi --restart-delay-ms 9 --load-balancer-pool 192.0.2.8/29";
        let (cluster, changes) = applied(FIRST, later).unwrap();
        let disks: Vec<_> = cluster.disks.iter().map(|disk| (disk.slot, disk.size)).collect();
        assert_eq!(disks, [0, 1, 2].map(|slot| (slot, Some(5 << 30))));
        assert!(cluster.restart_delay_ms == 9 && cluster.orchestrator.unwrap().load_balancer_pool.is_some());
        assert_eq!(changes.len(), 5, "{changes:?}");
    }

    #[test]
    fn every_other_difference_is_rejected_with_a_remedy() {
        for (later, remedy) in [
            ("--members 3", "cairn meta add"),
            ("--osds 1", "cairn osd drain"),
            ("--osds 65", "at most 64"),
            ("--osd-size 1Gi", "cannot shrink"),
            ("--base-port 1", "ports are fixed"),
            ("--node m", "cannot be renamed"),
            ("--storage-only", "made with the orchestrator"),
            ("--external-csi", "made without"),
            ("--security enforced", "cairn security enable"),
            ("--address 192.0.2.1", "only loopback"),
        ] {
            let message = applied(FIRST, later).unwrap_err();
            assert!(message.contains(remedy) && !message.contains("reset"), "{later}: {message}");
        }
        let pool = applied("--storage-only --base-port 0", "--load-balancer-pool 192.0.2.8/29");
        assert!(pool.unwrap_err().contains("no control plane"));
    }
}
