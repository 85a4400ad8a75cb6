//! Recomputes the usage of ResourceQuotas when objects in their namespace change.
//!
//! The API server charges a quota for each object it admits. This controller accounts for objects that predate the quota and
//! for those that were deleted or have terminated. It reads the quota from the server and writes only if the quota is
//! unchanged. An admission in between causes a conflict and a recount.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_events::WatchBackoff;
use cairn_quota::{Kind, amounts, limited, used};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ApiResource, DynamicObject, ListParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::base::queue::{Queue, Verdict};
use crate::cluster::garbage;

/// Quotas counted at the same time.
const COUNTS: usize = 4;
/// Minimum interval between recounts of one quota, so that a burst of changes is batched.
const PAUSE: Duration = Duration::from_millis(100);

/// A quota's namespace and name.
type Key = (String, String);

struct Counter {
    client: Client,
    /// Every kind that has namespaces.
    kinds: Vec<ApiResource>,
    /// Cached quotas, used only to find which ones a change affects.
    quotas: Store<ResourceQuota>,
}

/// Counts until it is dropped.
pub(crate) async fn run(client: Client) {
    garbage::with_kinds(&client, count).await;
}

/// A kind is watched from when a quota limits it.
async fn count(client: Client, kinds: Vec<garbage::Kind>) {
    let kinds = kinds.into_iter().filter(|kind| kind.namespaced).map(|kind| kind.resource).collect();
    let (quotas, mut writer) = reflector::store();
    let counter = Arc::new(Counter { client: client.clone(), kinds, quotas });
    let queue = Arc::new(Queue::new());
    let mut tasks = JoinSet::new();
    for _ in 0..COUNTS {
        tasks.spawn(work(Arc::clone(&counter), Arc::clone(&queue)));
    }
    let mut watched = BTreeSet::new();
    let api: Api<ResourceQuota> = Api::all(client);
    let stream = watch(api, watcher::Config::default()).backoff(WatchBackoff::default());
    let mut stream = std::pin::pin!(stream);
    while let Some(event) = stream.next().await {
        let event = match event {
            Ok(event) => event,
            Err(error) => {
                tracing::debug!(%error, "quota watch failed; retrying");
                continue;
            }
        };
        writer.apply_watcher_event(&event);
        let changed = match event {
            Event::Apply(quota) => vec![Arc::new(quota)],
            Event::InitDone => counter.quotas.state(),
            Event::Init | Event::InitApply(_) | Event::Delete(_) => continue,
        };
        for quota in changed {
            for kind in counter.limited_by(&quota) {
                if watched.insert(kind) {
                    tasks.spawn(follow(Arc::clone(&counter), Arc::clone(&queue), kind));
                }
            }
            queue.add(key(&quota));
        }
    }
}

fn key(quota: &ResourceQuota) -> Key {
    (quota.namespace().unwrap_or_default(), quota.name_any())
}

fn kind_of(resource: &ApiResource) -> Kind<'_> {
    Kind { group: &resource.group, plural: &resource.plural }
}

/// Queues the quotas that limit a kind when its objects change.
async fn follow(counter: Arc<Counter>, queue: Arc<Queue<Key>>, kind: usize) {
    let resource = &counter.kinds[kind];
    let api: Api<PartialObjectMeta<DynamicObject>> = Api::all_with(counter.client.clone(), resource);
    let stream = watch(api, watcher::Config::default()).backoff(WatchBackoff::default());
    let mut stream = std::pin::pin!(stream);
    while let Some(event) = stream.next().await {
        let namespace = match event {
            Err(error) => {
                tracing::debug!(%error, kind = resource.kind, "watch failed; retrying");
                continue;
            }
            Ok(Event::Apply(object) | Event::Delete(object)) => object.metadata.namespace,
            // Objects deleted during a gap in the watch produce no event.
            Ok(Event::InitDone) => None,
            Ok(Event::Init | Event::InitApply(_)) => continue,
        };
        for quota in counter.quotas.state() {
            let is_here = namespace.is_none() || quota.metadata.namespace == namespace;
            if is_here && counter.limited_by(&quota).contains(&kind) {
                queue.add(key(&quota));
            }
        }
    }
}

async fn work(counter: Arc<Counter>, queue: Arc<Queue<Key>>) {
    loop {
        let key = queue.next().await;
        let verdict = match counter.count(&key).await {
            Ok(()) => Verdict::Settled,
            Err(kube::Error::Api(status)) if status.code == 404 => Verdict::Settled,
            Err(kube::Error::Api(status)) if status.code == 409 => Verdict::After(Duration::from_millis(20)),
            Err(error) => {
                tracing::info!(%error, quota = ?key, "cannot recompute the usage of a ResourceQuota; retrying");
                Verdict::Failed
            }
        };
        tokio::time::sleep(PAUSE).await;
        queue.done(&key, verdict);
    }
}

impl Counter {
    /// The kinds whose objects a quota limits, by their place in `kinds`.
    fn limited_by(&self, quota: &ResourceQuota) -> BTreeSet<usize> {
        let hard = quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten());
        let kinds = hard.filter_map(|(name, _)| limited(name));
        kinds.filter_map(|kind| self.kinds.iter().position(|resource| kind_of(resource) == kind)).collect()
    }

    async fn count(&self, (namespace, name): &Key) -> Result<(), kube::Error> {
        let api: Api<ResourceQuota> = Api::namespaced(self.client.clone(), namespace);
        let Some(mut quota) = api.get_opt(name).await? else { return Ok(()) };
        let written = json!(quota);
        let mut objects = Vec::new();
        for kind in self.limited_by(&quota) {
            let resource = &self.kinds[kind];
            let all = self.objects(resource, namespace).await?;
            objects.extend(all.into_iter().map(|object| (kind_of(resource), object)));
        }
        let used = used(&written, objects.iter().map(|(kind, object)| (*kind, object)));
        let is_known = amounts(&written, "/status/hard") == amounts(&written, "/spec/hard");
        if is_known && amounts(&written, "/status/used") == used {
            return Ok(());
        }
        let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone());
        let used = used.into_iter().map(|(name, amount)| (name, Quantity(amount.to_string()))).collect();
        quota.status = Some(ResourceQuotaStatus { hard, used: Some(used) });
        api.replace_status(name, &PostParams::default(), &quota).await.map(drop)
    }

    /// Lists a kind in a namespace from the API server. Objects are null if only their number matters.
    async fn objects(&self, resource: &ApiResource, namespace: &str) -> Result<Vec<Value>, kube::Error> {
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, resource);
        let everything = ListParams::default();
        if kind_of(resource).is_weighed() {
            return Ok(api.list(&everything).await?.items.iter().map(|object| json!(object)).collect());
        }
        Ok(vec![Value::Null; api.list_metadata(&everything).await?.items.len()])
    }
}
