//! The keys of the work queue, and the trait that maps a changed object to the keys to reconcile.

use crate::base::cache::Cache;

/// Identifies an object to reconcile.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// A claim: namespace and name.
    Claim(String, String),
    /// A persistent volume.
    Volume(String),
    /// A volume attachment.
    Attachment(String),
    /// A node: its attachments and its health.
    Node(String),
    /// A pod: namespace and name.
    Pod(String, String),
    /// A namespace.
    Namespace(String),
    /// A ReplicaSet: namespace and name.
    ReplicaSet(String, String),
    /// A Deployment: namespace and name.
    Deployment(String, String),
    /// A Service, for its EndpointSlices: namespace and name.
    Service(String, String),
    /// Every Service of type LoadBalancer, for its address.
    Balancers,
    /// A snapshot: namespace and name.
    Snapshot(String, String),
    /// A snapshot's content.
    Content(String),
    /// A job: namespace and name.
    Job(String, String),
    /// A cron job: namespace and name.
    CronJob(String, String),
    /// A daemon set: namespace and name.
    DaemonSet(String, String),
    /// A StatefulSet: namespace and name.
    StatefulSet(String, String),
    /// A PodDisruptionBudget: namespace and name.
    Budget(String, String),
}

impl Key {
    /// What kind of object it names.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Claim(..) => "claim",
            Self::Volume(_) => "volume",
            Self::Attachment(_) => "attachment",
            Self::Node(_) => "node",
            Self::Pod(..) => "pod",
            Self::Namespace(_) => "namespace",
            Self::ReplicaSet(..) => "replicaset",
            Self::Deployment(..) => "deployment",
            Self::Service(..) => "service",
            Self::Balancers => "load balancers",
            Self::Snapshot(..) => "snapshot",
            Self::Content(_) => "snapshot content",
            Self::Job(..) => "job",
            Self::CronJob(..) => "cronjob",
            Self::DaemonSet(..) => "daemonset",
            Self::StatefulSet(..) => "statefulset",
            Self::Budget(..) => "poddisruptionbudget",
        }
    }
}

/// Maps changes of one kind of object to work queue keys.
pub(crate) trait Routed {
    /// The keys to reconcile when this object is created, changed or deleted.
    fn concerns(&self, cache: &Cache) -> Vec<Key>;

    /// Every key that may depend on this kind. These are reconciled after a gap in the watch.
    fn all(cache: &Cache) -> Vec<Key>;
}
