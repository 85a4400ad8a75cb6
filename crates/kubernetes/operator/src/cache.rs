//! Watches that keep local copies of Kubernetes objects.

use std::fmt::Debug;

use cairn_events::WatchBackoff;
use futures::StreamExt;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Each watch is renewed after this many seconds. That bounds how long a connection to a dead API server goes unnoticed.
const WATCH_TIMEOUT_S: u32 = 15;

/// Starts a watch in `tasks`. `changed` is notified after each change of the returned store.
pub(crate) fn start<K>(api: Api<K>, changed: &watch::Sender<()>, tasks: &mut JoinSet<()>) -> Store<K>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let (store, mut writer) = reflector::store();
    let changed = changed.clone();
    tasks.spawn(async move {
        let events = watcher(api, watcher::Config::default().timeout(WATCH_TIMEOUT_S))
            .backoff(WatchBackoff::default())
            .modify(|object| object.meta_mut().managed_fields = None);
        let mut events = std::pin::pin!(events);
        let mut failing = false;
        while let Some(event) = events.next().await {
            match &event {
                Ok(event) => {
                    writer.apply_watcher_event(event);
                    changed.send_replace(());
                }
                Err(error) if !failing => {
                    tracing::warn!(%error, kind = %K::kind(&()), "Kubernetes API watch failed; retrying")
                }
                Err(_) => {}
            }
            // `Init` precedes every attempt to list, also one that fails.
            failing = event.as_ref().map_or(true, |event| failing && matches!(event, watcher::Event::Init));
        }
    });
    store
}
