//! Starts the watches and the work queue, and runs a bounded number of concurrent reconciles.

use std::path::PathBuf;
use std::sync::Arc;

use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config as ClientConfig};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::base::address_pool::Pool;
use crate::base::csi::Csi;
use crate::base::queue::Queue;
use crate::base::reconcile::Context;

/// Configuration of the controllers.
#[derive(Clone, Debug)]
pub struct Config {
    /// Credentials for the API server.
    pub kubeconfig: PathBuf,
    /// The socket of the CSI driver's controller service. `None` leaves all calls of it, and snapshots, to the stock sidecars.
    pub csi_socket: Option<PathBuf>,
    /// Addresses for Services of type LoadBalancer.
    pub load_balancer_pool: Option<Pool>,
}

/// Why the controllers cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The credentials cannot be read.
    #[error("cannot read the credentials in {0}: {1}")]
    Kubeconfig(PathBuf, String),
    /// No API client can be built from the credentials.
    #[error("cannot create an API client: {0}")]
    Client(#[from] kube::Error),
}

/// Maximum number of concurrent reconciles.
const MAX_CONCURRENT_RECONCILES: usize = 32;

/// Runs the controllers until `shutdown`.
///
/// # Errors
/// Only if they cannot start. Later failures are logged, reported as events and retried.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let credentials = credentials(&config).await?;
    let authority = crate::cluster::accounts::pem(credentials.root_cert.as_deref().unwrap_or_default());
    let client = Client::try_from(credentials)?;
    let queue = Arc::new(Queue::new());
    let mut watches = JoinSet::new();
    watches.spawn(crate::cluster::accounts::run(client.clone(), authority));
    let cache = crate::watch::start(&client, &queue, &mut watches);
    tokio::select! {
        () = cache.complete() => {}
        () = shutdown.cancelled() => return Ok(()),
    }
    let context = Arc::new(Context::new(client, cache, Csi::new(config.csi_socket), config.load_balancer_pool));
    watches.spawn(crate::cluster::garbage::run(context.client.clone()));
    watches.spawn(crate::cluster::quota::run(context.client.clone()));
    if !context.csi.is_external() {
        watches.spawn(crate::storage::group::run(Arc::clone(&context)));
    }
    tracing::info!("controller caches synced with the API server; starting to reconcile");
    let mut reconciles: JoinSet<()> = JoinSet::new();
    loop {
        let key = tokio::select! {
            key = queue.next(), if reconciles.len() < MAX_CONCURRENT_RECONCILES => key,
            Some(ended) = reconciles.join_next(), if !reconciles.is_empty() => {
                if let Err(error) = ended && error.is_panic() {
                    std::panic::resume_unwind(error.into_panic());
                }
                continue;
            }
            () = shutdown.cancelled() => break,
        };
        let (context, queue) = (Arc::clone(&context), Arc::clone(&queue));
        reconciles.spawn(async move {
            let verdict = crate::dispatch::reconcile(&context, &key).await;
            queue.done(&key, verdict);
        });
    }
    // Reconciles in progress finish or are dropped at their next await. Every step is safe to repeat.
    reconciles.shutdown().await;
    Ok(())
}

async fn credentials(config: &Config) -> Result<ClientConfig, Error> {
    let unreadable = |error: String| Error::Kubeconfig(config.kubeconfig.clone(), error);
    let kubeconfig = Kubeconfig::read_from(&config.kubeconfig).map_err(|error| unreadable(error.to_string()))?;
    let options = KubeConfigOptions::default();
    let credentials = ClientConfig::from_custom_kubeconfig(kubeconfig, &options).await;
    credentials.map_err(|error| unreadable(error.to_string()))
}
