//! The watches that fill the stores of `Cache` and add the keys that each change affects to the work queue.

use std::sync::Arc;

use cairn_events::WatchBackoff;
use futures::StreamExt;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, reflector, watcher as watch};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use crate::base::cache::{Cache, NODE_LEASES};
use crate::base::key::{Key, Routed};
use crate::base::queue::Queue;

/// Starts the watches; each change adds what it concerns to the queue.
pub(crate) fn start(client: &Client, queue: &Arc<Queue<Key>>, tasks: &mut JoinSet<()>) -> Cache {
    let (claims, claims_writer) = reflector::store();
    let (volumes, volumes_writer) = reflector::store();
    let (classes, classes_writer) = reflector::store();
    let (attachments, attachments_writer) = reflector::store();
    let (pods, pods_writer) = reflector::store();
    let (nodes, nodes_writer) = reflector::store();
    let (namespaces, namespaces_writer) = reflector::store();
    let (drivers, drivers_writer) = reflector::store();
    let (csi_nodes, csi_nodes_writer) = reflector::store();
    let (leases, leases_writer) = reflector::store();
    let (replica_sets, replica_sets_writer) = reflector::store();
    let (deployments, deployments_writer) = reflector::store();
    let (services, services_writer) = reflector::store();
    let (slices, slices_writer) = reflector::store();
    let (snapshots, snapshots_writer) = reflector::store();
    let (contents, contents_writer) = reflector::store();
    let (snapshot_classes, snapshot_classes_writer) = reflector::store();
    let (jobs, jobs_writer) = reflector::store();
    let (cron_jobs, cron_jobs_writer) = reflector::store();
    let (daemon_sets, daemon_sets_writer) = reflector::store();
    let (stateful_sets, stateful_sets_writer) = reflector::store();
    let (budgets, budgets_writer) = reflector::store();
    let cache = Cache {
        claims,
        volumes,
        classes,
        attachments,
        pods,
        nodes,
        namespaces,
        drivers,
        csi_nodes,
        leases,
        replica_sets,
        deployments,
        services,
        slices,
        snapshots,
        contents,
        snapshot_classes,
        jobs,
        cron_jobs,
        daemon_sets,
        stateful_sets,
        budgets,
    };
    follow(Api::all(client.clone()), claims_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), volumes_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), classes_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), attachments_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), pods_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), nodes_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), namespaces_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), drivers_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), csi_nodes_writer, &cache, queue, tasks);
    follow(Api::namespaced(client.clone(), NODE_LEASES), leases_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), replica_sets_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), deployments_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), services_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), slices_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), snapshots_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), contents_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), snapshot_classes_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), jobs_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), cron_jobs_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), daemon_sets_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), stateful_sets_writer, &cache, queue, tasks);
    follow(Api::all(client.clone()), budgets_writer, &cache, queue, tasks);
    cache
}

fn follow<K>(
    api: Api<K>,
    mut writer: reflector::store::Writer<K>,
    cache: &Cache,
    queue: &Arc<Queue<Key>>,
    tasks: &mut JoinSet<()>,
) where
    K: Resource<DynamicType = ()>
        + reflector::Lookup<DynamicType = ()>
        + Routed
        + Clone
        + DeserializeOwned
        + std::fmt::Debug
        + Send
        + Sync
        + 'static,
{
    let (cache, queue) = (cache.clone(), Arc::clone(queue));
    tasks.spawn(async move {
        let stream = watch(api, watcher::Config::default()).backoff(WatchBackoff::default());
        let mut stream = std::pin::pin!(stream);
        while let Some(event) = stream.next().await {
            let event = match event {
                Ok(event) => event,
                Err(error) => {
                    let kind = <K as Resource>::kind(&());
                    tracing::debug!(%error, %kind, "watch failed; retrying");
                    continue;
                }
            };
            // Update the store first: routing reads from it.
            writer.apply_watcher_event(&event);
            match &event {
                Event::Apply(object) | Event::InitApply(object) | Event::Delete(object) => {
                    object.concerns(&cache).into_iter().for_each(|key| queue.add(key));
                }
                Event::Init => {}
                // Objects deleted during a gap in the watch produce no event.
                Event::InitDone => K::all(&cache).into_iter().for_each(|key| queue.add(key)),
            }
        }
    });
}
