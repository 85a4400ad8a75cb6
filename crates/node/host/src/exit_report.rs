//! Reports an OSD's exit to the metadata service. The parent process has proof that the OSD is dead, so the service can
//! promote other OSDs without waiting for leases to expire.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use cairn_identity::Credentials;
use cairn_meta_client::MetaClient;
use cairn_proto::meta::DownEvidence;
use cairn_types::security::Role;
use cairn_types::{Incarnation, OsdId};
use tokio::net::{TcpStream, UnixStream};

use crate::Layout;

/// Timeout for connecting to a listener on this host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds an OSD by its listen address and reports its exit.
pub(crate) struct ExitReporter {
    endpoints: Vec<String>,
    /// Those of this host's OSDs.
    credentials: PathBuf,
}

impl ExitReporter {
    pub(crate) fn new(layout: &Layout, endpoints: Vec<String>) -> Self {
        Self { endpoints, credentials: layout.credentials(Role::Osd) }
    }

    /// Reports the OSD that listened at `address` as dead, unless a process still answers there: then an earlier supervisor's
    /// OSD has the disk, and the process that exited was another one. If the metadata service is unreachable, the OSD's peers
    /// detect the failure later.
    pub(crate) async fn report_exit(&self, address: &str) {
        if !has_no_listener(address).await {
            tracing::warn!(
                address,
                "an OSD process exited, but another process still serves this OSD; not reporting it dead"
            );
            return;
        }
        let credentials = Some(Credentials::unloaded(&self.credentials));
        let Ok(client) = MetaClient::with_credentials(&self.endpoints, credentials) else { return };
        let Some((osd, incarnation)) = registered_at(&client, address).await else { return };
        match client.osd_is_down(None, osd, incarnation, DownEvidence::Exited).await {
            Ok(_) => tracing::info!(%osd, %incarnation, "OSD reported dead: its process exited"),
            Err(error) => {
                tracing::warn!(
                    %osd, %error,
                    "cannot report OSD exit to the metadata service; the OSD's peers will detect the failure later"
                )
            }
        }
    }
}

/// Whether it is certain that no process listens at `address`. A frozen process still listens.
pub(crate) async fn has_no_listener(address: &str) -> bool {
    let connected = async {
        match (address.strip_prefix("unix:"), address.strip_prefix("tcp:")) {
            (Some(path), _) => UnixStream::connect(path).await.map(drop),
            (_, Some(place)) => TcpStream::connect(place).await.map(drop),
            _ => Ok(()),
        }
    };
    let gone = |error: std::io::Error| matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
    tokio::time::timeout(CONNECT_TIMEOUT, connected).await.is_ok_and(|connected| connected.is_err_and(gone))
}

async fn registered_at(client: &MetaClient, address: &str) -> Option<(OsdId, Incarnation)> {
    let map = client.map_once().await.ok()?;
    // A removed OSD that had the same address is down.
    let osd = map.osds.values().find(|osd| osd.up && osd.addresses.iter().any(|known| known == address))?;
    Some((osd.id, osd.incarnation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_address_that_nobody_answers_at_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("osd.sock");
        let unix = format!("unix:{}", socket.display());
        assert!(has_no_listener(&unix).await, "there is no socket");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        assert!(!has_no_listener(&unix).await);
        drop(listener);
        assert!(has_no_listener(&unix).await, "the socket outlived its process");
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = format!("tcp:{}", listener.local_addr().unwrap());
        assert!(!has_no_listener(&tcp).await);
        drop(listener);
        assert!(has_no_listener(&tcp).await);
    }
}
