//! The garbage collector deletes an object when its last owner is gone. A delete request may also ask for dependents to be
//! deleted first (foreground) or kept (orphan); the API server then adds a finalizer that the collector removes.
//!
//! It reads only metadata, so it works for every kind. Watches may lag, so it checks with the API server before it deletes or
//! orphans anything.

mod graph;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_events::WatchBackoff;
use futures::StreamExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, Preconditions};
use kube::core::PartialObjectMeta;
use kube::discovery::{Discovery, Scope, verbs};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use kube::{Api, Client};
use serde_json::json;
use tokio::task::JoinSet;

use crate::base::queue::{Queue, Verdict};
use graph::{Decision, Deletion, Entry, FOREGROUND, Graph, ORPHAN, Owner, decide, deletion};

/// Maximum number of concurrent reconciles.
const MAX_CONCURRENT_RECONCILES: usize = 8;
/// Retry delay after API discovery fails.
const RETRY: Duration = Duration::from_secs(1);
/// Requeue delay while the watches have not yet shown all dependents.
const PAUSE: Duration = Duration::from_millis(500);

/// A kind that the server has.
pub(crate) struct Kind {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
}

struct Collector {
    client: Client,
    kinds: Vec<Kind>,
    graph: Mutex<Graph>,
}

/// Collects until it is dropped.
pub(crate) async fn run(client: Client) {
    with_kinds(&client, collect).await;
}

/// Runs `work` with all kinds that the server serves. Restarts it when a CustomResourceDefinition adds or removes a kind.
pub(crate) async fn with_kinds<Work: Future<Output = ()>>(client: &Client, work: impl Fn(Client, Vec<Kind>) -> Work) {
    loop {
        let kinds = kinds(client).await;
        let known = names(&kinds);
        let definitions = kinds.iter().find(|kind| kind.resource.kind == "CustomResourceDefinition");
        let definitions = definitions.map(|kind| kind.resource.clone());
        tokio::select! {
            () = work(client.clone(), kinds) => {}
            () = others(client, definitions, &known) => {
                tracing::info!("set of API kinds changed; restarting the garbage collector's watches");
            }
        }
    }
}

fn names(kinds: &[Kind]) -> BTreeSet<String> {
    kinds.iter().map(|kind| format!("{}/{}", kind.resource.api_version, kind.resource.plural)).collect()
}

/// Waits until the served kinds differ from `known`. Discovery lags behind a change of a definition, so it is polled for a
/// while after each change.
async fn others(client: &Client, definitions: Option<ApiResource>, known: &BTreeSet<String>) {
    let Some(definitions) = definitions else { return std::future::pending().await };
    let api: Api<PartialObjectMeta<DynamicObject>> = Api::all_with(client.clone(), &definitions);
    let stream = watch(api, watcher::Config::default()).backoff(WatchBackoff::default());
    let mut stream = std::pin::pin!(stream);
    while let Some(event) = stream.next().await {
        if !matches!(event, Ok(Event::Apply(_) | Event::Delete(_) | Event::InitDone)) {
            continue;
        }
        tokio::time::sleep(RETRY).await;
        if names(&kinds(client).await) != *known {
            return;
        }
    }
}

async fn collect(client: Client, kinds: Vec<Kind>) {
    let collector = Arc::new(Collector { client, kinds, graph: Mutex::default() });
    let queue = Arc::new(Queue::new());
    let mut tasks = JoinSet::new();
    for kind in 0..collector.kinds.len() {
        tasks.spawn(follow(Arc::clone(&collector), Arc::clone(&queue), kind));
    }
    for _ in 0..MAX_CONCURRENT_RECONCILES {
        tasks.spawn(work(Arc::clone(&collector), Arc::clone(&queue)));
    }
    while tasks.join_next().await.is_some() {}
}

/// Every kind that can be watched and deleted; retries until discovery succeeds. Events are left out: they have no owners or
/// dependents.
async fn kinds(client: &Client) -> Vec<Kind> {
    loop {
        match discover(client).await {
            Ok(kinds) => return kinds,
            Err(error) => tracing::debug!(%error, "API discovery failed; retrying"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn discover(client: &Client) -> Result<Vec<Kind>, kube::Error> {
    let discovery = Discovery::new(client.clone()).run().await?;
    let all = discovery.groups().flat_map(|group| group.resources_by_stability());
    let ours = all.filter(|(resource, capabilities)| {
        let able = |verb| capabilities.supports_operation(verb);
        able(verbs::LIST) && able(verbs::WATCH) && able(verbs::DELETE) && resource.kind != "Event"
    });
    Ok(ours
        .map(|(resource, capabilities)| Kind { resource, namespaced: capabilities.scope == Scope::Namespaced })
        .collect())
}

async fn follow(collector: Arc<Collector>, queue: Arc<Queue<String>>, kind: usize) {
    let resource = &collector.kinds[kind].resource;
    let api: Api<PartialObjectMeta<DynamicObject>> = Api::all_with(collector.client.clone(), resource);
    let stream = watch(api, watcher::Config::default()).backoff(WatchBackoff::default());
    let mut stream = std::pin::pin!(stream);
    let mut seen = BTreeSet::new();
    while let Some(event) = stream.next().await {
        let concerned = match event {
            Err(error) => {
                tracing::debug!(%error, kind = resource.kind, "watch failed; retrying");
                continue;
            }
            Ok(Event::Apply(object)) => collector.graph().put(kind, &object.metadata),
            Ok(Event::Delete(object)) => collector.graph().remove(&object.metadata.uid.unwrap_or_default()),
            Ok(Event::Init) => {
                seen.clear();
                continue;
            }
            Ok(Event::InitApply(object)) => {
                seen.extend(object.metadata.uid.clone());
                collector.graph().put(kind, &object.metadata)
            }
            Ok(Event::InitDone) => collector.graph().keep(kind, &seen),
        };
        concerned.into_iter().for_each(|uid| queue.add(uid));
    }
}

async fn work(collector: Arc<Collector>, queue: Arc<Queue<String>>) {
    loop {
        let uid = queue.next().await;
        let verdict = match collector.reconcile(&uid).await {
            Ok(verdict) => verdict,
            Err(kube::Error::Api(status)) if is_gone(&status) => Verdict::Settled,
            Err(kube::Error::Api(status)) if status.code == 409 => Verdict::After(Duration::from_millis(20)),
            Err(error) => {
                tracing::info!(%error, uid, "garbage collection of a Kubernetes object failed; retrying");
                Verdict::Failed
            }
        };
        queue.done(&uid, verdict);
    }
}

/// A server that does not serve a kind just now answers 404 too, but names no object.
fn is_gone(status: &kube::core::Status) -> bool {
    status.code == 404 && status.details.as_ref().is_some_and(|details| !details.name.is_empty())
}

impl Collector {
    fn graph(&self) -> MutexGuard<'_, Graph> {
        self.graph.lock().expect("graph lock is not poisoned")
    }

    /// One kind's objects, in one namespace if it is given and the kind has any.
    fn api(&self, kind: usize, namespace: Option<&str>) -> Api<DynamicObject> {
        let Kind { resource, namespaced } = &self.kinds[kind];
        match namespace.filter(|_| *namespaced) {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, resource),
            None => Api::all_with(self.client.clone(), resource),
        }
    }

    async fn reconcile(&self, uid: &str) -> Result<Verdict, kube::Error> {
        let Some(entry) = self.graph().entry(uid).cloned() else { return Ok(Verdict::Settled) };
        match entry.deletion {
            Deletion::None if entry.owners.is_empty() => Ok(Verdict::Settled),
            Deletion::None => self.judge(uid, &entry).await,
            Deletion::Foreground => self.end_after_dependents(uid, &entry).await,
            Deletion::Orphan => self.orphan_dependents(uid, &entry).await,
            Deletion::Other => Ok(Verdict::Settled),
        }
    }

    /// Deletes an object if none of its owners is left.
    async fn judge(&self, uid: &str, entry: &Entry) -> Result<Verdict, kube::Error> {
        let mut known = Vec::new();
        for owner in &entry.owners {
            known.push((owner.clone(), self.state(owner, entry).await?));
        }
        if decide(&known) == Decision::Stays {
            return Ok(Verdict::Settled);
        }
        // It may have got another owner meanwhile: then the watch brings it again.
        let api = self.api(entry.kind, entry.namespace.as_deref());
        let Some(live) = api.get_metadata_opt(&entry.name).await? else { return Ok(Verdict::Settled) };
        let unchanged = live.metadata.uid.as_deref() == Some(uid)
            && live.metadata.owner_references.as_ref() == Some(&entry.owners)
            && live.metadata.deletion_timestamp.is_none();
        if !unchanged {
            return Ok(Verdict::Settled);
        }
        match decide(&known) {
            Decision::Stays => {}
            Decision::Keeps(owners) => self.set_owners(entry.kind, &live.metadata, &owners).await?,
            Decision::Goes => {
                let first = known.iter().any(|(_, state)| *state == Owner::Waiting)
                    && self.graph().may_be_blocked(uid, self.kinds.len());
                let params = if first { DeleteParams::foreground() } else { DeleteParams::background() };
                let exactly = Preconditions {
                    uid: Some(uid.to_owned()),
                    resource_version: live.metadata.resource_version.clone(),
                };
                tracing::info!(
                    name = entry.name,
                    kind = self.kinds[entry.kind].resource.kind,
                    "garbage collector is deleting object with no remaining owner"
                );
                api.delete(&entry.name, &params.preconditions(exactly)).await?;
            }
        }
        Ok(Verdict::Settled)
    }

    /// An owner's state, from the cache if present, otherwise from the API server.
    async fn state(&self, owner: &OwnerReference, dependent: &Entry) -> Result<Owner, kube::Error> {
        if let Some(entry) = self.graph().entry(&owner.uid) {
            return Ok(if entry.deletion == Deletion::Foreground { Owner::Waiting } else { Owner::There });
        }
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let named = |kind: &Kind| kind.resource.kind == owner.kind && kind.resource.group == group;
        let Some(kind) = self.kinds.iter().position(named) else { return Ok(Owner::There) };
        if self.kinds[kind].namespaced && dependent.namespace.is_none() {
            return Ok(Owner::There);
        }
        let live = match self.api(kind, dependent.namespace.as_deref()).get_metadata(&owner.name).await {
            Err(kube::Error::Api(status)) if is_gone(&status) => None,
            found => Some(found?),
        };
        let same = live.filter(|live| live.metadata.uid.as_ref() == Some(&owner.uid));
        Ok(match same.map(|live| deletion(&live.metadata)) {
            None => Owner::Gone,
            Some(Deletion::Foreground) => Owner::Waiting,
            Some(_) => Owner::There,
        })
    }

    /// Foreground deletion: removes the finalizer once no dependent blocks it.
    async fn end_after_dependents(&self, uid: &str, entry: &Entry) -> Result<Verdict, kube::Error> {
        if self.graph().is_blocked(uid) {
            return Ok(Verdict::Settled);
        }
        let blocks = |meta: &ObjectMeta| meta.owner_references.iter().flatten().any(|one| graph::holds_up(one, uid));
        if self.dependents(uid, entry).await?.iter().any(|(_, meta)| blocks(meta)) {
            return Ok(Verdict::After(PAUSE));
        }
        self.release(uid, entry, FOREGROUND).await
    }

    /// Orphan deletion: removes the owner reference from the dependents, then the finalizer.
    async fn orphan_dependents(&self, uid: &str, entry: &Entry) -> Result<Verdict, kube::Error> {
        for (kind, meta) in self.dependents(uid, entry).await? {
            let owners = meta.owner_references.iter().flatten().filter(|owner| owner.uid != uid);
            let others: Vec<OwnerReference> = owners.cloned().collect();
            match self.set_owners(kind, &meta, &others).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                other => other?,
            }
        }
        self.release(uid, entry, ORPHAN).await
    }

    /// The object's current dependents, listed from the API server.
    async fn dependents(&self, uid: &str, owner: &Entry) -> Result<Vec<(usize, ObjectMeta)>, kube::Error> {
        let mut found = Vec::new();
        for (kind, about) in self.kinds.iter().enumerate() {
            if owner.namespace.is_some() && !about.namespaced {
                continue;
            }
            let all = self.api(kind, owner.namespace.as_deref()).list_metadata(&ListParams::default()).await?;
            let owned = |meta: &ObjectMeta| meta.owner_references.iter().flatten().any(|one| one.uid == uid);
            found.extend(all.items.into_iter().map(|one| one.metadata).filter(owned).map(|meta| (kind, meta)));
        }
        Ok(found)
    }

    async fn set_owners(&self, kind: usize, of: &ObjectMeta, owners: &[OwnerReference]) -> Result<(), kube::Error> {
        let owners = if owners.is_empty() { json!(null) } else { json!(owners) };
        let change =
            json!({"metadata": {"uid": of.uid, "resourceVersion": of.resource_version, "ownerReferences": owners}});
        let api = self.api(kind, of.namespace.as_deref());
        let name = of.name.clone().unwrap_or_default();
        api.patch(&name, &PatchParams::default(), &Patch::Merge(change)).await.map(drop)
    }

    /// Takes our finalizer off an object that waits for nothing else of ours.
    async fn release(&self, uid: &str, entry: &Entry, finalizer: &str) -> Result<Verdict, kube::Error> {
        let api = self.api(entry.kind, entry.namespace.as_deref());
        let Some(live) = api.get_metadata_opt(&entry.name).await? else { return Ok(Verdict::Settled) };
        let meta = live.metadata;
        let left: Vec<&String> = meta.finalizers.iter().flatten().filter(|one| *one != finalizer).collect();
        if meta.uid.as_deref() == Some(uid) && left.len() < meta.finalizers.as_ref().map_or(0, Vec::len) {
            let change =
                json!({"metadata": {"uid": uid, "resourceVersion": meta.resource_version, "finalizers": left}});
            api.patch(&entry.name, &PatchParams::default(), &Patch::Merge(change)).await?;
        }
        Ok(Verdict::Settled)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_kind_that_is_not_served_is_no_word_that_an_owner_is_gone() {
        let gone = |details| super::is_gone(&serde_json::from_value(json!({"code": 404, "details": details})).unwrap());
        assert!(gone(json!({"name": "a", "kind": "widgets"})));
        assert!(!gone(json!({})));
    }
}
