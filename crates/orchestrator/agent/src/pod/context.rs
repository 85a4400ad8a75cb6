//! State shared by all pod workers: node information and handles to the runtime, API server, volumes and events.

use std::sync::Arc;

use kube::Client;

use super::env::PodEnvironment;
use super::image::Images;
use super::observe::{Observed, ObservedContainer, Sandbox};
use super::sandbox::NodeInfo;
use super::spec::PodKey;
use crate::cri::{CriError, Runtime};
use crate::directory::Directory;
use crate::names::label;
use crate::report::Events;
use crate::volumes::Volumes;

/// One for the whole agent.
pub(crate) struct Context {
    pub(crate) node: NodeInfo,
    pub(crate) client: Client,
    pub(crate) runtime: Runtime,
    /// `containerd` or `cri-o`: the scheme of container ids.
    pub(crate) runtime_name: String,
    pub(crate) volumes: Volumes,
    pub(crate) pods: Directory,
    pub(crate) images: Images,
    pub(crate) events: Events,
    pub(crate) host_address: String,
    pub(crate) api_service: Option<String>,
    pub(crate) cpu_milli: i64,
    pub(crate) memory_bytes: i64,
}

impl Context {
    /// A pod's sandboxes and containers in the runtime.
    pub(crate) async fn observe(&self, key: &PodKey) -> Result<Observed, CriError> {
        let labels = [(label::POD_UID, key.uid.as_str()), (label::NODE, self.node.name.as_str())];
        let (sandboxes, containers) =
            tokio::try_join!(self.runtime.sandboxes(&labels), self.runtime.containers(&labels))?;
        let mut observed = Observed::default();
        for sandbox in sandboxes {
            match self.runtime.sandbox_status(&sandbox.id).await {
                Ok(status) => observed.sandboxes.push(Sandbox::from(status)),
                Err(error) if error.is_absent() => {}
                Err(error) => return Err(error),
            }
        }
        for container in containers {
            match self.runtime.container_status(&container.id).await {
                Ok(status) => {
                    observed.containers.push(ObservedContainer { sandbox: container.pod_sandbox_id, ..status.into() });
                }
                Err(error) if error.is_absent() => {}
                Err(error) => return Err(error),
            }
        }
        observed.sort();
        Ok(observed)
    }

    /// The node and network values for a pod's environment and downward API files.
    pub(crate) fn surroundings(&self, observed: &Observed, host_network: bool) -> PodEnvironment {
        let own = observed.ready_sandbox().map(|sandbox| sandbox.addresses.clone()).unwrap_or_default();
        PodEnvironment {
            pod_addresses: if host_network { vec![self.host_address.clone()] } else { own },
            host_address: self.host_address.clone(),
            api_service: self.api_service.clone(),
            cpu_milli: self.cpu_milli.into(),
            memory_bytes: self.memory_bytes.into(),
        }
    }
}

/// A shared handle to the context.
pub(crate) type Shared = Arc<Context>;
