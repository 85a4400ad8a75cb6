//! VolumeGroupSnapshots: point-in-time snapshots of all claims that match a selector. Active while the CRDs are installed.
//!
//! `group_snapshot` creates a content that lists the volumes, `content` calls the driver, and `members` creates an ordinary
//! VolumeSnapshot per volume. These objects are few, so each reconcile reads them from the API server.

mod content;
mod group_snapshot;
mod members;
mod objects;

use std::sync::Arc;
use std::time::Duration;

use cairn_events::WatchBackoff;
use futures::StreamExt;
use kube::ResourceExt;
use kube::runtime::{WatchStreamExt, watcher};

use crate::base::queue::{Queue, Verdict};
use crate::base::reconcile::Context;
use crate::cluster::garbage::{self, Kind};
use objects::{CLASS, CONTENT, GROUP, GROUP_SNAPSHOT_KIND, api, resource, whose};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// Namespace and name.
    GroupSnapshot(String, String),
    Content(String),
}

/// Works until it is dropped.
pub(crate) async fn run(context: Arc<Context>) {
    garbage::with_kinds(&context.client, |_, kinds| serve(&context, kinds)).await;
}

async fn serve(context: &Context, kinds: Vec<Kind>) {
    let is_served = |name: &str| kinds.iter().any(|kind| kind.resource == resource(GROUP, name));
    if !(is_served(GROUP_SNAPSHOT_KIND) && is_served(CONTENT) && is_served(CLASS)) {
        return std::future::pending().await;
    }
    let queue = Queue::new();
    tokio::join!(follow(context, &queue, GROUP_SNAPSHOT_KIND), follow(context, &queue, CONTENT), work(context, &queue));
}

async fn follow(context: &Context, queue: &Queue<Key>, kind: &str) {
    let events = watcher(api(context, GROUP, kind, ""), watcher::Config::default()).backoff(WatchBackoff::default());
    let mut objects = std::pin::pin!(events.touched_objects());
    while let Some(object) = objects.next().await {
        match object {
            Ok(group_snapshot) if kind == GROUP_SNAPSHOT_KIND => {
                queue.add(Key::GroupSnapshot(group_snapshot.namespace().unwrap_or_default(), group_snapshot.name_any()))
            }
            Ok(content) => {
                queue.add(Key::Content(content.name_any()));
                queue.add(Key::GroupSnapshot(
                    whose(&content, "namespace").to_owned(),
                    whose(&content, "name").to_owned(),
                ));
            }
            Err(error) => tracing::debug!(%error, kind, "watch failed; retrying"),
        }
    }
}

async fn work(context: &Context, queue: &Queue<Key>) {
    loop {
        let key = queue.next().await;
        let result = match &key {
            Key::GroupSnapshot(namespace, name) => group_snapshot::reconcile(context, namespace, name).await,
            Key::Content(name) => content::reconcile(context, name).await,
        };
        let verdict = result.unwrap_or_else(|error| {
            tracing::info!(object = ?key, %error, "volume group snapshot reconcile failed; retrying");
            if error.is_conflict() { Verdict::After(Duration::from_millis(20)) } else { Verdict::Failed }
        });
        queue.done(&key, verdict);
    }
}
