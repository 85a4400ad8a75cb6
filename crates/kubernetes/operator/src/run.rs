//! Starts the operator: health endpoint, caches, leader election, and the controllers.

use std::net::SocketAddr;

use cairn_events::{Election, Recorder};
use cairn_meta_client::MetaClient;
use cairn_metrics::Outcomes;
use futures::FutureExt;
use futures::future::{LocalBoxFuture, select_all};
use kube::{Api, Client};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::{Error, cache, health};

/// The name of the Lease, and the source of events.
const NAME: &str = "cairn-operator";

/// How the operator is started. The cluster is that of `KUBECONFIG`, or the one that the pod runs in.
#[derive(Clone, Debug)]
pub struct Config {
    /// The namespace that Cairn is installed in.
    pub namespace: String,
    /// This replica's name in the leader election; unique among running replicas.
    pub identity: String,
    /// The metadata members, as `host:port`.
    pub meta: Vec<String>,
    /// Where `/healthz` and `/readyz` are served.
    pub health: Option<SocketAddr>,
    /// Whether to fence lost nodes and release their pods.
    pub node_recovery: bool,
    /// Whether to restart pods whose volume has lost its device.
    pub restart_pods: bool,
}

/// Runs the operator until `shutdown`.
///
/// # Errors
/// When it cannot start. Later errors are logged, and the work is retried.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let mut tasks = JoinSet::new();
    let ready = watch::Sender::new(false);
    if let Some(address) = config.health {
        let listener = TcpListener::bind(address).await.map_err(|error| Error::Listen(address, error))?;
        tasks.spawn(health::serve(listener, ready.subscribe()));
    }
    let credentials = kube::Config::infer().await.map_err(|error| Error::Credentials(error.to_string()))?;
    let client = Client::try_from(credentials)?;
    let (changed, unobserved) = (watch::Sender::new(()), watch::Sender::new(()));
    let context = Context {
        meta: MetaClient::new(&config.meta)?,
        events: Recorder::new(client.clone(), NAME, None),
        nodes: cache::start(Api::all(client.clone()), &changed, &mut tasks),
        pods: cache::start(Api::namespaced(client.clone(), &config.namespace), &changed, &mut tasks),
        volumes: cache::start(Api::all(client.clone()), &unobserved, &mut tasks),
        attachments: cache::start(Api::all(client.clone()), &unobserved, &mut tasks),
        outcomes: Outcomes::on_page("operator_reconciles", "Reconciles, by controller and result"),
        namespace: config.namespace.clone(),
        changed,
        client,
    };
    let mut election = Election::in_namespace(context.client.clone(), &context.namespace, NAME, &config.identity);
    let work = async {
        let _ = tokio::join!(
            context.nodes.wait_until_ready(),
            context.pods.wait_until_ready(),
            context.volumes.wait_until_ready(),
            context.attachments.wait_until_ready()
        );
        ready.send_replace(true);
        tracing::info!("Kubernetes object caches filled; waiting for leadership among the operator's replicas");
        // Exiting instead would put every replica into CrashLoopBackOff during an outage of the API server.
        while election.lead(lead(&context, &config)).await.is_err() {
            tracing::warn!("operator's leader lease not renewed in time; standing by until it is elected again");
        }
    };
    shutdown.run_until_cancelled(work).await;
    election.resign().await;
    Ok(())
}

/// Runs the controllers side by side. Each starts with empty memory in every term of leadership.
async fn lead(context: &Context, config: &Config) {
    let controllers: Vec<LocalBoxFuture<'_, std::convert::Infallible>> = vec![
        crate::recovery::run(context, config.node_recovery).boxed_local(),
        crate::dead_volumes::run(context, config.restart_pods).boxed_local(),
        crate::members::run(context).boxed_local(),
        crate::osds::run(context).boxed_local(),
    ];
    select_all(controllers).await;
}
