//! `cairn ready`: checks whether a restarted daemon is serving. As a Kubernetes startup probe, it keeps a rolling restart
//! from stopping the next daemon too early.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_proto::attach::ListRequest;
use cairn_proto::attach::attach_daemon_client::AttachDaemonClient;
use cairn_types::OsdId;
use cairn_types::map::ClusterMap;
use clap::Subcommand;

use crate::admin::Metadata;
use crate::failure::{Code, Failure, Outcome};

const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Subcommands of `cairn ready`.
#[derive(Subcommand)]
pub(crate) enum Ready {
    /// Check that a metadata member votes and knows a leader.
    Meta {
        /// Address of the member, as host:port.
        #[arg(long, default_value = "127.0.0.1:7400")]
        address: String,
    },
    /// Check that an OSD is up, and that no placement group lacks a copy because of it.
    Osd {
        /// The OSD's --listen address: unix:/path or tcp:address:port.
        #[arg(long, env = "CAIRN_OSD_ADDRESS")]
        listen: String,
        /// Metadata members as host:port, separated by commas.
        #[arg(long, env = "CAIRN_META", value_delimiter = ',', required = true)]
        meta: Vec<String>,
    },
    /// Check that the attach daemon serves its devices and answers on its socket.
    Attach {
        /// The attach daemon's unix socket.
        #[arg(long)]
        socket: PathBuf,
        /// Query the process with this --status-socket instead, and also check that it can create block devices.
        #[arg(long, value_name = "PATH")]
        status_socket: Option<PathBuf>,
    },
    /// Check that the keeper of this host or container has taken over its predecessor's file descriptors.
    Keeper {
        /// The keeper's unix socket.
        #[arg(long)]
        socket: PathBuf,
    },
}

/// Succeeds if the daemon is ready. The exit code is 6 if it is not ready yet.
pub(crate) async fn run(daemon: Ready) -> Outcome {
    match daemon {
        Ready::Meta { address } => {
            let status = Metadata::at(&[address])?.status().await?;
            let votes = status.members.iter().any(|member| member.id == status.member_id && !member.learner);
            if !votes {
                return not_yet("the metadata member does not vote yet");
            }
            if status.leader_id == 0 {
                return not_yet("the metadata member knows no leader");
            }
        }
        Ready::Osd { listen, meta } => {
            let map = Metadata::at(&meta)?.map().await?;
            let Some(osd) = listening(&map, &listen) else {
                return not_yet(format!("the cluster knows no OSD at {listen} that is up"));
            };
            let lacking = lacking(&map, osd);
            if lacking > 0 {
                return not_yet(format!("{osd} is still catching up in {lacking} placement groups"));
            }
        }
        Ready::Attach { status_socket: Some(socket), .. } => {
            cairn_attach::attach_readiness(&socket).await.or_else(not_yet)?
        }
        Ready::Attach { socket, status_socket: None } => match unserved_volumes(&socket).await {
            Ok(0) => {}
            Ok(count) => return not_yet(format!("{count} of its volumes are not served yet")),
            Err(error) => return not_yet(format!("{} does not answer: {error}", socket.display())),
        },
        Ready::Keeper { socket } => cairn_attach::keeper_readiness(&socket).or_else(not_yet)?,
    }
    Ok(())
}

async fn unserved_volumes(socket: &Path) -> Result<usize, Box<dyn std::error::Error>> {
    let address = format!("unix://{}", std::path::absolute(socket)?.display());
    let list = async {
        let exports = AttachDaemonClient::connect(address).await?.list(ListRequest {}).await?.into_inner().exports;
        Ok(exports.iter().filter(|export| export.state == cairn_attach::RECONNECTING).count())
    };
    tokio::time::timeout(ATTACH_TIMEOUT, list).await?
}

fn not_yet(why: impl Into<String>) -> Outcome {
    Err(Failure::new(Code::Unfinished, why))
}

/// Finds the OSD that is up at `listen`, ignoring unnecessary brackets around the address.
fn listening(map: &ClusterMap, listen: &str) -> Option<OsdId> {
    let plain = |address: &str| address.replace(['[', ']'], "");
    let there = |known: &String| plain(known) == plain(listen);
    map.osds.values().find(|osd| osd.up && osd.addresses.iter().any(there)).map(|osd| osd.id)
}

/// Counts the PGs that are degraded without this OSD's copy. A PG that is only moving here has all its copies elsewhere.
fn lacking(map: &ClusterMap, osd: OsdId) -> usize {
    let wanted = |pg: &cairn_types::PgId| map.pools.get(&pg.pool).map_or(0, |pool| pool.size as usize);
    let groups = map.pgs.iter().filter(|(_, pg)| pg.up.contains(&osd) && !pg.isr.contains(&osd));
    groups.filter(|(id, pg)| pg.isr.len() < wanted(id)).count()
}

#[cfg(test)]
mod tests {
    use cairn_types::map::{FailureDomain, PgConfig, Pool};
    use cairn_types::{PgId, PoolId};

    use super::*;

    #[test]
    fn an_osd_lacks_what_has_too_few_copies_without_it() {
        let pool = Pool {
            id: PoolId(1),
            name: "p".into(),
            size: 3,
            min_size: 2,
            failure_domain: FailureDomain::Host,
            device_class: None,
            object_size: 4 << 20,
            pg_count: 4,
            pg_target: 4,
        };
        let pg = |isr: &[u32]| {
            let osds = |ids: &[u32]| ids.iter().copied().map(OsdId).collect::<Vec<_>>();
            PgConfig { isr: osds(isr), up: osds(&[0, 1, 2]), ..PgConfig::default() }
        };
        let mut map = ClusterMap::default();
        map.pools.insert(pool.id, pool);
        // In sync, catching up, and moving here from elsewhere.
        for (index, isr) in [[0, 1, 2].as_slice(), &[1, 2], &[1, 2, 3]].into_iter().enumerate() {
            map.pgs.insert(PgId { pool: PoolId(1), index: index as u32 }, pg(isr));
        }
        assert_eq!((lacking(&map, OsdId(0)), lacking(&map, OsdId(1)), lacking(&map, OsdId(9))), (1, 0, 0));
    }
}
