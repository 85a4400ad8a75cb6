//! Fetches the subject and its dependencies from the API server. An error affects one request. A timeout skips all later
//! requests, so that a hung server is waited for only once.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_explain::{Fetched, Kind, Objects, Subject, claims_of, text};
use http::Request;
use kube::Client;
use serde_json::Value;

use crate::failure::Failure;

/// Timeout for each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const VOLUMES: &str = "/api/v1/persistentvolumes";
const NODES: &str = "/api/v1/nodes";
const CSI_NODES: &str = "/apis/storage.k8s.io/v1/csinodes";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

struct Server {
    client: Client,
    objects: Objects,
    /// Why no further requests are sent.
    silent: Option<String>,
}

/// The objects, and whether the server is Cairn's own.
pub(super) async fn objects(client: Client, subject: &Subject) -> (Objects, bool) {
    let mut server = Server { client, objects: Objects::default(), silent: None };
    let version = server.ask("/version").await;
    let is_ours = matches!(version, Ok(Some(version)) if text(&version, "/gitVersion").contains("+cairn"));
    server.all(Kind::Class, CLASSES, |_| true).await;
    server.claims(subject).await;
    server.attachments(subject).await;
    server.nodes(subject).await;
    server.events().await;
    match server.silent {
        // Partial results would mislead more than none.
        Some(why) => (Objects::unavailable(&why), is_ours),
        None => (server.objects, is_ours),
    }
}

impl Server {
    /// Gets the object at `path`; `None` if it does not exist.
    async fn ask(&mut self, path: &str) -> Fetched<Option<Value>> {
        if let Some(why) = &self.silent {
            return Err(why.clone());
        }
        let request = Request::get(path).body(Vec::new()).map_err(|error| error.to_string())?;
        let why = match tokio::time::timeout(REQUEST_TIMEOUT, self.client.request::<Value>(request)).await {
            Ok(Ok(found)) => return Ok(Some(found)),
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => return Ok(None),
            Ok(Err(kube::Error::Api(status))) if status.code < 500 => return Err(status.message),
            Ok(Err(error)) => Failure::from(error).message,
            Err(_) => format!("the API server does not answer within {} s", REQUEST_TIMEOUT.as_secs()),
        };
        self.silent = Some(why.clone());
        Err(why)
    }

    /// Gets one object by name. An invalid name counts as not found.
    async fn one(&mut self, kind: Kind, folder: &str, name: &str) -> Option<Value> {
        let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.');
        if name.is_empty() || !name.chars().all(plain) {
            return None;
        }
        let answer = self.ask(&format!("{folder}/{name}")).await;
        let found = answer.as_ref().ok().cloned().flatten();
        self.objects.add_reply(kind, answer.map(|found| found.into_iter().collect()));
        found
    }

    /// Lists a collection and keeps the matching objects.
    async fn all(&mut self, kind: Kind, folder: &str, is_meant: impl Fn(&Value) -> bool) {
        let answer = self.ask(folder).await.map(|list| {
            let items = list.and_then(|list| list.get("items")?.as_array().cloned()).unwrap_or_default();
            items.into_iter().filter(|item| is_meant(item)).collect()
        });
        self.objects.add_reply(kind, answer);
    }

    /// The subject's claims, their volumes, and every pod that uses them.
    async fn claims(&mut self, subject: &Subject) {
        let (namespace, claims) = match subject {
            Subject::Claim { namespace, name } => (namespace.clone(), vec![name.clone()]),
            Subject::Pod { namespace, name } => {
                let pod = self.one(Kind::Pod, &format!("/api/v1/namespaces/{namespace}/pods"), name).await;
                (namespace.clone(), pod.as_ref().map(claims_of).unwrap_or_default())
            }
            Subject::Volume { name } => {
                let volume = self.one(Kind::Volume, VOLUMES, name).await.unwrap_or_default();
                let claim = text(&volume, "/spec/claimRef/name");
                let claims = if claim.is_empty() { Vec::new() } else { vec![claim.to_owned()] };
                (text(&volume, "/spec/claimRef/namespace").to_owned(), claims)
            }
            Subject::Node { .. } => return,
        };
        for name in &claims {
            let folder = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
            let claim = self.one(Kind::Claim, &folder, name).await.unwrap_or_default();
            let volume = text(&claim, "/spec/volumeName");
            if self.objects.named(Kind::Volume, volume).is_none() {
                self.one(Kind::Volume, VOLUMES, volume).await;
            }
        }
        if claims.is_empty() {
            return;
        }
        let known: Vec<String> = self.names(Kind::Pod);
        let uses = |pod: &Value| claims_of(pod).iter().any(|claim| claims.contains(claim));
        let is_new = |pod: &Value| !known.iter().any(|name| name == text(pod, "/metadata/name"));
        let folder = format!("/api/v1/namespaces/{namespace}/pods");
        self.all(Kind::Pod, &folder, |pod| uses(pod) && is_new(pod)).await;
    }

    fn names(&self, kind: Kind) -> Vec<String> {
        self.objects.of(kind).iter().map(|object| text(object, "/metadata/name").to_owned()).collect()
    }

    /// Fetches the attachments of the subject's volumes or, for a node, those on it.
    async fn attachments(&mut self, subject: &Subject) {
        let volume = |one: &Value| text(one, "/spec/source/persistentVolumeName").to_owned();
        if let Subject::Node { name } = subject {
            self.all(Kind::Attachment, ATTACHMENTS, |one| text(one, "/spec/nodeName") == name).await;
            let attached: BTreeSet<String> = self.objects.of(Kind::Attachment).iter().map(volume).collect();
            self.all(Kind::Volume, VOLUMES, |one| attached.contains(text(one, "/metadata/name"))).await;
            return;
        }
        let volumes = self.names(Kind::Volume);
        if !volumes.is_empty() {
            self.all(Kind::Attachment, ATTACHMENTS, |one| volumes.contains(&volume(one))).await;
        }
    }

    /// Fetches the nodes of the pods and volumes. For an unscheduled pod it fetches all, since any may be a candidate.
    async fn nodes(&mut self, subject: &Subject) {
        let placed = self.objects.of(Kind::Pod).iter().chain(self.objects.of(Kind::Attachment));
        let mut names: BTreeSet<String> = placed.map(|one| text(one, "/spec/nodeName").to_owned()).collect();
        if let Subject::Node { name } = subject {
            names.insert(name.clone());
        }
        let is_unplaced = names.remove("");
        if is_unplaced {
            self.all(Kind::Node, NODES, |_| true).await;
        }
        for name in &names {
            if !is_unplaced {
                self.one(Kind::Node, NODES, name).await;
            }
            self.one(Kind::CsiNode, CSI_NODES, name).await;
        }
    }

    async fn events(&mut self) {
        let about = [Kind::Claim, Kind::Volume, Kind::Pod].into_iter().flat_map(|kind| self.objects.of(kind));
        let folder = |object: &Value| {
            // Events about cluster-scoped objects are in this namespace.
            let namespace = Some(text(object, "/metadata/namespace")).filter(|name| !name.is_empty());
            let (namespace, uid) = (namespace.unwrap_or("default"), text(object, "/metadata/uid"));
            format!("/api/v1/namespaces/{namespace}/events?fieldSelector=involvedObject.uid%3D{uid}")
        };
        let folders: Vec<String> = about.map(folder).collect();
        for folder in folders {
            self.all(Kind::Event, &folder, |_| true).await;
        }
    }
}
