//! VolumeGroupSnapshots: snapshots of all claims with some labels, of one moment. At work while their definitions are
//! installed.
//!
//! `wish` makes a content that names the volumes, `content` has the driver take them, `members` makes a VolumeSnapshot of
//! each, from which claims are made as from any other. These objects are few: each look reads them from the server.

mod content;
mod members;
mod wish;

use std::sync::Arc;
use std::time::Duration;

use cairn_events::WatchBackoff;
use futures::StreamExt;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::garbage::{self, Kind};
use crate::queue::{Queue, Verdict};
use crate::reconcile::{Context, Look, Obstacle, patch, patch_status};

const GROUP: &str = "groupsnapshot.storage.k8s.io";
const WISH: &str = "VolumeGroupSnapshot";
const CONTENT: &str = "VolumeGroupSnapshotContent";
const CLASS: &str = "VolumeGroupSnapshotClass";
/// What these watches do not show is looked for again after this.
const LATER: Verdict = Verdict::After(Duration::from_secs(1));

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// Namespace and name.
    Wish(String, String),
    Content(String),
}

/// Works until it is dropped.
pub(crate) async fn run(context: Arc<Context>) {
    garbage::with_kinds(&context.client, |_, kinds| serve(&context, kinds)).await;
}

async fn serve(context: &Context, kinds: Vec<Kind>) {
    let is_served = |name: &str| kinds.iter().any(|kind| kind.resource == resource(GROUP, name));
    if !(is_served(WISH) && is_served(CONTENT) && is_served(CLASS)) {
        return std::future::pending().await;
    }
    let queue = Queue::new();
    tokio::join!(follow(context, &queue, WISH), follow(context, &queue, CONTENT), work(context, &queue));
}

async fn follow(context: &Context, queue: &Queue<Key>, kind: &str) {
    let events = watcher(api(context, GROUP, kind, ""), watcher::Config::default()).backoff(WatchBackoff::default());
    let mut objects = std::pin::pin!(events.touched_objects());
    while let Some(object) = objects.next().await {
        match object {
            Ok(wish) if kind == WISH => queue.add(Key::Wish(wish.namespace().unwrap_or_default(), wish.name_any())),
            Ok(content) => {
                queue.add(Key::Content(content.name_any()));
                queue.add(Key::Wish(whose(&content, "namespace").to_owned(), whose(&content, "name").to_owned()));
            }
            Err(error) => tracing::debug!(%error, kind, "the watch broke off; it is tried again"),
        }
    }
}

async fn work(context: &Context, queue: &Queue<Key>) {
    loop {
        let key = queue.next().await;
        let result = match &key {
            Key::Wish(namespace, name) => wish::look(context, namespace, name).await,
            Key::Content(name) => content::look(context, name).await,
        };
        let verdict = result.unwrap_or_else(|obstacle| {
            tracing::info!(?key, %obstacle, "it is tried again");
            if obstacle.is_conflict() { Verdict::After(Duration::from_millis(20)) } else { Verdict::Failed }
        });
        queue.done(&key, verdict);
    }
}

fn resource(group: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind))
}

/// A kind's interface in a namespace; without one, over the whole cluster.
fn api(context: &Context, group: &str, kind: &str, namespace: &str) -> Api<DynamicObject> {
    match namespace {
        "" => Api::all_with(context.client.clone(), &resource(group, kind)),
        _ => Api::namespaced_with(context.client.clone(), namespace, &resource(group, kind)),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A part of a content's reference to its group.
fn whose<'a>(content: &'a DynamicObject, part: &str) -> &'a str {
    text(&content.data["spec"]["volumeGroupSnapshotRef"][part])
}

fn is_of(content: &DynamicObject, wish: &DynamicObject) -> bool {
    wish.metadata.uid.as_deref() == Some(whose(content, "uid"))
}

/// Makes an object, or gives the one that has its name.
async fn make(api: &Api<DynamicObject>, new: &DynamicObject) -> Result<DynamicObject, Obstacle> {
    match api.create(&PostParams::default(), new).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(api.get(&new.name_any()).await?),
        made => Ok(made?),
    }
}

async fn hold(api: &Api<DynamicObject>, object: &DynamicObject, finalizers: Vec<String>) -> Look {
    patch(api, object, json!({"metadata": {"finalizers": finalizers}})).await?;
    Ok(Verdict::Settled)
}

/// Says in the status what is wrong, once for each cause.
async fn fail(api: &Api<DynamicObject>, object: &DynamicObject, message: &str) -> Look {
    if object.data["status"]["error"]["message"] != message {
        let error = json!({"message": message, "time": Timestamp::now()});
        patch_status(api, object, json!({"status": {"readyToUse": false, "error": error}})).await?;
    }
    Ok(Verdict::Failed)
}
