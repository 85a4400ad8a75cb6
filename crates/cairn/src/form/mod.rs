//! Sets up a multi-host cluster: `init` on the first host, `join TOKEN` on each other host, and `osd create` for each disk.
//! `up` does all of this in one step for a single host.

mod disk;
mod init;
mod join;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use cairn_host::cluster::Network;
use cairn_host::orchestrator::Orchestrator;
use cairn_host::{Cluster, Layout, security};
use cairn_types::security::{Role, SecurityMode};
use clap::{Args, ValueEnum};

use crate::admin::Metadata;
use crate::failure::{Code, Failure, Outcome};
use crate::start::Start;
use crate::up::{self, readiness};
use crate::wait::{require, wait};

pub(crate) use disk::{OsdCreate, create as create_osd, forget as forget_disk, grow_file, outside as disks_outside};
pub(crate) use init::{Init, TokenVerb, VALID_HOURS, init, invite, token};
pub(crate) use join::{Join, join, read_token};

/// A member that knows no leader after this long has been rejected by the others.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Values of `--security`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Security {
    /// Every TCP connection uses TLS with client certificates.
    #[default]
    Enforced,
    /// Plaintext: anyone who reaches a daemon has full access.
    Off,
}

impl From<Security> for SecurityMode {
    fn from(security: Security) -> Self {
        match security {
            Security::Enforced => Self::Enforced,
            Security::Off => Self::Off,
        }
    }
}

/// Flags shared by `init` and `join`.
#[derive(Args)]
pub(crate) struct HostArgs {
    /// The cluster's directory on this host.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR)]
    dir: PathBuf,
    /// This host's name in the cluster; by default the host name.
    #[arg(long)]
    node: Option<String>,
    /// IP address at which other hosts reach this one; by default the source address of its route to them.
    #[arg(long)]
    address: Option<IpAddr>,
    /// First port to use, 1024 to 65000; by default 7400. The metadata member, the join endpoint and the orchestrator use the
    /// first five ports, the backup worker the sixth, and OSDs start at the base port plus 10.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..=65000))]
    base_port: Option<u16>,
    /// This host's rack, for placement.
    #[arg(long, default_value = "default")]
    rack: String,
    /// This host's zone, for placement.
    #[arg(long, default_value = "default")]
    zone: String,
    /// Allow a non-loopback address in a cluster that does not enforce TLS. Anyone who reaches it then has full access.
    #[arg(long)]
    insecure_listen: bool,
    /// Delay in milliseconds before a daemon that exited is restarted.
    #[arg(long, default_value_t = cairn_host::cluster::DEFAULT_RESTART_DELAY_MS, value_parser = crate::duration::millis)]
    restart_delay_ms: u64,
    #[command(flatten)]
    metrics: up::metrics::MetricsArgs,
}

impl HostArgs {
    /// The directory must not hold a cluster yet.
    fn check_fresh(&self) -> Outcome {
        if self.dir.join("cluster.json").exists() {
            let message = format!(
                "this host belongs to a cluster already ({}), and no flag was applied; `cairn up` starts it, `cairn up \
                 --address ADDRESS` changes its address, and --dir names a directory for another cluster",
                self.dir.display()
            );
            return Err(Failure::new(Code::Failed, message));
        }
        Ok(())
    }

    /// Creates the directory. Call it after the checks that need none.
    fn layout(&self) -> Result<Layout, Failure> {
        Layout::at(&self.dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))
    }

    fn node(&self) -> String {
        self.node.clone().unwrap_or_else(up::host_name)
    }

    fn base_port(&self) -> u16 {
        self.base_port.unwrap_or(7400)
    }
}

/// Unless TLS is enforced, a non-loopback address needs `--insecure-listen`.
pub(crate) fn check_exposure(address: IpAddr, insecure_listen: bool, mode: SecurityMode) -> Outcome {
    if address.is_unspecified() || address.is_multicast() {
        let message =
            format!("{address} is not an address that other hosts can reach; pass one of this host's with --address");
        return Err(Failure::new(Code::Failed, message));
    }
    if address.is_loopback() || insecure_listen || mode == SecurityMode::Enforced {
        return Ok(());
    }
    let message = format!(
        "{address} can be reached from other machines, and the cluster's security is {mode}; pass \
         --insecure-listen if that network is trusted, or use a loopback address"
    );
    Err(Failure::new(Code::Failed, message))
}

pub(crate) fn warn_if_exposed(address: IpAddr, mode: SecurityMode) {
    if !address.is_loopback() && mode != SecurityMode::Enforced {
        eprintln!("warning: TLS is not enforced: anyone who reaches {address} can read and write every volume");
    }
}

/// Makes this command use the host's own credentials, whatever the environment names.
pub(crate) fn use_own_credentials(layout: &Layout) {
    cairn_identity::install(security::own(layout));
}

/// Creates the CA and the credentials of a new cluster. A cluster whose `cluster.json` was lost keeps what it has.
pub(crate) fn create_credentials(
    layout: &Layout,
    node: &str,
    control_plane: bool,
    wanted: Option<Security>,
) -> Outcome {
    let mode = SecurityMode::from(wanted.unwrap_or_default());
    let mut entries = std::fs::read_dir(layout.root()).into_iter().flatten().flatten();
    if !entries.any(|entry| entry.path().join("MEMBER").exists()) {
        return security::create(layout, node, control_plane, mode)
            .map_err(|error| Failure::new(Code::Failed, error.to_string()));
    }
    match security_mode(layout)? {
        found if wanted.is_some() && found != mode => {
            let message = format!(
                "--security {mode}: {} has the data of a cluster whose security is {found}",
                layout.root().display()
            );
            Err(Failure::new(Code::Failed, format!("{message}; pass that mode, or choose another --dir")))
        }
        _ => Ok(()),
    }
}

/// The cluster's mode, as this host last saw it.
pub(crate) fn security_mode(layout: &Layout) -> Result<SecurityMode, Failure> {
    security::mode(layout).map_err(|error| Failure::new(Code::Failed, error.to_string()))
}

/// The source address of this host's route to `there`, if it has one. Sends no packet.
fn address_towards(there: SocketAddr) -> Option<IpAddr> {
    let outward = || -> std::io::Result<IpAddr> {
        let any: IpAddr = if there.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(there)?;
        Ok(socket.local_addr()?.ip())
    };
    outward().ok()
}

/// Checks that this host can listen on `address`, before anything is created.
fn check_port(address: SocketAddr) -> Outcome {
    TcpListener::bind(address).map(|_| ()).map_err(|error| {
        let message = match error.kind() {
            std::io::ErrorKind::AddrInUse => {
                format!(
                    "port {} is in use; stop what listens there, or choose other ports with --base-port",
                    address.port()
                )
            }
            std::io::ErrorKind::AddrNotAvailable => {
                format!("no interface of this host has the address {}; name one with --address", address.ip())
            }
            _ => format!("cannot listen on {address}: {error}"),
        };
        Failure::new(Code::Failed, message)
    })
}

fn check_ports(network: &Network, members: &[cairn_host::cluster::Member]) -> Outcome {
    let own = network.meta_address();
    if members.iter().any(|member| member.address == own.to_string()) {
        check_port(own)?;
    }
    if network.door {
        check_port(network.join_address())?;
    }
    Ok(())
}

/// Checks that this host can run pods, before anything is created.
fn check_node(node: &Orchestrator) -> Outcome {
    cairn_host::runtime::check().map_err(|why| Failure::new(Code::Failed, why))?;
    [node.api_address(), node.agent_address(), node.api_endpoint()].into_iter().try_for_each(check_port)
}

/// Waits until this host is ready. Without a metadata quorum, waits only for its own daemons.
async fn settle(start: &Start, cluster: &Cluster, quiet: bool) -> Outcome {
    start.watch(|_| true, wait_for_host(start, cluster, quiet)).await
}

async fn wait_for_host(start: &Start, cluster: &Cluster, quiet: bool) -> Outcome {
    wait("the supervisor to start", async || start.runs("keeper")).await?;
    readiness::members(start, cluster).await?;
    let there = reachable(cluster).await;
    if there < cluster.majority() {
        for disk in &cluster.disks {
            let name = disk.role_name();
            wait(&format!("{name} to open its disk"), async || {
                start.runs(&name)?;
                require(disk.is_served().await, || format!("nothing listens on {}", disk.listen))
            })
            .await?;
        }
        let remedy = match cluster.formed {
            None => "`cairn join` the next host",
            Some(_) => "`cairn up` on their hosts, or here with `--meta HOST:PORT` if they have other addresses now",
        };
        println!(
            "the metadata service waits for members: {there} of {} are running, and a majority is {}; {remedy}",
            cluster.members.len(),
            cluster.majority()
        );
        return Ok(());
    }
    wait("the metadata service to record this host's new address", async || {
        let pending = up::described(start.layout())?.readdressed;
        require(
            pending.is_empty(),
            || "no majority of the members has confirmed it; readdress one member's host at a time",
        )
    })
    .await?;
    readiness::certificate(&cluster.meta_endpoints()).await?;
    let metadata = Metadata::of_cluster(cluster)?;
    for member in cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id)) {
        if !knows_leader(&member.address).await {
            let id = member.id;
            println!(
                "metadata member {id} is rejected by the others: this host was that member before and has lost its \
                 data; run `cairn meta replace {id}` here to add it as a new member (`cairn meta ls` lists the \
                 members)"
            );
        }
    }
    wait("this host's OSDs to come up", async || start.osds_up(&metadata.map().await?, None)).await?;
    // The attach daemon answers once it has registered this host as a node.
    start.node_daemons().await?;
    if let Some(node) = &cluster.orchestrator {
        let say = |line: &str| {
            if !quiet {
                println!("{line}");
            }
        };
        readiness::orchestrator(start, cluster, node, &say).await?;
    }
    wait("every daemon to run", async || start.all_run()).await
}

/// Whether the member knows a leader, or learns of one within `ADMISSION_TIMEOUT`.
async fn knows_leader(address: &str) -> bool {
    let Ok(member) = Metadata::at(&[address.to_owned()]) else { return false };
    let follows = async {
        while !member.status().await.is_ok_and(|status| status.leader_id > 0) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(ADMISSION_TIMEOUT, follows).await.is_ok()
}

async fn answers(address: &str) -> Option<()> {
    let dial = tokio::net::TcpStream::connect(address);
    tokio::time::timeout(Duration::from_secs(2), dial).await.ok()?.ok().map(|_| ())
}

async fn reachable(cluster: &Cluster) -> usize {
    let dials = cluster.members.iter().map(|member| answers(&member.address));
    futures::future::join_all(dials).await.into_iter().flatten().count()
}

/// `up` on a host of a multi-host cluster: waits for its restarted daemons.
pub(crate) async fn resume(start: &Start, cluster: &Cluster, quiet: bool) -> Outcome {
    settle(start, cluster, quiet).await?;
    println!("host `{}` runs: {}", cluster.node, roles_line(cluster));
    Ok(())
}

fn roles_line(cluster: &Cluster) -> String {
    let mut parts: Vec<String> =
        cluster.own_members.iter().map(|id| format!("metadata member {id} of {}", cluster.members.len())).collect();
    parts.extend(match cluster.disks.len() {
        0 if !cluster.trust.allows(Role::Osd) => None,
        0 => Some("no OSD yet (`cairn osd create PATH --size 100Gi`)".to_owned()),
        1 => Some("1 OSD".to_owned()),
        n => Some(format!("{n} OSDs")),
    });
    parts.push("attach".to_owned());
    if let Some(node) = &cluster.orchestrator {
        parts.extend(node.control_plane.then(|| "control plane".to_owned()));
        parts.push(format!("pods in {}", node.pods));
    }
    parts.join(", ")
}
