//! The agent's configuration and startup errors.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};

use crate::server::TlsError;
use crate::services::ServiceNetwork;

/// The agent's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The Node's name, and the value of its `kubernetes.io/hostname` label.
    pub node_name: String,
    /// How to reach the API server: address, CA and client certificate.
    pub kubeconfig: PathBuf,
    /// The container runtime's socket.
    pub cri_socket: PathBuf,
    /// Everything of the agent is beneath this directory: pods' volumes, logs, staging paths.
    pub root: PathBuf,
    /// Where CSI drivers put their registration sockets.
    pub plugin_registry: PathBuf,
    /// The HTTPS endpoint for logs, exec and attach. Port 0 takes any free one; the Node object names it.
    pub listen: SocketAddr,
    /// PEM: the endpoint's certificate chain.
    pub tls_certificate: PathBuf,
    /// PEM: its private key.
    pub tls_key: PathBuf,
    /// PEM: the CA of the clients.
    pub client_ca: PathBuf,
    /// The address reported for the Node and host-network pods. `None` uses the address of the default route.
    pub node_address: Option<IpAddr>,
    /// Shown as the Node's `spec.podCIDR`.
    pub pod_cidr: Option<String>,
    /// More labels of the Node: zone, rack.
    pub labels: BTreeMap<String, String>,
    /// Pods run beneath this cgroup.
    pub cgroup_parent: String,
    /// Cluster DNS servers. If empty, pods use the node's resolvers.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's domain, usually `cluster.local`.
    pub cluster_domain: String,
    /// Settings for Service routing and cluster DNS on this node. `None` disables both.
    pub services: Option<ServiceNetwork>,
}

/// Why the agent does not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The port is taken.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The root directory or the records in it cannot be used.
    #[error("cannot use {path}: {source}")]
    Root {
        /// The path that failed.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The kubeconfig cannot be used.
    #[error("cannot use the kubeconfig {path}: {reason}")]
    Kubeconfig {
        /// The kubeconfig's path.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
}

impl Config {
    /// Creates the root directory and returns its canonical path, as the mount table shows it.
    pub(crate) fn prepare_root(&self) -> Result<PathBuf, Error> {
        let failed = |source| Error::Root { path: self.root.clone(), source };
        std::fs::DirBuilder::new().recursive(true).mode(0o750).create(&self.root).map_err(failed)?;
        std::fs::canonicalize(&self.root).map_err(failed)
    }

    /// An API client, and the API server's address.
    pub(crate) async fn client(&self) -> Result<(Client, Option<SocketAddrV4>), Error> {
        let failed = |reason: String| Error::Kubeconfig { path: self.kubeconfig.clone(), reason };
        let file = Kubeconfig::read_from(&self.kubeconfig).map_err(|error| failed(error.to_string()))?;
        let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
            .await
            .map_err(|error| failed(error.to_string()))?;
        let url = &config.cluster_url;
        let found = tokio::net::lookup_host((url.host().unwrap_or_default(), url.port_u16().unwrap_or(443))).await;
        let address = found.into_iter().flatten().find_map(|address| match address {
            SocketAddr::V4(address) => Some(address),
            SocketAddr::V6(_) => None,
        });
        Ok((Client::try_from(config).map_err(|error| failed(error.to_string()))?, address))
    }
}
