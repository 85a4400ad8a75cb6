//! Background tasks: creating the default objects, running the caches, and compacting history.

use super::change::{Edit, Part};
use super::{Api, Served};
use crate::access::defaults;
use crate::error::ApiError;
use crate::object;
use crate::registry::SYSTEM_PRIORITIES;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::TaskTracker;

/// Namespaces that are always there. Nodes' leases live in the last.
const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
/// History older than this, and up to twice as old, is compacted away.
const HISTORY: Duration = Duration::from_secs(300);
const RETRY: Duration = Duration::from_millis(500);

impl Api {
    /// Starts everything that runs until shutdown.
    pub(crate) fn start(self: &Arc<Self>, tasks: &TaskTracker) {
        for served in &self.served {
            self.follow(served, tasks);
        }
        self.run(tasks, self.clone().follow_definitions(tasks.clone()));
        let api = self.clone();
        self.run(tasks, async move {
            api.make_first_objects().await;
            api.keep_own_service().await;
        });
        let api = self.clone();
        self.run(tasks, async move { api.compact().await });
        let etcd = self.etcd.clone();
        self.run(tasks, async move { etcd.listen().await });
    }

    /// Keeps the cache of a kind up to date for as long as it is served.
    pub(super) fn follow(&self, served: &Arc<Served>, tasks: &TaskTracker) {
        let (etcd, served) = (self.etcd.clone(), served.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = served.over.cancelled() => {}
                () = served.cache.follow(&etcd) => {}
            }
        });
    }

    fn run(&self, tasks: &TaskTracker, work: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = work => {}
            }
        });
    }

    async fn make_first_objects(&self) {
        for name in NAMESPACES {
            let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}, "spec": {}});
            self.make_first(self.core("namespaces"), object).await;
        }
        for (name, value, description) in SYSTEM_PRIORITIES {
            let object = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
                "metadata": {"name": name}, "value": value, "description": description});
            self.make_first(self.priorities(), object).await;
        }
        for (plural, objects) in [("clusterroles", defaults::roles()), ("clusterrolebindings", defaults::bindings())] {
            let served = self.rights(plural);
            for wanted in &objects {
                while let Err(error) = self.ensure_default(served, wanted).await {
                    tracing::warn!(
                        plural, name = object::name(wanted), %error,
                        "cannot create a built-in Kubernetes object; retrying"
                    );
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
        self.make_own_service().await;
        self.bootstrapped.send_replace(true);
    }

    /// Creates the `kubernetes` Service and returns whether it exists. It has no endpoints: each node routes it to the API
    /// server that the node itself uses.
    async fn make_own_service(&self) -> bool {
        let address = self.services.hosts(0).next().map(|address| address.to_string());
        let service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"component": "apiserver"}},
            "spec": {"clusterIP": address, "ports": [{"name": "https", "port": 443}]}});
        let made = self.ensure(self.core("services"), &service).await;
        made.inspect_err(
            |error| tracing::warn!(%error, "cannot create the Service `kubernetes`; pods cannot reach the API"),
        )
        .is_ok()
    }

    /// Recreates the `kubernetes` Service, for example after `kubectl delete services --all`.
    async fn keep_own_service(&self) {
        let cache = &self.core("services").cache;
        let mut moved = cache.subscribe();
        loop {
            if cache.peek("default/kubernetes").is_none() && !self.make_own_service().await {
                tokio::time::sleep(RETRY * 10).await;
            } else if moved.changed().await.is_err() {
                return;
            }
        }
    }

    /// Ensures that a default role or binding exists, is complete, and is in the authorization cache.
    async fn ensure_default(&self, served: &Served, wanted: &Value) -> Result<(), ApiError> {
        let name = object::name(wanted);
        let edit = Edit { key: name.to_owned(), part: Part::Decided, manager: None, dry_run: false };
        match self.change(served, &edit, |there| Ok(defaults::completed(there, wanted))).await {
            Ok(_) => {}
            Err(ApiError::NotFound { .. }) => match self.insert(served, wanted.clone(), None, false).await {
                Ok(_) | Err(ApiError::AlreadyExists { .. }) => {}
                Err(error) => return Err(error),
            },
            Err(error) => return Err(error),
        }
        let mut moved = served.cache.subscribe();
        while served.cache.peek(name).is_none() && moved.changed().await.is_ok() {}
        Ok(())
    }

    async fn make_first(&self, served: &Served, object: Value) {
        while let Err(error) = self.ensure(served, &object).await {
            tracing::warn!(name = object::name(&object), %error, "cannot create a built-in Kubernetes object; retrying");
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn ensure(&self, served: &Served, object: &Value) -> Result<(), ApiError> {
        match self.load(served, &served.resource.key(object::namespace(object), object::name(object))).await {
            Err(ApiError::NotFound { .. }) => {}
            found => return found.map(drop),
        }
        match self.insert(served, object.clone(), None, false).await {
            Ok(_) | Err(ApiError::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Compacts to the revision of one interval ago. Several servers may do so: a revision already gone is no error.
    async fn compact(&self) {
        let mut before = None;
        loop {
            let now = self.served.iter().map(|served| served.cache.revision()).max().unwrap_or(0);
            if let Some(revision) = before.filter(|revision| *revision > 0 && now > *revision)
                && let Err(error) = self.etcd.compact(revision).await
            {
                tracing::debug!(%error, revision, "compaction failed");
            }
            before = Some(now);
            tokio::time::sleep(HISTORY).await;
        }
    }
}
