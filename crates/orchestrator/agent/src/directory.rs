//! A shared cache of the pods bound to this node, including its static pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use crate::pod::PodKey;

type Pods = BTreeMap<(String, String), Arc<Pod>>;

/// How long a lookup waits: a client may know of a pod before the watch does, especially just after startup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Shared by clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory(Arc<watch::Sender<Pods>>);

impl Directory {
    pub(crate) fn put(&self, key: &PodKey, pod: Arc<Pod>) {
        let name = (key.namespace.clone(), key.name.clone());
        self.0.send_modify(|pods| drop(pods.insert(name, pod)));
    }

    /// Updates the pod with this UID, unless it was removed.
    pub(crate) fn renew(&self, key: &PodKey, pod: Arc<Pod>) {
        let name = (key.namespace.clone(), key.name.clone());
        self.0.send_modify(|pods| {
            if let Some(known) = pods.get_mut(&name).filter(|known| known.metadata.uid == pod.metadata.uid) {
                *known = pod;
            }
        });
    }

    pub(crate) fn clear(&self) {
        self.0.send_modify(Pods::clear);
    }

    /// Removes the pod with this UID. A newer pod of the same name stays.
    pub(crate) fn remove(&self, key: &PodKey) {
        let name = (key.namespace.clone(), key.name.clone());
        self.0.send_if_modified(|pods| {
            let same = pods.get(&name).is_some_and(|pod| pod.metadata.uid.as_deref() == Some(&key.uid));
            same && pods.remove(&name).is_some()
        });
    }

    /// The pod of this name; waits a little for one that is not there yet.
    pub(crate) async fn find(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let key = (namespace.to_owned(), name.to_owned());
        let mut pods = self.0.subscribe();
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, pods.wait_for(|pods| pods.contains_key(&key))).await;
        found.ok()?.ok()?.get(&key).cloned()
    }

    /// Subscribes to changes.
    pub(crate) fn changes(&self) -> watch::Receiver<Pods> {
        self.0.subscribe()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Pod>> {
        self.0.borrow().values().cloned().collect()
    }
}
