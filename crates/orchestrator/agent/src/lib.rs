//! The node agent. It registers this machine as a Node, runs its pods through CRI and mounts their volumes through CSI. It
//! serves logs, exec and attach to the API server, and provides Service routing and cluster DNS.
//!
//! The agent holds no authoritative state in memory. Desired state is in the API; actual state is in the container runtime
//! (found by labels) and in volume records on disk. It can be killed and restarted at any time without disturbing a pod.

#![forbid(unsafe_code)]

mod cgroups;
mod clear;
mod config;
pub mod containerd;
pub mod cri;
mod csi_node;
mod directory;
mod drivers;
mod mirrors;
mod mounts;
mod names;
mod node;
mod plugins;
mod pod;
mod pods;
mod quantity;
mod report;
mod rotate;
mod server;
mod services;
mod statics;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use cairn_events::Recorder;
pub use clear::Clear;
pub use config::{Config, Error};
pub use server::TlsError;
pub use services::{Ports, ServiceNetwork};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use cri::Runtime;
use directory::Directory;
use drivers::Drivers;
use node::machine::{self, Machine};
use node::object::Identity;
use pod::{ClusterDns, Context, Images, NodeInfo};
use volumes::{VolumeState, Volumes};

/// Poll interval while waiting for the container runtime.
const RUNTIME_RETRY: Duration = Duration::from_millis(200);

/// Runs the agent until `shutdown`. Pods keep running when it ends.
pub async fn run(config: Config, shutdown: CancellationToken) -> Result<(), Error> {
    let root = config.prepare_root()?;
    let tls = server::server_config(&config.tls_certificate, &config.tls_key, &config.client_ca)?;
    let listener =
        TcpListener::bind(config.listen).await.map_err(|source| Error::Listen { address: config.listen, source })?;
    let port = listener.local_addr().map_or(config.listen.port(), |address| address.port());
    let (client, api_server) = config.client().await?;
    let runtime = Runtime::new(&config.cri_socket);
    let Some(version) = first_version(&runtime, &shutdown).await else { return Ok(()) };
    tracing::info!(
        runtime = version.runtime_name,
        version = version.runtime_version,
        "connected to the container runtime"
    );

    let machine = Machine::measure(&root);
    let drivers = Drivers::default();
    let directory = Directory::default();
    let kept = VolumeState::open(&root, &config.node_name, drivers.clone())
        .map_err(|source| Error::Root { path: root.clone(), source })?;
    let volumes = Volumes::new(kept.clone(), &config.node_name, client.clone());
    let recorder = Recorder::new(client.clone(), "cairn-agent", Some(&config.node_name));
    let events = report::Events::start(recorder);
    let host_address = config.node_address.unwrap_or_else(machine::address).to_string();
    let identity = Identity {
        name: config.node_name.clone(),
        address: host_address.clone(),
        port,
        labels: config.labels.clone(),
        annotations: config.services.iter().filter_map(ServiceNetwork::annotation).collect(),
        pod_cidr: config.pod_cidr.clone(),
        runtime: format!("{}://{}", version.runtime_name, version.runtime_version.trim_start_matches('v')),
    };
    let context = Arc::new(Context {
        node: NodeInfo {
            name: config.node_name.clone(),
            hostname: machine.hostname.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
            log_root: root.join("logs"),
            dns: ClusterDns {
                servers: config.cluster_dns.iter().map(ToString::to_string).collect(),
                domain: config.cluster_domain.clone(),
            },
            resolv_conf: machine::resolv_conf(),
        },
        client: client.clone(),
        runtime: runtime.clone(),
        runtime_name: version.runtime_name,
        pods: directory.clone(),
        images: Images::new(runtime.clone(), client.clone(), events.clone()),
        events,
        host_address,
        api_service: config.services.as_ref().and_then(|network| Some(network.services.hosts().next()?.to_string())),
        cpu_milli: i64::try_from(machine.cpus).unwrap_or(i64::MAX).saturating_mul(1000),
        memory_bytes: machine.memory_bytes,
        volumes: volumes.clone(),
    });
    let (uid, node_uid) = watch::channel(None);
    let (network_ready, mut network) = watch::channel(Err("the nftables rules are not loaded yet".to_owned()));
    let registrar = node::Registrar {
        client: client.clone(),
        runtime: runtime.clone(),
        identity,
        network: network.clone(),
        machine,
        in_use: volumes.in_use().clone(),
        root: root.clone(),
        uid,
        cgroup: config.cgroup_parent.clone(),
    };
    let manifests = statics::Manifests::new(root.join("manifests"), config.node_name.clone());
    let mirrors =
        mirrors::Mirrors { context: Arc::clone(&context), seen: Directory::default(), node_uid: node_uid.clone() };
    let eviction = node::eviction::Evictor { context: Arc::clone(&context), pods: directory.clone(), root };
    let services = services::run(
        config.services.clone(),
        config.node_name.clone(),
        config.cluster_domain.clone(),
        api_server,
        network_ready,
        client.clone(),
        shutdown.clone(),
    );
    let registry = plugins::Registry {
        client,
        node: config.node_name.clone(),
        directory: config.plugin_registry.clone(),
        drivers,
        node_uid: node_uid.clone(),
    };
    let endpoint =
        server::Endpoint { node: config.node_name.clone(), runtime, pods: directory, volumes: volumes.clone() };
    let growth = shutdown.run_until_cancelled(volumes.grow_claims(context.events.clone()));
    let pods = pods::Pods::new(context, manifests, mirrors.seen.clone());
    tokio::join!(
        server::serve(listener, tls, endpoint, shutdown.clone()),
        registrar.run(shutdown.clone()),
        eviction.run(shutdown.clone()),
        registry.run(shutdown.clone()),
        shutdown.run_until_cancelled(mirrors.keep()),
        kept.tidy(shutdown.clone()),
        async {
            // Without the rules, a pod would have no outbound connectivity and unrestricted access to the storage ports.
            shutdown.run_until_cancelled(network.wait_for(Result::is_ok)).await;
            pods.run(node_uid, shutdown.clone()).await;
        },
        services,
        growth,
    );
    Ok(())
}

/// Waits for the runtime. Returns `None` on shutdown.
async fn first_version(runtime: &Runtime, shutdown: &CancellationToken) -> Option<cairn_proto::cri::VersionResponse> {
    let mut complained = false;
    loop {
        match runtime.version().await {
            Ok(version) => return Some(version),
            Err(error) if !complained => {
                tracing::warn!(%error, "waiting for the container runtime");
                complained = true;
            }
            Err(_) => {}
        }
        tokio::select! {
            () = shutdown.cancelled() => return None,
            () = tokio::time::sleep(RUNTIME_RETRY) => {}
        }
    }
}
