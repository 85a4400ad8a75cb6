//! Gives every namespace what its pods need to reach the API server: the `default` service account and a ConfigMap with the
//! cluster's CA certificate.
//!
//! Independent of the other controllers: it has its own watches on namespaces and on these two objects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_events::WatchBackoff;
use futures::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::{self, Lookup, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;

/// The account of pods that name none.
const ACCOUNT: &str = "default";
/// The ConfigMap whose `ca.crt` pods get beside their token.
const AUTHORITY: &str = "kube-root-ca.crt";
/// Retry delay after a failed write.
const RETRY: Duration = Duration::from_millis(500);

/// Maintains both objects in every namespace until dropped. `authority` holds the CA certificates as PEM.
pub(crate) async fn run(client: Client, authority: String) {
    let (namespaces, namespaces_writer) = reflector::store();
    let (accounts, accounts_writer) = reflector::store();
    let (maps, maps_writer) = reflector::store();
    let changed = Notify::new();
    let reconciler = Reconciler { client: client.clone(), authority, namespaces, accounts, maps };
    tokio::join!(
        follow::<Namespace>(Api::all(client.clone()), "", namespaces_writer, &changed),
        follow::<ServiceAccount>(Api::all(client.clone()), ACCOUNT, accounts_writer, &changed),
        follow::<ConfigMap>(Api::all(client), AUTHORITY, maps_writer, &changed),
        reconciler.keep(&changed),
    );
}

/// Encodes CA certificates as PEM.
pub(crate) fn pem(authorities: &[Vec<u8>]) -> String {
    let mut pem = String::new();
    for certificate in authorities {
        // Bytes are base64 in the API's JSON, as they are in PEM.
        let text = json!(ByteString(certificate.clone()));
        pem.push_str("-----BEGIN CERTIFICATE-----\n");
        for line in text.as_str().unwrap_or_default().as_bytes().chunks(64) {
            pem.push_str(&String::from_utf8_lossy(line));
            pem.push('\n');
        }
        pem.push_str("-----END CERTIFICATE-----\n");
    }
    pem
}

/// Keeps a store of the objects called `name`; of all of them where it is empty.
async fn follow<K>(api: Api<K>, name: &str, mut writer: reflector::store::Writer<K>, changed: &Notify)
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
    let all = watcher::Config::default();
    let config = if name.is_empty() { all } else { all.fields(&format!("metadata.name={name}")) };
    let mut events = std::pin::pin!(watcher(api, config).backoff(WatchBackoff::default()));
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => {
                writer.apply_watcher_event(&event);
                changed.notify_one();
            }
            Err(error) => tracing::debug!(%error, "watch failed; retrying"),
        }
    }
}

struct Reconciler {
    client: Client,
    authority: String,
    namespaces: Store<Namespace>,
    accounts: Store<ServiceAccount>,
    maps: Store<ConfigMap>,
}

impl Reconciler {
    async fn keep(&self, changed: &Notify) {
        let _ = tokio::join!(
            self.namespaces.wait_until_ready(),
            self.accounts.wait_until_ready(),
            self.maps.wait_until_ready(),
        );
        loop {
            match self.complete().await {
                Ok(()) => changed.notified().await,
                Err(error) => {
                    tracing::debug!(%error, "cannot create a namespace's service account or CA ConfigMap; retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Creates missing objects and reverts changes to them.
    async fn complete(&self) -> Result<(), kube::Error> {
        let accounts: BTreeSet<String> =
            self.accounts.state().iter().filter_map(|one| one.metadata.namespace.clone()).collect();
        let right = |map: &ConfigMap| map.data.as_ref().and_then(|data| data.get("ca.crt")) == Some(&self.authority);
        let maps: BTreeSet<String> = self
            .maps
            .state()
            .iter()
            .filter(|map| right(map))
            .filter_map(|map| map.metadata.namespace.clone())
            .collect();
        let mut failed = Ok(());
        for namespace in active(&self.namespaces.state()) {
            if !accounts.contains(&namespace) {
                let made = self.apply::<ServiceAccount>(&namespace, ACCOUNT, json!({})).await;
                failed = failed.and(made);
            }
            if !maps.contains(&namespace) {
                let data = json!({"data": {"ca.crt": self.authority}});
                let made = self.apply::<ConfigMap>(&namespace, AUTHORITY, data).await;
                failed = failed.and(made);
            }
        }
        failed
    }

    async fn apply<K>(&self, namespace: &str, name: &str, mut object: Value) -> Result<(), kube::Error>
    where
        K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + std::fmt::Debug,
    {
        object["apiVersion"] = json!(K::api_version(&()));
        object["kind"] = json!(K::kind(&()));
        object["metadata"] = json!({"name": name});
        let api: Api<K> = Api::namespaced(self.client.clone(), namespace);
        api.patch(name, &PatchParams::apply("cairn-controllers").force(), &Patch::Apply(object)).await.map(drop)
    }
}

/// The namespaces that are not terminating.
fn active(namespaces: &[Arc<Namespace>]) -> Vec<String> {
    let stays = |namespace: &&Arc<Namespace>| namespace.metadata.deletion_timestamp.is_none();
    namespaces.iter().filter(stays).map(|namespace| namespace.name_any()).collect()
}

#[cfg(test)]
mod tests {
    use super::{Arc, Namespace, active, pem};
    use crate::base::reconcile::given;
    use serde_json::json;

    #[test]
    fn only_namespaces_that_stay_get_anything() {
        let namespaces: [Arc<Namespace>; 2] = [
            given::object(json!({"metadata": {"name": "a"}})),
            given::object(json!({"metadata": {"name": "b", "deletionTimestamp": "2026-11-23T00:00:00Z"}})),
        ];
        assert_eq!(active(&namespaces), ["a"]);
    }

    #[test]
    fn certificates_are_wrapped_as_pem_files_are() {
        let text = pem(&[vec![0; 60], vec![1]]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.iter().map(|line| line.len()).collect::<Vec<_>>(), [27, 64, 16, 25, 27, 4, 25]);
        assert_eq!(lines[5], "AQ==");
    }
}
