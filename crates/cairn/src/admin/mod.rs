//! The admin commands, and the options and metadata client that they share.

mod backup;
pub(crate) mod claims;
mod df;
mod gc;
mod group;
pub(crate) mod ids;
mod key;
mod labels;
mod limits;
mod lost;
mod manifest;
mod meta;
mod meta_local;
pub(crate) mod moving;
mod node;
mod ok_to_stop;
mod osd;
mod pg;
mod pool;
pub(crate) mod report;
mod restore;
mod snapshot;
mod status;
mod tenant;
mod transfer;
mod trash;
mod verify;
mod volume;
mod volume_group;
mod volume_output;

use std::path::PathBuf;
use std::sync::Arc;

use cairn_host::{Cluster, Layout};
use cairn_meta_client::{Credentials, MetaClient, MetaError};
use cairn_proto::meta as api;
use cairn_types::map::ClusterMap;
use clap::Args;

use crate::failure::{Code, Failure};
use crate::output::Format;
use crate::security::credentials;

pub(crate) use backup::{BackupVerb, run as backup};
pub(crate) use df::run as df;
pub(crate) use gc::{Gc, run as gc};
pub(crate) use group::{GroupVerb, run as snapshot_group};
pub(crate) use key::{KeyFile, KeyVerb, run as key};
pub(crate) use meta::{MetaVerb, run as meta};
pub(crate) use node::{NodeVerb, run as node};
pub(crate) use osd::{OsdVerb, run as osd};
pub(crate) use pg::{PgVerb, run as pg};
pub(crate) use pool::{PoolVerb, run as pool};
pub(crate) use snapshot::{SnapshotVerb, run as snapshot};
pub(crate) use status::local::{add_failing_daemons, explain as explain_outage};
pub(crate) use status::{HealthVerb, health, status};
pub(crate) use tenant::{TenantVerb, run as tenant};
pub(crate) use transfer::bench::{Bench, run as bench};
pub(crate) use transfer::files::{Output, Source, open as open_input};
pub(crate) use transfer::frames;
pub(crate) use trash::{TrashVerb, run as trash};
pub(crate) use volume::{VolumeVerb, all as all_volumes, attach_daemon, find as find_volume, run as volume};
pub(crate) use volume_group::{VolumeGroupVerb, run as volume_group};

/// Options that select the cluster and the output format.
#[derive(Args, Clone)]
pub(crate) struct Target {
    /// The cluster's directory on this host.
    #[arg(long, env = "CAIRN_DIR", default_value = crate::DEFAULT_DIR, global = true)]
    pub(crate) dir: PathBuf,
    /// Metadata members as host:port, separated by commas. By default those of the cluster in --dir.
    #[arg(long, env = "CAIRN_META", value_delimiter = ',', global = true)]
    pub(crate) meta: Vec<String>,
    /// Directory with a credential from `cairn security issue`. By default that of the administrator of the host in --dir.
    #[arg(long, env = cairn_identity::CREDENTIALS_ENV, value_name = "DIR", global = true)]
    #[arg(value_parser = credentials::directory_parser())]
    pub(crate) credentials: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, default_value = "table", global = true)]
    pub(crate) output: Format,
}

impl Target {
    /// For commands that declare these options themselves.
    pub(crate) fn new(dir: PathBuf, meta: Vec<String>, credentials: Option<PathBuf>, output: Format) -> Self {
        Self { dir, meta, credentials, output }
    }

    /// The flags that select this cluster in another command; none for the defaults. They are not quoted.
    pub(crate) fn flags(&self) -> Vec<String> {
        let dir = (self.dir.as_os_str() != crate::DEFAULT_DIR).then(|| format!("--dir={}", self.dir.display()));
        let meta = (!self.meta.is_empty()).then(|| format!("--meta={}", self.meta.join(",")));
        let own = credentials::named(self.credentials.as_deref()).map(|dir| format!("--credentials={}", dir.display()));
        [dir, meta, own].into_iter().flatten().collect()
    }

    /// The members from `--meta`, or else from this host's `cluster.json`.
    fn endpoints(&self) -> Vec<String> {
        let described = || Cluster::load(&Layout::at(&self.dir).ok()?).ok()?;
        match self.meta.is_empty() && self.dir.join("cluster.json").exists() {
            true => described().map(|cluster| cluster.meta_endpoints()).unwrap_or_default(),
            false => self.meta.clone(),
        }
    }

    /// Whether the command is for the cluster in `--dir` on this host.
    pub(crate) fn is_local(&self) -> bool {
        self.meta.is_empty() && self.dir.join("cluster.json").exists()
    }

    /// Makes the command's credentials those of this process. Their directory may not be enrolled yet.
    pub(crate) fn install_credentials(&self) -> Result<Option<Arc<Credentials>>, Failure> {
        credentials::install(self.credentials.as_deref(), &self.dir, &self.meta)
    }

    /// A client with the command's credentials, which are renewed first if that is due.
    pub(crate) fn connect(&self) -> Result<Metadata, Failure> {
        self.connect_to(&self.members()?)
    }

    fn connect_to(&self, members: &[String]) -> Result<Metadata, Failure> {
        if let Some(own) = self.install_credentials()? {
            credentials::renew_if_due(members, &own)?;
        }
        Metadata::at(members)
    }

    /// The members that the command may call.
    pub(crate) fn members(&self) -> Result<Vec<String>, Failure> {
        if !self.meta.is_empty() {
            return Ok(self.meta.clone());
        }
        let none = || {
            let message = format!(
                "there is no cluster in {}; start one with `cairn up`, or name one with --dir or --meta",
                self.dir.display()
            );
            Failure::new(Code::Unreachable, message)
        };
        if !self.dir.join("cluster.json").exists() {
            return Err(none());
        }
        let layout = Layout::at(&self.dir).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
        let cluster = Cluster::load(&layout).map_err(|error| Failure::new(Code::Failed, error.to_string()))?;
        let cluster = cluster.ok_or_else(none)?;
        cairn_host::relocation::check_members_are_own(&layout, &cluster)
            .map_err(|why| Failure::new(Code::Unreachable, why))?;
        Ok(cluster.meta_endpoints())
    }
}

/// The metadata service, as commands use it.
pub(crate) struct Metadata(pub(crate) MetaClient);

impl Metadata {
    pub(crate) fn at(endpoints: &[String]) -> Result<Self, Failure> {
        let client = MetaClient::new(endpoints)?;
        Ok(Self(client.with_request_id(&format!("cli-{}", std::process::id()))))
    }

    pub(crate) fn of_cluster(cluster: &Cluster) -> Result<Self, Failure> {
        Self::at(&cluster.meta_endpoints())
    }

    pub(crate) async fn status(&self) -> Result<api::StatusReply, Failure> {
        Ok(self.0.status(api::StatusRequest::default()).await?)
    }

    pub(crate) async fn health(&self) -> Result<api::HealthReply, Failure> {
        Ok(self.0.health(api::HealthRequest {}).await?)
    }

    pub(crate) async fn map(&self) -> Result<ClusterMap, Failure> {
        Ok(self.0.map_once().await?)
    }

    /// The names of the nodes that can attach volumes.
    pub(crate) async fn nodes(&self) -> Result<Vec<String>, Failure> {
        let nodes = self.0.list_nodes(api::ListNodesRequest {}).await?.nodes;
        Ok(nodes.into_iter().map(|node| node.name).collect())
    }

    /// Creates the default pool of a new single-host cluster, unless a pool exists. Returns whether it did.
    pub(crate) async fn create_default_pool(&self, osds: u32) -> Result<bool, Failure> {
        if !self.0.list_pools(api::ListPoolsRequest {}).await?.pools.is_empty() {
            return Ok(false);
        }
        let size = osds.min(3);
        let pool = api::Pool {
            name: "default".into(),
            size,
            min_size: if size == 1 { 1 } else { size - 1 },
            failure_domain: "osd".into(),
            ..Default::default()
        };
        let request =
            api::CreatePoolRequest { mutation: None, pool: Some(pool), allow_degraded: false, expected_osds: 0 };
        self.0.create_pool(request).await?;
        Ok(true)
    }
}

impl From<MetaError> for Failure {
    fn from(error: MetaError) -> Self {
        let code = match &error {
            MetaError::Unreachable { .. } => Code::Unreachable,
            refused if refused.is_not_found() => Code::NotFound,
            _ => Code::Failed,
        };
        Self::new(code, error.to_string())
    }
}
