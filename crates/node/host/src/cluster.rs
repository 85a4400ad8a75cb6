//! The host's configuration, `cluster.json`: the metadata members and which of them run here, the OSDs' disks, and the ports.
//! `up`, `init` and `join` create it; later flags of `up` and `osd create` change it, and the supervisor keeps its members
//! and disks current.
//!
//! Release 0.1.0 reads the same format. It ignores the fields that it does not know, and drops them when it saves.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use cairn_types::{ClusterVersion, UnsupportedFormat};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::format::{self, ParseError};
use crate::orchestrator::Orchestrator;
use crate::security::Trust;
use crate::{Layout, relocation, roles};

/// The format of `cluster.json` that this build writes, and those that it reads.
const FORMAT: u32 = 3;
const SUPPORTED: RangeInclusive<u32> = 3..=FORMAT;

/// Options of a new single-host cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of metadata members: 1, 3 or 5.
    pub members: u32,
    /// OSDs, each backed by a file.
    pub osds: u32,
    /// Bytes of each OSD's file.
    pub osd_size: u64,
    /// First port to use; 0 picks free ports.
    pub base_port: u16,
    /// Start the orchestrator (API server, controllers, scheduler, agent, containerd) too.
    pub orchestrator: bool,
    /// The name of this node.
    pub node: String,
    /// Delay before a daemon that exited is restarted.
    pub restart_delay_ms: u64,
    /// Addresses for Services of type LoadBalancer, as the controllers take them.
    pub load_balancer_pool: Option<String>,
    /// The stock sidecars call and register the CSI driver.
    pub external_csi: bool,
}

/// The contents of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The file's format version.
    pub format: u32,
    /// The name of this node.
    pub node: String,
    /// This host's rack.
    pub rack: String,
    /// This host's zone.
    pub zone: String,
    /// Every metadata member of the cluster.
    pub members: Vec<Member>,
    /// Ids of the members that run on this host.
    pub own_members: Vec<u64>,
    /// Those of `own_members` that join a running cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub joining: Vec<u64>,
    /// The cluster's id, once it is formed. From then on members start without the initial member list: each reads it from
    /// its directory, and one with an empty directory is not a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub formed: Option<String>,
    /// Members of this host whose new address in `members` the metadata service does not have yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readdressed: Vec<u64>,
    /// The cluster version, as last seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_version: Option<u32>,
    /// What this host's join token trusts it with.
    #[serde(default, skip_serializing_if = "Trust::is_admin")]
    pub trust: Trust,
    /// The OSDs of this host.
    pub disks: Vec<OsdDisk>,
    /// Present on a host of a multi-host cluster; absent in a single-host cluster created by `up`.
    pub network: Option<Network>,
    /// Present where the orchestrator runs.
    pub orchestrator: Option<Orchestrator>,
    /// See [`ClusterOptions`].
    pub restart_delay_ms: u64,
    /// Where the supervisor serves the metrics of all daemons.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics_listen: Option<SocketAddr>,
}

/// The file: the configuration, and the directory in which it was written.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    cluster: Cluster,
    directory: Option<PathBuf>,
}

/// One metadata member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id, from 1.
    pub id: u64,
    /// Its listen address, as host:port.
    pub address: String,
}

/// One OSD of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OsdDisk {
    /// Names its process, socket, log and file. [`crate::disks::numbering`] makes it the OSD's number in the cluster.
    pub slot: u32,
    /// A block device or a file: where the disk was last found.
    pub device: PathBuf,
    /// Size of a file of `cairn up`, which its OSD creates at the first start.
    pub size: Option<u64>,
    /// The uuid in its superblock. Once that is known, no other disk is opened or formatted in its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<Uuid>,
    /// Its listen address, which is also its address in the cluster map.
    pub listen: String,
    /// Device class, such as ssd, hdd or nvme.
    pub device_class: String,
    /// Tests only: a file that lists disk faults to inject.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inject_disk_faults: Option<PathBuf>,
}

/// How the hosts of a cluster reach this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// This host's address.
    pub address: IpAddr,
    /// The first of its ports: the metadata member, the join endpoint, three for the orchestrator, the backup worker,
    /// then the OSDs.
    pub base_port: u16,
    /// Storage daemons may accept plaintext on an address that is not loopback.
    pub insecure_listen: bool,
    /// Whether this is the first host, which has the CA key and serves the join endpoint.
    pub door: bool,
}

/// Why the configuration cannot be created, read or changed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// An invalid count or size.
    #[error("{0}")]
    Refused(String),
    /// A port is taken.
    #[error("port {0} is in use; stop what listens there, or choose other ports with --base-port (0 picks free ones)")]
    PortTaken(u16),
    /// The file cannot be read or written.
    #[error("cannot use {0}: {1}")]
    File(PathBuf, std::io::Error),
    /// Another release wrote the file.
    #[error(transparent)]
    Unsupported(UnsupportedFormat),
    /// The file is damaged.
    #[error(
        "{0} is not a cluster configuration that this version can read ({1}); the data is untouched: put back a copy \
         of the file, or run the version that wrote it; for a cluster that `cairn up` created, the file can also be \
         moved away and recreated by `cairn up` with the same options"
    )]
    Unreadable(PathBuf, String),
}

/// Offset of the first OSD port from the host's base port.
const OSD_PORTS: u16 = 10;

impl Network {
    /// Where the metadata member listens.
    #[must_use]
    pub fn meta_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.base_port)
    }

    /// The address of the join endpoint.
    #[must_use]
    pub fn join_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.base_port + 1)
    }

    /// Where the backup worker listens.
    pub(crate) fn backup_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.base_port + 5)
    }

    /// The ports of the storage daemons, which pods must not reach: `7400,7405,7410-7473`.
    pub(crate) fn storage_ports(&self) -> String {
        let first = u32::from(self.base_port + OSD_PORTS);
        format!("{},{},{first}-{}", self.base_port, self.backup_address().port(), first + MAX_OSDS - 1)
    }

    fn osd_address(&self, index: u32) -> String {
        let port = self.base_port + OSD_PORTS + index as u16;
        format!("tcp:{}", SocketAddr::new(self.address, port))
    }
}

impl Cluster {
    /// Creates and saves the configuration of a new single-host cluster.
    ///
    /// # Errors
    /// When the options cannot work, a port is taken, or the file cannot be written.
    pub fn create(layout: &Layout, options: &ClusterOptions) -> Result<Self, ClusterError> {
        let cluster = Self::decide(layout, options)?;
        cluster.save(layout)?;
        Ok(cluster)
    }

    /// The configuration of a host in a multi-host cluster, with no OSD yet.
    #[must_use]
    pub fn of_host(node: String, place: (String, String), members: Vec<Member>, network: Network) -> Self {
        let own_address = network.meta_address().to_string();
        let own_members = members.iter().filter(|member| member.address == own_address).map(|member| member.id);
        Self {
            format: FORMAT,
            node,
            zone: place.0,
            rack: place.1,
            own_members: own_members.collect(),
            joining: Vec::new(),
            formed: None,
            readdressed: Vec::new(),
            cluster_version: None,
            trust: Trust::Admin,
            members,
            disks: Vec::new(),
            network: Some(network),
            orchestrator: None,
            restart_delay_ms: DEFAULT_RESTART_DELAY_MS,
            metrics_listen: None,
        }
    }

    /// Writes the file atomically and durably.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn save(&self, layout: &Layout) -> Result<(), ClusterError> {
        let file = layout.cluster_file();
        let stored = Stored { cluster: self.clone(), directory: Some(layout.root().to_owned()) };
        let text =
            serde_json::to_string_pretty(&stored).map_err(|error| ClusterError::File(file.clone(), error.into()))?;
        let beside = file.with_extension("new");
        std::fs::write(&beside, text)
            .and_then(|()| cairn_attach::put_in_place(&beside, &file))
            .map_err(|error| ClusterError::File(file, error))
    }

    /// Whether saving would change nothing.
    pub(crate) fn is_saved(&self, layout: &Layout) -> bool {
        let stored = Self::read(layout).ok().flatten();
        stored.is_some_and(|(cluster, directory)| cluster == *self && directory.as_deref() == Some(layout.root()))
    }

    /// Reads the configuration, if there is one. In a moved or copied directory, its paths are rebased to the new one.
    ///
    /// # Errors
    /// When the file is unreadable.
    pub fn load(layout: &Layout) -> Result<Option<Self>, ClusterError> {
        let Some((mut cluster, directory)) = Self::read(layout)? else { return Ok(None) };
        if let Some(origin) = relocation::origin(layout, &cluster, directory) {
            relocation::rebase(layout, &mut cluster, &origin);
        }
        Ok(Some(cluster))
    }

    /// The file as it is, and the directory that it records.
    pub(crate) fn read(layout: &Layout) -> Result<Option<(Self, Option<PathBuf>)>, ClusterError> {
        let file = layout.cluster_file();
        let text = match std::fs::read_to_string(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(ClusterError::File(file, error)),
        };
        match format::parse(text.as_bytes(), SUPPORTED, file.display()) {
            Ok(Stored { cluster, directory }) => Ok(Some((cluster, directory))),
            Err(ParseError::Unsupported(error)) => Err(ClusterError::Unsupported(error)),
            Err(ParseError::Malformed(error)) => Err(ClusterError::Unreadable(file, error.to_string())),
        }
    }

    /// Waits for the exclusive lock on the configuration, which is held until the returned file is dropped.
    ///
    /// # Errors
    /// When the lock's file cannot be used.
    pub fn lock(layout: &Layout) -> Result<File, ClusterError> {
        let path = layout.run().join("cluster.lock");
        let failed = |error| ClusterError::File(path.clone(), error);
        let file = File::create(&path).map_err(failed)?;
        file.lock().map_err(failed)?;
        Ok(file)
    }

    /// Like [`Self::lock`] without waiting; `None` if another process has the lock.
    #[must_use]
    pub fn try_lock(layout: &Layout) -> Option<File> {
        let file = File::create(layout.run().join("cluster.lock")).ok()?;
        file.try_lock().ok().map(|()| file)
    }

    fn decide(layout: &Layout, options: &ClusterOptions) -> Result<Self, ClusterError> {
        let refuse = |why: String| Err(ClusterError::Refused(why));
        if ![1, 3, 5].contains(&options.members) {
            return refuse(format!("{} is not a supported number of metadata members; use 1, 3 or 5", options.members));
        }
        if options.osds == 0 || options.osds > MAX_OSDS {
            return refuse(format!(
                "{} is not a supported number of OSDs on one host; use 1 to {MAX_OSDS}",
                options.osds
            ));
        }
        check_osd_size(options.osd_size)?;
        let mut ports = Ports::new(options.base_port);
        let mut members = Vec::new();
        for id in 1..=u64::from(options.members) {
            members.push(Member { id, address: format!("127.0.0.1:{}", ports.take()?) });
        }
        let (api_port, agent_port) = (ports.take()?, ports.take()?);
        let disks = (0..options.osds).map(|slot| OsdDisk::file(layout, slot, options.osd_size));
        Ok(Self {
            format: FORMAT,
            node: options.node.clone(),
            rack: DEFAULT_PLACE.into(),
            zone: DEFAULT_PLACE.into(),
            own_members: members.iter().map(|member| member.id).collect(),
            joining: Vec::new(),
            formed: None,
            readdressed: Vec::new(),
            cluster_version: None,
            trust: Trust::Admin,
            members,
            disks: disks.collect(),
            network: None,
            orchestrator: options.orchestrator.then(|| Orchestrator::single_host(api_port, agent_port, options)),
            restart_delay_ms: options.restart_delay_ms,
            metrics_listen: None,
        })
    }

    /// Whether OSDs are named after their numbers in the cluster. On a host among several, release 0.1.0 derives a new
    /// OSD's port from the first free slot, so there the slots stay as they are while a rollback to it is possible.
    #[must_use]
    pub fn slots_follow_ids(&self) -> bool {
        self.network.is_none() || self.cluster_version.is_some_and(|version| version > ClusterVersion::FIRST.0)
    }

    /// Adds a file of this size in the directory as one more OSD.
    ///
    /// # Errors
    /// When the host is full.
    pub fn add_file(&mut self, layout: &Layout, size: u64) -> Result<(), ClusterError> {
        self.check_disk_count()?;
        // The file of a removed OSD keeps its name.
        let next = self.disks.iter().map(|disk| disk.slot + 1).max().unwrap_or(0);
        let slot = (next..).find(|slot| !layout.osd_device(*slot).exists()).expect("a directory is finite");
        self.disks.push(OsdDisk::file(layout, slot, size));
        Ok(())
    }

    fn check_disk_count(&self) -> Result<(), ClusterError> {
        if self.disks.len() < MAX_OSDS as usize {
            return Ok(());
        }
        Err(ClusterError::Refused(format!("a host has at most {MAX_OSDS} OSDs; add the others on another host")))
    }

    /// Adds an OSD on a formatted disk; its process starts when the supervisor reads the file again. `id` is the number
    /// that the OSD has, or is likely to get.
    ///
    /// # Errors
    /// When the host is full.
    pub fn add_disk(
        &mut self,
        layout: &Layout,
        device: PathBuf,
        device_class: String,
        id: Option<u32>,
    ) -> Result<&mut OsdDisk, ClusterError> {
        self.check_disk_count()?;
        let mut slots = id.filter(|_| self.slots_follow_ids()).into_iter().chain(0..MAX_OSDS);
        let slot = slots.find(|slot| self.disks.iter().all(|disk| disk.slot != *slot)).expect("the host is not full");
        let listen = match &self.network {
            Some(network) => (0..MAX_OSDS)
                .map(|index| network.osd_address(index))
                .find(|address| self.disks.iter().all(|disk| disk.listen != *address))
                .expect("the host is not full"),
            None => roles::osd_socket(layout, slot),
        };
        let disk = OsdDisk { slot, device, size: None, uuid: None, listen, device_class, inject_disk_faults: None };
        self.disks.push(disk);
        Ok(self.disks.last_mut().expect("it was just put there"))
    }

    /// The metadata members' addresses, as every role takes them.
    #[must_use]
    pub fn meta_endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }

    /// The number of members in a quorum.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }
}

impl OsdDisk {
    fn file(layout: &Layout, slot: u32, size: u64) -> Self {
        Self {
            slot,
            device: layout.osd_device(slot),
            size: Some(size),
            uuid: None,
            listen: roles::osd_socket(layout, slot),
            device_class: DEFAULT_CLASS.into(),
            inject_disk_faults: None,
        }
    }

    /// Whether its process listens, which it does once it has opened the disk.
    pub async fn is_served(&self) -> bool {
        !crate::exit_report::has_no_listener(&self.listen).await
    }

    /// The name of its process on this host.
    #[must_use]
    pub fn role_name(&self) -> String {
        format!("osd-{}", self.slot)
    }
}

/// Checks that an OSD is large enough for its own metadata.
///
/// # Errors
/// If it is smaller than 1 GiB.
pub fn check_osd_size(size: u64) -> Result<(), ClusterError> {
    if size >= MIN_OSD_SIZE {
        return Ok(());
    }
    let message = format!("an OSD of {size} bytes is too small; give it at least {} MiB", MIN_OSD_SIZE >> 20);
    Err(ClusterError::Refused(message))
}

/// A smaller OSD has no space for data next to its own metadata.
const MIN_OSD_SIZE: u64 = 1 << 30;

/// Maximum number of OSDs on one host.
const MAX_OSDS: u32 = 64;

/// Default delay before a daemon that exited is restarted.
pub const DEFAULT_RESTART_DELAY_MS: u64 = 1000;

/// The device class of an OSD for which none is given.
pub const DEFAULT_CLASS: &str = "ssd";
const DEFAULT_PLACE: &str = "default";

/// Allocates ports. Each stays bound while the others are chosen, so that all differ.
struct Ports {
    next: u16,
    held: Vec<TcpListener>,
}

impl Ports {
    fn new(base: u16) -> Self {
        Self { next: base, held: Vec::new() }
    }

    fn take(&mut self) -> Result<u16, ClusterError> {
        let wanted = self.next;
        if wanted != 0 {
            self.next = wanted.saturating_add(1);
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, wanted)).map_err(|_| ClusterError::PortTaken(wanted))?;
        let port = listener.local_addr().map_err(|_| ClusterError::PortTaken(wanted))?.port();
        self.held.push(listener);
        Ok(port)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn options() -> ClusterOptions {
        ClusterOptions {
            members: 3,
            osds: 3,
            osd_size: 4 << 30,
            base_port: 0,
            orchestrator: true,
            node: "n".into(),
            restart_delay_ms: 1000,
            load_balancer_pool: None,
            external_csi: false,
        }
    }

    fn layout(folder: &tempfile::TempDir) -> Layout {
        Layout::at(&folder.path().join("c")).unwrap()
    }

    #[test]
    fn counts_that_cannot_work_are_refused_with_the_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let layout = layout(&folder);
        let refused = |options: ClusterOptions| Cluster::decide(&layout, &options).unwrap_err().to_string();
        assert!(refused(ClusterOptions { members: 2, ..options() }).contains("use 1, 3 or 5"));
        assert!(refused(ClusterOptions { osds: 0, ..options() }).contains("use 1 to 64"));
        assert!(refused(ClusterOptions { osd_size: 4096, ..options() }).contains("at least 1024 MiB"));
    }

    #[test]
    fn a_taken_port_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let base_port = taken.local_addr().unwrap().port();
        let error = Cluster::decide(&layout(&folder), &ClusterOptions { base_port, ..options() }).unwrap_err();
        assert!(error.to_string().contains("--base-port"), "{error}");
    }

    #[test]
    fn a_host_knows_which_member_it_is_and_gives_each_disk_a_slot() {
        let folder = tempfile::tempdir().unwrap();
        let layout = layout(&folder);
        let network = Network { address: [10, 0, 0, 2].into(), base_port: 7400, insecure_listen: true, door: false };
        let members = [1, 2, 3].map(|id| Member { id, address: format!("10.0.0.{id}:7400") }).to_vec();
        let mut cluster = Cluster::of_host("b".into(), ("z".into(), "r".into()), members, network);
        assert_eq!((cluster.own_members.clone(), cluster.majority()), (vec![2], 2));
        let mut add = |version, id| {
            cluster.cluster_version = Some(version);
            let disk = cluster.add_disk(&layout, format!("/dev/x{id}").into(), "ssd".into(), Some(id)).unwrap();
            format!("{} {}", disk.role_name(), disk.listen)
        };
        assert_eq!(add(1, 7), "osd-0 tcp:10.0.0.2:7410", "release 0.1.0 may run here again");
        assert_eq!(add(4, 80), "osd-80 tcp:10.0.0.2:7411");
        cluster.save(&layout).unwrap();
        assert_eq!(Cluster::load(&layout).unwrap(), Some(cluster));
    }

    #[test]
    fn a_file_that_cannot_be_read_is_named_with_what_loses_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let layout = layout(&folder);
        std::fs::write(layout.cluster_file(), "").unwrap();
        let error = Cluster::load(&layout).unwrap_err().to_string();
        assert!(
            error.contains("put back a copy") && !error.contains("reset"),
            "its data is worth more than it: {error}"
        );
    }

    #[tokio::test]
    async fn a_file_of_another_format_is_neither_replaced_nor_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let layout = layout(&folder);
        std::fs::write(layout.cluster_file(), r#"{"format": 1, "meta_ports": [1]}"#).unwrap();
        let older = Cluster::load(&layout).unwrap_err().to_string();
        assert!(older.contains("format version 1, and this build supports version 3"), "{older}");
        let newer = r#"{"format": 99, "members": {}}"#;
        std::fs::write(layout.cluster_file(), newer).unwrap();
        format::assert_names_versions(Cluster::load(&layout).unwrap_err(), FORMAT);
        format::assert_names_versions(crate::reset::reset(&layout).await.unwrap_err(), FORMAT);
        assert_eq!(std::fs::read_to_string(layout.cluster_file()).unwrap(), newer);
    }
}
