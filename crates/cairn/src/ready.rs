//! `cairn ready`: whether a daemon that was just started has taken up its work. For whoever restarts many of them one after
//! the other, as a Kubernetes startup probe, and may not stop the next one before.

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

/// Which daemon.
#[derive(Subcommand)]
pub(crate) enum Ready {
    /// A metadata member: it votes, and follows a leader.
    Meta {
        /// host:port of that member.
        #[arg(long, default_value = "127.0.0.1:7400")]
        address: String,
    },
    /// An OSD: it is up, and no placement group lacks a copy that it should have.
    Osd {
        /// The address that it was told to listen on: unix:/path or tcp:address:port.
        #[arg(long, env = "CAIRN_OSD_ADDRESS")]
        listen: String,
        /// The metadata members.
        #[arg(long, env = "CAIRN_META", value_delimiter = ',', required = true)]
        meta: Vec<String>,
    },
    /// The attach daemon: it serves its devices, and answers on its socket.
    Attach {
        /// Its unix socket.
        #[arg(long)]
        socket: PathBuf,
        /// Ask the process that has this --status-socket instead. It also has to be able to make block devices.
        #[arg(long, value_name = "PATH")]
        status_socket: Option<PathBuf>,
    },
    /// The keeper of this host or container: it has taken over the descriptors of an earlier one.
    Keeper {
        /// Its unix socket.
        #[arg(long)]
        socket: PathBuf,
    },
}

/// Ends well where it is ready; the exit code is 6 where that is still to come.
pub(crate) async fn run(daemon: Ready) -> Outcome {
    match daemon {
        Ready::Meta { address } => {
            let status = Metadata::at(&[address])?.status().await?;
            let votes = status.members.iter().any(|member| member.id == status.member_id && !member.learner);
            if !votes {
                return not_yet("the member does not vote yet");
            }
            if status.leader_id == 0 {
                return not_yet("the member knows no leader");
            }
        }
        Ready::Osd { listen, meta } => {
            let map = Metadata::at(&meta)?.map().await?;
            let Some(osd) = listening(&map, &listen) else {
                return not_yet(format!("the cluster knows no OSD at {listen} that is up"));
            };
            let lacking = lacking(&map, osd);
            if lacking > 0 {
                return not_yet(format!("{osd} has still to catch up in {lacking} placement groups"));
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

/// Brackets around an address that needs none mean nothing.
fn listening(map: &ClusterMap, listen: &str) -> Option<OsdId> {
    let plain = |address: &str| address.replace(['[', ']'], "");
    let there = |known: &String| plain(known) == plain(listen);
    map.osds.values().find(|osd| osd.up && osd.addresses.iter().any(there)).map(|osd| osd.id)
}

/// The placement groups that have too few copies for want of this OSD's. One that only moves here has all of them elsewhere.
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
