//! The daemons that an upgrade restarts, and how to tell that each is ready.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cairn_availability::{current_map, is_up};
use cairn_meta_client::MetaClient;
use cairn_proto::attach::ListRequest;
use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_types::PgId;
use cairn_types::map::{ClusterMap, Osd};
use tokio::net::{TcpStream, UnixStream};

use super::members;
use crate::roles::{self, RoleKind};
use crate::{Cluster, Layout};

/// For one readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Daemon {
    /// The role's name.
    pub(super) name: String,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Osd {
        address: String,
    },
    Member {
        id: u64,
        address: String,
    },
    Attach {
        socket: PathBuf,
    },
    /// Ready when it accepts a connection.
    Unix(PathBuf),
    Tcp(SocketAddr),
    /// Controllers and scheduler: they have only a metrics socket, which opens before they start work.
    ApiClient(PathBuf),
    /// The keeper and containerd are never restarted.
    Kept,
}

/// What a daemon served before its restart. The new process is ready when it serves the same.
#[derive(Default)]
pub(super) struct Before {
    /// An OSD as it was registered.
    pub(super) osd: Option<Osd>,
    /// The PGs in which that OSD was in sync.
    in_sync: Vec<PgId>,
    /// The volumes that the attach daemon served.
    serving: BTreeSet<u64>,
}

/// This host's daemons in the order of their restart. OSDs come before members, so that a change of leader and the
/// reconnects after it cannot delay an OSD's failover.
pub(super) fn all(layout: &Layout, cluster: &Cluster) -> Vec<Daemon> {
    let osds = cluster.disks.iter();
    let osds = osds.map(|disk| Daemon { name: disk.role_name(), kind: Kind::Osd { address: disk.listen.clone() } });
    let members =
        cluster.members.iter().filter(|member| cluster.own_members.contains(&member.id)).map(|member| Daemon {
            name: roles::member_name(member.id),
            kind: Kind::Member { id: member.id, address: member.address.clone() },
        });
    let others = roles::all(layout, cluster).into_iter().filter_map(|role| {
        let orchestrator = cluster.orchestrator.as_ref();
        let kind = match role.kind {
            RoleKind::Meta | RoleKind::Osd => return None,
            RoleKind::Keeper | RoleKind::Containerd => Kind::Kept,
            RoleKind::Attach => Kind::Attach { socket: layout.socket("attach") },
            RoleKind::Csi => Kind::Unix(layout.socket("csi")),
            RoleKind::Backup => Kind::Unix(roles::metrics_socket(layout, &role.name)),
            RoleKind::ApiServer => Kind::Tcp(orchestrator?.api_address()),
            RoleKind::Relay => Kind::Tcp(orchestrator?.api_endpoint()),
            RoleKind::Agent => Kind::Tcp(orchestrator?.agent_address()),
            RoleKind::Client => Kind::ApiClient(roles::metrics_socket(layout, &role.name)),
        };
        Some(Daemon { name: role.name, kind })
    });
    osds.chain(members).chain(others).collect()
}

impl Daemon {
    /// The OSD that this daemon is. A removed disk's OSD may have had the same address; that one is down and older.
    pub(super) fn osd<'m>(&self, map: &'m ClusterMap) -> Option<&'m Osd> {
        let Kind::Osd { address } = &self.kind else { return None };
        map.osds.values().filter(|osd| osd.addresses.contains(address)).max_by_key(|osd| (osd.up, osd.placed, osd.id))
    }

    pub(super) async fn before(&self, map: &ClusterMap) -> Before {
        let osd = self.osd(map).cloned();
        let in_sync = map.pgs.iter().filter(|(_, pg)| osd.as_ref().is_some_and(|osd| pg.isr.contains(&osd.id)));
        let in_sync = in_sync.map(|(id, _)| *id).collect();
        let serving = match &self.kind {
            Kind::Attach { socket } => volumes(socket, "serving").await.unwrap_or_default(),
            _ => BTreeSet::new(),
        };
        Before { osd, in_sync, serving }
    }

    /// The error says what is still missing.
    pub(super) async fn probe(&self, client: &MetaClient, before: &Before) -> Result<(), String> {
        let refused = |error: std::io::Error| format!("it accepts no connection: {error}");
        let probe = async {
            match &self.kind {
                Kind::Osd { .. } => self.probe_osd(&current_map(client).await.map_err(|e| e.to_string())?, before),
                Kind::Member { address, .. } => members::confirmed_status(address).await.map(drop),
                Kind::Attach { socket } => {
                    match volumes(socket, "reconnecting").await?.intersection(&before.serving).count() {
                        0 => Ok(()),
                        count => Err(format!("{count} of its volumes are not served yet")),
                    }
                }
                Kind::Unix(socket) | Kind::ApiClient(socket) => {
                    UnixStream::connect(socket).await.map(drop).map_err(refused)
                }
                Kind::Tcp(address) => TcpStream::connect(address).await.map(drop).map_err(refused),
                Kind::Kept => Ok(()),
            }
        };
        tokio::time::timeout(PROBE_TIMEOUT, probe)
            .await
            .unwrap_or_else(|_| Err("its readiness probe timed out".to_owned()))
    }

    fn probe_osd(&self, map: &ClusterMap, before: &Before) -> Result<(), String> {
        let is_new = |osd: &&Osd| before.osd.as_ref().is_none_or(|old| osd.incarnation > old.incarnation);
        let osd =
            self.osd(map).filter(|osd| is_up(map, osd.id)).filter(is_new).ok_or("it is not up in the cluster map")?;
        let pgs = before.in_sync.iter().filter_map(|id| map.pgs.get(id));
        // A PG that has no primary yet may still list it from before.
        let behind = pgs.filter(|pg| pg.up.contains(&osd.id) && !(pg.isr.contains(&osd.id) && pg.primary.is_some()));
        match behind.count() {
            0 => Ok(()),
            count => Err(format!("it is still catching up in {count} PGs")),
        }
    }
}

/// The attach daemon's volumes that are in `state`.
async fn volumes(socket: &std::path::Path, state: &str) -> Result<BTreeSet<u64>, String> {
    let list = async {
        let mut daemon = AttachDaemonClient::connect(format!("unix://{}", socket.display())).await.ok()?;
        Some(daemon.list(ListRequest {}).await.ok()?.into_inner().exports)
    };
    let exports =
        tokio::time::timeout(PROBE_TIMEOUT, list).await.ok().flatten().ok_or("it does not answer on its socket")?;
    Ok(exports.iter().filter(|export| export.state == state).map(|export| export.volume).collect())
}
