//! The verbs: from a parsed request to an answer, over the registry and the store.
//!
//! One `Api` serves every kind; what differs between kinds is in the registry's table.

mod account;
mod allowance;
mod authorize;
mod bootstrap;
mod catch_up;
mod change;
mod create;
mod definitions;
mod delete;
mod discovery;
mod evict;
mod grant;
mod list;
mod openapi;
mod proxy;
mod review;
mod route;
mod scale;
mod special;
mod swagger;
mod usage;
mod view;
mod watch;

use crate::Error;
use crate::access::Policy;
use crate::access::token::TokenKey;
use crate::error::ApiError;
use crate::http::identity::User;
use crate::http::target::Query;
use crate::owners::Manager;
use crate::registry::{AdmissionInputs, Gate, Resource, TABLE};
use crate::store::Stored;
use crate::store::cache::Cache;
use crate::store::etcd::{Etcd, ExtraKey, StoreError};
use crate::subnet::Subnet;
use bytes::Bytes;
use http::HeaderMap;
use list::Selection;
use proxy::AgentClient;
pub(crate) use route::ApiHandler;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;

/// Requests worked on at once, watches and streams not counted.
const IN_FLIGHT: usize = 400;
/// Objects put under one lease share its end; a new lease is taken this often.
const LEASE_SHARED_SECONDS: i64 = 60;
/// Written with each Service. Of two concurrent address allocations, the later one conflicts on this key and retries.
const ADDRESS_ALLOCATION_KEY: &str = "/turns/service-addresses";

/// A served kind and its watch cache.
pub(crate) struct Served {
    pub(crate) resource: &'static Resource,
    pub(crate) cache: Cache,
    /// Cancelled when the kind is no longer served, which ends its watches.
    over: CancellationToken,
}

impl Served {
    fn new(resource: &'static Resource, over: CancellationToken) -> Served {
        Served { resource, cache: Cache::new(resource), over }
    }

    /// Waits until its objects have been loaded.
    async fn ready(&self) -> Result<(), ApiError> {
        tokio::select! {
            biased;
            () = self.cache.ready() => Ok(()),
            () = self.over.cancelled() => Err(ApiError::NoSuchPath),
        }
    }
}

/// Where the caches of the four kinds of roles and bindings stood.
type PolicyRevisions = [(u64, u64); 4];

/// The API server's shared state.
pub(crate) struct Api {
    etcd: Arc<Etcd>,
    /// The kinds of the table.
    served: Vec<Arc<Served>>,
    /// The custom resource kinds; `None` until the definitions have been read.
    defined: RwLock<Option<Vec<Arc<Served>>>>,
    /// The revision of the definitions that they were made from.
    defined_at: tokio::sync::watch::Sender<i64>,
    agent: Option<AgentClient>,
    services: Subnet,
    tokens: TokenKey,
    /// What the roles and bindings say, with the marks of the caches that it was made from.
    policy: std::sync::Mutex<Option<(PolicyRevisions, Arc<Policy>)>>,
    bootstrapped: tokio::sync::watch::Sender<bool>,
    in_flight: Semaphore,
    leases: Mutex<BTreeMap<i64, (tokio::time::Instant, i64)>>,
    shutdown: CancellationToken,
}

/// One request, apart from what it is about.
pub(crate) struct Call {
    pub(crate) user: User,
    pub(crate) headers: HeaderMap,
    pub(crate) query: Query,
    pub(crate) body: Bytes,
}

impl Call {
    fn header(&self, name: http::header::HeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn media_type(&self) -> &str {
        crate::http::body::media_type(&self.headers)
    }

    fn dry_run(&self) -> Result<bool, ApiError> {
        match self.query.one("dryRun") {
            None => Ok(false),
            Some("All") => Ok(true),
            Some(other) => {
                Err(ApiError::BadRequest(format!("dryRun: Unsupported value: {other:?}: supported values: \"All\"")))
            }
        }
    }

    fn manager(&self, resource: &Resource, subresource: &'static str) -> Manager {
        let name = Manager::name_from(self.query.one("fieldManager"), self.header(http::header::USER_AGENT));
        Manager { name, api_version: resource.api_version(), subresource }
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> ApiError {
        match error {
            StoreError::Compacted => ApiError::Expired(
                "The provided resource version is too old: its history has been compacted.".to_owned(),
            ),
            StoreError::TooLarge => ApiError::TooLarge(error.to_string()),
            StoreError::Future => ApiError::TooLargeResourceVersion { asked: 0, current: 0 },
            StoreError::Unavailable(_) => ApiError::Unavailable(error.to_string()),
        }
    }
}

impl Api {
    pub(crate) fn new(
        etcd: Etcd,
        agent: Option<AgentClient>,
        tokens: TokenKey,
        services: Subnet,
        shutdown: CancellationToken,
    ) -> Api {
        let served = TABLE.iter().map(|resource| Arc::new(Served::new(resource, shutdown.clone()))).collect();
        Api {
            etcd: Arc::new(etcd),
            served,
            defined: RwLock::default(),
            defined_at: tokio::sync::watch::Sender::new(0),
            agent,
            services,
            tokens,
            policy: std::sync::Mutex::default(),
            bootstrapped: tokio::sync::watch::Sender::new(false),
            in_flight: Semaphore::new(IN_FLIGHT),
            leases: Mutex::default(),
            shutdown,
        }
    }

    fn served(&self, group: &str, version: &str, plural: &str) -> Option<&Served> {
        self.served.iter().find(|served| served.resource.is(group, version, plural)).map(Arc::as_ref)
    }

    /// The kind that a path names: one of the table, or of a definition.
    fn named(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Served>> {
        let defined = self.defined.read().unwrap_or_else(PoisonError::into_inner);
        let mut all = self.served.iter().chain(defined.iter().flatten());
        all.find(|served| served.resource.is(group, version, plural)).cloned()
    }

    fn core(&self, plural: &str) -> &Served {
        self.served("", "v1", plural).expect("the table has the core kinds that the server itself needs")
    }

    fn priorities(&self) -> &Served {
        self.served("scheduling.k8s.io", "v1", "priorityclasses").expect("pods are served with priority classes")
    }

    /// A kind of roles or bindings.
    fn rights(&self, plural: &str) -> &Served {
        self.served(crate::access::GROUP, "v1", plural).expect("the table has the kinds that rights are made of")
    }

    fn definitions(&self) -> &Served {
        let found = self.served("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        found.expect("the table has the kind that makes others")
    }

    /// Whether every kind of the table is loaded, those of definitions are served, and the first objects are there.
    pub(crate) fn is_ready(&self) -> bool {
        *self.bootstrapped.borrow()
            && self.served.iter().all(|served| served.cache.is_ready())
            && self.defined.read().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// The newest object under `key`.
    async fn load(&self, served: &Served, key: &str) -> Result<Arc<Stored>, ApiError> {
        let (kv, _) = self.etcd.get(&format!("{}{key}", served.resource.prefix())).await?;
        match kv {
            Some(kv) => served.cache.resolve(&kv),
            None => {
                Err(ApiError::NotFound { subject: served.resource.subject(key.rsplit('/').next().unwrap_or_default()) })
            }
        }
    }

    /// Reads the objects that a kind's admission depends on. They must be current: a class may have just been created.
    async fn facts(&self, gate: Gate, object: &Value) -> Result<AdmissionInputs, ApiError> {
        match gate {
            Gate::None => Ok(AdmissionInputs::default()),
            Gate::Claim => {
                let classes =
                    self.served("storage.k8s.io", "v1", "storageclasses").expect("claims are served with classes");
                let listed = self.newest(classes, &Selection::everything()).await?;
                Ok(AdmissionInputs {
                    classes: listed.items.iter().map(|stored| stored.object()).collect(),
                    ..AdmissionInputs::default()
                })
            }
            Gate::Priority => {
                Ok(AdmissionInputs { priorities: self.every_priority().await?, ..AdmissionInputs::default() })
            }
            Gate::Pod => {
                let namespace = Some(crate::object::namespace(object).to_owned());
                let here = Selection { namespace, ..Selection::everything() };
                let listed = self.newest(self.core("serviceaccounts"), &here).await?;
                let accounts = listed.items.iter().map(|stored| stored.object()).collect();
                Ok(AdmissionInputs { accounts, priorities: self.every_priority().await?, ..AdmissionInputs::default() })
            }
            Gate::Service => {
                let listed = self.newest(self.core("services"), &Selection::everything()).await?;
                let services = listed.items.iter().map(|stored| stored.object()).collect();
                let seed = uuid::Uuid::new_v4().as_u64_pair().1;
                Ok(AdmissionInputs { services, network: self.services, seed, ..AdmissionInputs::default() })
            }
        }
    }

    async fn every_priority(&self) -> Result<Vec<Value>, ApiError> {
        let listed = self.newest(self.priorities(), &Selection::everything()).await?;
        Ok(listed.items.iter().map(|stored| stored.object()).collect())
    }

    /// The key that serializes address allocation, for kinds that allocate. Must be read before the admission inputs.
    async fn allocation_guard(&self, gate: Gate) -> Result<Vec<ExtraKey>, ApiError> {
        if gate != Gate::Service {
            return Ok(Vec::new());
        }
        let (last, _) = self.etcd.get(ADDRESS_ALLOCATION_KEY).await?;
        let seen = last.map_or(0, |last| last.mod_revision);
        // Only the key's revision matters.
        Ok(vec![ExtraKey { key: ADDRESS_ALLOCATION_KEY.to_owned(), seen, value: Some(Bytes::from_static(b"taken")) }])
    }

    /// The etcd lease for an object with a TTL; 0 for other objects.
    async fn lease(&self, resource: &Resource) -> Result<i64, ApiError> {
        let Some(ttl) = resource.ttl else { return Ok(0) };
        let mut leases = self.leases.lock().await;
        let now = tokio::time::Instant::now();
        if let Some((until, id)) = leases.get(&ttl)
            && *until > now
        {
            return Ok(*id);
        }
        let id = self.etcd.grant(ttl + LEASE_SHARED_SECONDS).await?;
        leases.insert(ttl, (now + std::time::Duration::from_secs(LEASE_SHARED_SECONDS.unsigned_abs()), id));
        Ok(id)
    }
}

/// The client for node agents, if its certificates are configured.
pub(crate) fn agent_client(files: Option<&crate::TlsFiles>) -> Result<Option<AgentClient>, Error> {
    files.map(AgentClient::new).transpose()
}
