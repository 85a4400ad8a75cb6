//! The host's metrics endpoint: one TCP port on which the supervisor serves the merged metrics of all its daemons.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_meta_client::{MapWatch, MetaClient};
use cairn_metrics::{Access, Listen, Metrics, RevocationCheck, merge_daemons};
use cairn_types::security::Role;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::roles::{self, RoleKind};
use crate::{Cluster, Layout};

/// How long the first scrape with TLS waits for the cluster map. Metrics must stay readable during an outage.
const FIRST_MAP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failure to listen. At boot, the address may not exist yet.
const LISTEN_RETRY: Duration = Duration::from_secs(2);

/// The endpoint, if the configuration has one. Dropping this closes it.
#[derive(Default)]
pub(crate) struct Endpoint {
    /// The listen address and the members' addresses that the task was started for.
    started: Option<(SocketAddr, Vec<String>)>,
    daemons: watch::Sender<Vec<(String, PathBuf)>>,
    task: JoinSet<()>,
}

impl Endpoint {
    /// Follows a changed configuration.
    pub(crate) async fn update(&mut self, layout: &Layout, cluster: &Cluster) {
        let daemons = roles::all(layout, cluster).into_iter().filter(|role| role.kind != RoleKind::Containerd);
        let daemons = daemons.map(|role| (role.name.clone(), roles::metrics_socket(layout, &role.name)));
        self.daemons.send_replace(daemons.collect());
        let wanted = cluster.metrics_listen.map(|address| (address, cluster.meta_endpoints()));
        if self.started == wanted {
            return;
        }
        self.task.shutdown().await;
        self.started.clone_from(&wanted);
        let Some((address, members)) = wanted else { return };
        // Every host has this certificate, it has the server name for metrics, and the attach daemon renews it.
        let credentials = Some(Credentials::unloaded(&layout.credentials(Role::Node)));
        let access = Access { is_revoked: Some(revocation_check(members, credentials.clone())), credentials };
        let (metrics, node, daemons) = (Metrics::default(), cluster.node.clone(), self.daemons.subscribe());
        metrics.add_source(move |timeout| {
            let (node, daemons) = (node.clone(), daemons.borrow().clone());
            async move { merge_daemons(&node, daemons, timeout).await }
        });
        self.task.spawn(serve(metrics, address, access));
    }
}

async fn serve(metrics: Metrics, address: SocketAddr, access: Access) {
    let mut reported = false;
    while let Err(error) = metrics.clone().serve(Listen::Tcp(address), access.clone(), CancellationToken::new()).await {
        if !std::mem::replace(&mut reported, true) {
            tracing::error!(%error, "the host's metrics endpoint is not listening; retrying");
        }
        tokio::time::sleep(LISTEN_RETRY).await;
    }
}

/// Reads revocations from the cluster map, for any metrics endpoint. The watch starts with the first scrape that uses TLS,
/// so a process that is not scraped pays nothing.
#[must_use]
pub fn revocation_check(seeds: Vec<String>, credentials: Option<Arc<Credentials>>) -> RevocationCheck {
    let shared = Arc::new((seeds, credentials, OnceCell::new()));
    Arc::new(move |caller| {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (seeds, credentials, maps) = &*shared;
            let maps = maps.get_or_init(|| watch_map(seeds, credentials.clone())).await;
            maps.as_ref().is_some_and(|maps| maps.borrow().security.is_revoked(&caller))
        })
    })
}

async fn watch_map(seeds: &[String], credentials: Option<Arc<Credentials>>) -> Option<MapWatch> {
    let mut maps = MetaClient::with_credentials(seeds, credentials).ok()?.watch_map();
    if tokio::time::timeout(FIRST_MAP_TIMEOUT, maps.changed()).await.is_err() {
        tracing::warn!("the metrics endpoint knows no revocations until the metadata service answers");
    }
    Some(maps)
}
