//! Registers the driver with the kubelet or Cairn's agent, through a socket in its plugin registry.

use std::path::{Path, PathBuf};

use cairn_proto::registration::registration_server;
use cairn_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::{CSI_VERSION, DRIVER};

enum State {
    /// The socket does not exist yet.
    WaitingForAttach,
    Offered,
    Accepted,
    Refused(String),
}

/// Serves `pluginregistration.Registration`. Clones share the state.
#[derive(Clone)]
pub(crate) struct Registration {
    /// The driver's socket. The kubelet must see it under the same path.
    endpoint: PathBuf,
    socket: PathBuf,
    state: watch::Sender<State>,
}

impl Registration {
    pub(crate) fn new(endpoint: PathBuf, registry: &Path) -> Self {
        // The stock registrar uses the same name, so either replaces a socket that the other left.
        let socket = registry.join(format!("{DRIVER}-reg.sock"));
        Self { endpoint, socket, state: watch::Sender::new(State::WaitingForAttach) }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// To be called once the socket exists, before it is served.
    pub(crate) fn mark_offered(&self) {
        self.state.send_replace(State::Offered);
    }

    /// Fails if the socket was deleted: the kubelet then forgets the driver.
    pub(crate) fn check_socket(&self) -> Result<(), String> {
        if matches!(*self.state.borrow(), State::WaitingForAttach) || self.socket.exists() {
            return Ok(());
        }
        Err(format!("the registration socket {} was deleted; restart the driver", self.socket.display()))
    }

    pub(crate) fn check_accepted(&self) -> Result<(), String> {
        match &*self.state.borrow() {
            State::WaitingForAttach => Err("waiting for the attach daemon of this node".to_owned()),
            State::Offered => Err(format!("waiting for the kubelet to connect to {}", self.socket.display())),
            State::Refused(error) => Err(format!("the kubelet refused the driver: {error}")),
            State::Accepted => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl registration_server::Registration for Registration {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: DRIVER.to_owned(),
            endpoint: self.endpoint.display().to_string(),
            supported_versions: vec![CSI_VERSION.to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        if plugin_registered {
            tracing::info!("CSI driver registered with the node's agent (kubelet)");
            self.state.send_replace(State::Accepted);
        } else {
            tracing::error!(error, "the node's agent (kubelet) refused the CSI driver's registration; it will retry");
            self.state.send_replace(State::Refused(error));
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
