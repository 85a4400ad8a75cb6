//! Cleans up a node without an API server, to remove a cluster from a machine: stops the agent's pods, unmounts their volumes
//! through the drivers, and deletes what remains under the agent's root.

use std::path::PathBuf;
use std::time::Duration;

use cairn_proto::registration::InfoRequest;

use crate::cri::{Runtime, own};
use crate::drivers::Drivers;
use crate::mounts;
use crate::plugins;
use crate::volumes::VolumeState;

/// How long a driver is waited for.
const DRIVER_LIMIT: Duration = Duration::from_secs(5);

/// The node to clear: the fields of the agent's configuration of the same names.
#[derive(Clone, Debug)]
pub struct Clear {
    /// The Node's name.
    pub node_name: String,
    /// The container runtime's socket.
    pub cri_socket: PathBuf,
    /// The agent's root.
    pub root: PathBuf,
    /// Where CSI drivers have their registration sockets.
    pub plugin_registry: PathBuf,
    /// The cgroup of the pods.
    pub cgroup_parent: String,
}

impl Clear {
    /// Clears the node, by force where necessary, and returns the problems encountered. The agent must not be running.
    pub async fn run(&self) -> Vec<String> {
        let mut left = Vec::new();
        if let Err(error) = self.stop_pods().await {
            left.push(format!("pods: {error}"));
        }
        let Ok(root) = std::fs::canonicalize(&self.root) else { return left };
        let drivers = Drivers::default();
        match VolumeState::open(&root, &self.node_name, drivers.clone()) {
            Ok(kept) => {
                // Without volumes no driver is needed, and none may be running.
                if kept.drivers().is_ok_and(|names| !names.is_empty()) {
                    self.find_drivers(&drivers).await;
                }
                for uid in kept.pods() {
                    if let Err(error) = kept.unmount(&uid).await {
                        left.push(format!("volumes of pod {uid}: {error}"));
                    }
                }
                if let Err(error) = kept.unstage_orphans().await {
                    left.push(format!("staged volumes: {error}"));
                }
            }
            Err(error) => left.push(format!("{}: {error}", root.display())),
        }
        for point in mounts::beneath(&root).unwrap_or_default() {
            if let Err(error) = mounts::detach(&point) {
                left.push(format!("{}: {error}", point.display()));
            }
        }
        if let Err(error) = mounts::remove_tree(&root) {
            left.push(format!("{}: {error}", root.display()));
        }
        crate::cgroups::remove(&self.cgroup_parent);
        left
    }

    async fn stop_pods(&self) -> Result<(), crate::cri::CriError> {
        let runtime = Runtime::new(&self.cri_socket);
        for sandbox in runtime.sandboxes(&own(&self.node_name)).await? {
            runtime.stop_sandbox(&sandbox.id).await?;
            runtime.remove_sandbox(&sandbox.id).await?;
        }
        Ok(())
    }

    /// Queries every plugin's identity without registering it.
    async fn find_drivers(&self, drivers: &Drivers) {
        for socket in plugins::sockets(&self.plugin_registry).into_keys() {
            let mut plugin = plugins::client(&socket);
            let asked = tokio::time::timeout(DRIVER_LIMIT, plugin.get_info(InfoRequest {})).await;
            let Ok(Ok(info)) = asked else { continue };
            let info = info.into_inner();
            if let Ok(driver) = plugins::driver(&socket, &info).await {
                drivers.put(&info.name, driver);
            }
        }
    }
}
