//! Service networking on this node: nftables rules that route Service traffic to pods, load balancer addresses, cluster DNS,
//! and routes to the pods of other nodes.
//!
//! All are derived from one cached view of Services and EndpointSlices. The rules have their own table, which is replaced
//! atomically and survives the agent, so pod traffic continues during an agent restart.

mod answered;
mod dns;
mod overlay;
mod peers;
mod rules;
mod service_view;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cairn_events::WatchBackoff;
use futures::StreamExt as _;
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::reflector::{self, Lookup, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::names::annotation::CLOSED_PORTS;
use crate::pods::is_expired;
pub(crate) use answered::label as answered_label;
use dns::{Names, Zone};
pub(crate) use overlay::device as overlay_device;
use peers::Peer;
pub use peers::Ports;
use service_view::ServiceView;

/// Changes within this window are batched into one rule update.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// How often to check that the table still exists. Reloading a firewall removes it.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Retry delay after the kernel rejects the rules.
const RETRY: Duration = Duration::from_secs(1);

/// The networks that this node routes between.
#[derive(Clone, Debug)]
pub struct ServiceNetwork {
    /// The pods' bridge. The table of rules has the same name.
    pub bridge: String,
    /// The bridge's address, which is also the pods' DNS server.
    pub gateway: Ipv4Addr,
    /// This node's pods: 10.88.3.0/24.
    pub pods: Ipv4Net,
    /// The pods of all nodes: 10.88.0.0/16. `None`: there is no other node.
    pub cluster: Option<Ipv4Net>,
    /// The addresses of Services: 10.96.0.0/16.
    pub services: Ipv4Net,
    /// Ports of this node that no pod of any node may call.
    pub closed: Option<Ports>,
}

impl ServiceNetwork {
    /// The Node annotation that publishes the closed ports to other nodes.
    pub(crate) fn annotation(&self) -> Option<(String, String)> {
        Some((CLOSED_PORTS.to_owned(), self.closed.as_ref()?.to_string()))
    }
}

/// Runs Service routing and cluster DNS until `shutdown`. `domain` is the cluster domain.
pub(crate) async fn run(
    network: Option<ServiceNetwork>,
    node: String,
    domain: String,
    api_server: Option<SocketAddrV4>,
    ready: watch::Sender<Result<(), String>>,
    client: Client,
    shutdown: CancellationToken,
) {
    let Some(network) = network else { return drop(ready.send(Ok(()))) };
    let (services, services_writer) = reflector::store();
    let (slices, slices_writer) = reflector::store();
    let (nodes, nodes_writer) = reflector::store();
    let changed = Notify::new();
    let (zone, zones) = watch::channel(None);
    let names = Arc::new(Names { domain: domain.clone(), gateway: network.gateway, zone: zones });
    let syncer = Syncer { network, node, domain, api_server, services, slices, nodes, zone, ready };
    let work = async {
        tokio::join!(
            follow::<Service>(Api::all(client.clone()), services_writer, &changed),
            follow::<EndpointSlice>(Api::all(client.clone()), slices_writer, &changed),
            follow::<Node>(Api::all(client.clone()), nodes_writer, &changed),
            syncer.keep(&changed),
            dns::serve(names),
        )
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        _ = work => {}
    }
}

/// Keeps a store in sync with the API server until dropped.
async fn follow<K>(api: Api<K>, mut writer: reflector::store::Writer<K>, changed: &Notify)
where
    K: Resource<DynamicType = ()>
        + Lookup<DynamicType = ()>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug
        + Send
        + Sync
        + 'static,
{
    loop {
        let mut events = watcher(api.clone(), watcher::Config::default()).backoff(WatchBackoff::default()).boxed();
        while let Some(event) = events.next().await {
            match event {
                Ok(event) => {
                    writer.apply_watcher_event(&event);
                    changed.notify_one();
                }
                Err(error) => {
                    tracing::debug!(%error, "watch failed; retrying");
                    if is_expired(&error) {
                        break;
                    }
                }
            }
        }
    }
}

/// Keeps the rules and the DNS zone in sync with the Services.
struct Syncer {
    network: ServiceNetwork,
    node: String,
    domain: String,
    api_server: Option<SocketAddrV4>,
    services: Store<Service>,
    slices: Store<EndpointSlice>,
    nodes: Store<Node>,
    zone: watch::Sender<Option<Arc<Zone>>>,
    /// Whether pods may start, or why not.
    ready: watch::Sender<Result<(), String>>,
}

impl Syncer {
    async fn keep(&self, changed: &Notify) {
        // Rules built from a partial cache would drop existing Services.
        let _ = tokio::join!(
            self.services.wait_until_ready(),
            self.slices.wait_until_ready(),
            self.nodes.wait_until_ready()
        );
        let (mut loaded, mut routed) = (String::new(), Vec::new());
        let mut complained = false;
        loop {
            let mut service_view =
                ServiceView::new(&self.services.state(), &self.slices.state(), &self.node, self.network.gateway);
            service_view.route_api_service(self.api_server);
            let peers = self.network.cluster.map(|cluster| peers::of(self.nodes.state(), cluster)).unwrap_or_default();
            let (rules, answered) = (rules::table(&self.network, &service_view, &peers), service_view.answered());
            self.zone.send_replace(Some(Arc::new(Zone::new(service_view, &self.domain))));
            let mut pause = TABLE_CHECK_INTERVAL;
            let mut led = self.load(rules, &answered, &peers, &mut loaded).await;
            if led.is_ok() {
                led = overlay::keep(&self.network, &peers, &mut routed).await;
            }
            self.tell(&led);
            match led {
                Ok(()) => complained = false,
                Err(error) => {
                    if !complained {
                        tracing::error!(error, "cannot configure Service and pod routing on this node; retrying");
                    }
                    (complained, pause) = (true, RETRY);
                }
            }
            tokio::select! {
                () = changed.notified() => tokio::time::sleep(DEBOUNCE).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Reports readiness. After the first success it stays ready, because the kernel keeps the last rules that it accepted.
    fn tell(&self, led: &Result<(), String>) {
        self.ready.send_if_modified(|known| known.is_err() && std::mem::replace(known, led.clone()) != *led);
    }

    /// Loads the rules and configures these addresses. `loaded` holds the last rules that the kernel accepted.
    async fn load(
        &self,
        rules: String,
        answered: &BTreeSet<Ipv4Addr>,
        peers: &[Peer],
        loaded: &mut String,
    ) -> Result<(), String> {
        let bridge = &self.network.bridge;
        if rules != *loaded || tool("nft", &["list", "table", "ip", bridge], "").await.is_err() {
            tool("nft", &["-f", "-"], &rules).await?;
            *loaded = rules;
        }
        // Add addresses after the rules, so that traffic to a new address is routed from the start.
        let own = peers.iter().find(|peer| peer.pods == self.network.pods).map(|own| own.address);
        answered::keep(bridge, answered, own).await?;
        self.open_loopback().await
    }

    /// Allows routing to 127.0.0.1, for node ports and the API server. The table blocks other loopback listeners.
    async fn open_loopback(&self) -> Result<(), String> {
        let bridge = &self.network.bridge;
        let setting = format!("conf/{bridge}/route_localnet");
        if set(&setting).is_err() {
            // The CNI plugin would create the bridge with the first pod, which may connect at once. Without a fixed MAC
            // address, the bridge's would change as pods come and go.
            let hardware = hardware_address(self.network.gateway);
            tool("ip", &["link", "add", bridge, "address", &hardware, "type", "bridge"], "").await?;
        }
        set(&setting)
    }
}

/// A locally administered MAC address derived from the interface's IP address.
fn hardware_address(of: Ipv4Addr) -> String {
    let [a, b, c, d] = of.octets();
    format!("02:ca:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Enables an IPv4 sysctl.
fn set(setting: &str) -> Result<(), String> {
    let file = format!("/proc/sys/net/ipv4/{setting}");
    if std::fs::read_to_string(&file).is_ok_and(|value| value.trim() == "1") {
        return Ok(());
    }
    std::fs::write(&file, "1").map_err(|error| format!("{file}: {error}"))
}

/// The interface that has this address.
async fn interface_of(address: Ipv4Addr) -> Result<String, String> {
    let shown = tool("ip", &["-o", "-4", "address", "show", "to", &address.to_string()], "").await?;
    shown
        .split_whitespace()
        .nth(1)
        .map(str::to_owned)
        .ok_or_else(|| format!("no interface has the node's address {address}"))
}

/// Runs a program and returns its output.
async fn tool(program: &str, args: &[&str], input: &str) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("{program}: {error}; install the packages nftables and iproute2");
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the program exits before reading all input, its output explains why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let output = child.wait_with_output().await.map_err(failed)?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
