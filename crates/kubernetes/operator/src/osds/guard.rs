//! The process of a guard pod. It only reports readiness.
//!
//! A guard is not ready while the metadata service has no quorum, or a PG has lost its spare copy. Guards that are not ready
//! close the budget, also while no operator runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cairn_availability::is_up;
use cairn_meta_client::{MapWatch, MetaClient};
use cairn_proto::meta::StatusRequest;
use cairn_types::map::ClusterMap;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::view::is_clean;
use crate::{Error, health};

const PERIOD: Duration = Duration::from_secs(3);
/// Enough to pass over two members that do not answer.
const MAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves `/readyz` on `address` until `shutdown`.
///
/// # Errors
/// When it cannot listen, or `meta` has an invalid address.
pub async fn run_guard(meta: &[String], address: SocketAddr, shutdown: CancellationToken) -> Result<(), Error> {
    let listener = TcpListener::bind(address).await.map_err(|error| Error::Listen(address, error))?;
    let client = MetaClient::new(meta)?;
    let (ready, mut maps) = (watch::Sender::new(false), client.watch_map());
    let check = async {
        loop {
            let map = confirmed_map(&client, &mut maps).await;
            let now = map.as_deref().is_some_and(keeps_spare_copies);
            if ready.send_replace(now) != now {
                tracing::info!(
                    ready = now,
                    metadata_quorum = map.is_some(),
                    "guard pod readiness changed; guard pods that are not ready block node drains"
                );
            }
            sleep(PERIOD).await;
        }
    };
    tokio::select! {
        () = health::serve(listener, ready.subscribe()) => {}
        () = check => {}
        () = shutdown.cancelled() => {}
    }
    Ok(())
}

/// A map with every change committed before this call. `None` without a quorum.
pub(super) async fn confirmed_map(client: &MetaClient, maps: &mut MapWatch) -> Option<Arc<ClusterMap>> {
    let confirm = async {
        let epoch = client.status(StatusRequest { confirmed: true }).await.ok()?.epoch;
        maps.wait_for(|map| map.epoch.0 >= epoch).await.ok().map(|map| Arc::clone(&map))
    };
    timeout(MAP_TIMEOUT, confirm).await.ok()?
}

/// Whether each PG has all of its copies, or at least one more than `min_size`.
pub(super) fn keeps_spare_copies(map: &ClusterMap) -> bool {
    map.pgs.iter().all(|(id, pg)| {
        let in_sync = pg.isr.iter().filter(|osd| is_up(map, **osd)).count() as u32;
        is_clean(map, pg) || map.pools.get(&id.pool).is_none_or(|pool| in_sync >= pool.size.min(pool.min_size + 1))
    })
}
