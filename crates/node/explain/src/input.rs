//! The input of a diagnosis: each layer's reply, or why it gave none.

use std::collections::BTreeMap;
use std::fmt;

use cairn_proto::attach::Exported;
use cairn_proto::meta::{HealthReply, Node, PgScrub, PoolStatus, Snapshot, Volume};
use cairn_types::map::ClusterMap;
use serde_json::Value;

use crate::object::text;

/// A layer's reply, or a sentence that says why there is none.
pub type Fetched<T> = Result<T, String>;

/// The object to explain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A PersistentVolumeClaim.
    Claim {
        /// The claim's namespace.
        namespace: String,
        /// The claim's name.
        name: String,
    },
    /// A pod.
    Pod {
        /// The pod's namespace.
        namespace: String,
        /// The pod's name.
        name: String,
    },
    /// A PersistentVolume, or a Cairn volume that has none.
    Volume {
        /// The name of either.
        name: String,
    },
    /// A node.
    Node {
        /// The node's name in Kubernetes.
        name: String,
    },
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim { namespace, name } => write!(f, "claim {namespace}/{name}"),
            Self::Pod { namespace, name } => write!(f, "pod {namespace}/{name}"),
            Self::Volume { name } => write!(f, "volume {name}"),
            Self::Node { name } => write!(f, "node {name}"),
        }
    }
}

/// The kinds of API objects that chains are made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// StorageClass.
    Class,
    /// PersistentVolumeClaim.
    Claim,
    /// PersistentVolume.
    Volume,
    /// VolumeAttachment.
    Attachment,
    /// Node.
    Node,
    /// CSINode.
    CsiNode,
    /// Pod.
    Pod,
    /// Event.
    Event,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 8] =
        [Self::Class, Self::Claim, Self::Volume, Self::Attachment, Self::Node, Self::CsiNode, Self::Pod, Self::Event];

    /// The kind's plural resource name in the API.
    #[must_use]
    pub fn plural(self) -> &'static str {
        match self {
            Self::Class => "storageclasses",
            Self::Claim => "persistentvolumeclaims",
            Self::Volume => "persistentvolumes",
            Self::Attachment => "volumeattachments",
            Self::Node => "nodes",
            Self::CsiNode => "csinodes",
            Self::Pod => "pods",
            Self::Event => "events",
        }
    }
}

/// The API objects that relate to the subject.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    found: BTreeMap<Kind, Vec<Value>>,
    silent: BTreeMap<Kind, String>,
}

impl Objects {
    /// Adds a reply. Replies for the same kind accumulate.
    pub fn add_reply(&mut self, kind: Kind, answer: Fetched<Vec<Value>>) {
        match answer {
            Ok(more) => self.found.entry(kind).or_default().extend(more),
            Err(why) => drop(self.silent.insert(kind, why)),
        }
    }

    /// The result when the API server is unreachable.
    #[must_use]
    pub fn unavailable(why: &str) -> Self {
        let silent = Kind::ALL.map(|kind| (kind, why.to_owned())).into();
        Self { found: BTreeMap::new(), silent }
    }

    /// All fetched objects of a kind.
    #[must_use]
    pub fn of(&self, kind: Kind) -> &[Value] {
        self.found.get(&kind).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether a request for this kind failed, so that a missing object may still exist.
    #[must_use]
    pub fn is_silent(&self, kind: Kind) -> bool {
        self.silent.contains_key(&kind)
    }

    /// Finds a cluster-scoped object.
    #[must_use]
    pub fn named(&self, kind: Kind, name: &str) -> Option<&Value> {
        self.of(kind).iter().find(|object| text(object, "/metadata/name") == name)
    }

    /// Finds a namespaced object.
    #[must_use]
    pub fn within(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Value> {
        let is_it = |object: &&Value| {
            text(object, "/metadata/name") == name && text(object, "/metadata/namespace") == namespace
        };
        self.of(kind).iter().find(is_it)
    }

    /// The newest event about an object for one of these reasons.
    pub(crate) fn newest(&self, about: &Value, reasons: &[&str]) -> Option<&Value> {
        let uid = text(about, "/metadata/uid");
        let is_meant =
            |event: &&Value| text(event, "/involvedObject/uid") == uid && reasons.contains(&text(event, "/reason"));
        self.of(Kind::Event).iter().filter(is_meant).max_by(|one, other| time(one).cmp(time(other)))
    }

    /// Each request error, and the kinds that it affects.
    pub(crate) fn errors(&self) -> BTreeMap<&str, Vec<&'static str>> {
        let mut errors: BTreeMap<&str, Vec<&'static str>> = BTreeMap::new();
        for (kind, why) in &self.silent {
            errors.entry(why).or_default().push(kind.plural());
        }
        errors
    }
}

/// When an event was seen last, by whichever field its writer uses. All are RFC 3339 in UTC, which sorts as text.
fn time(event: &Value) -> &str {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"];
    fields.into_iter().map(|field| text(event, field)).find(|time| !time.is_empty()).unwrap_or_default()
}

/// The state read from the metadata service.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    /// OSDs, pools, placement groups.
    pub map: ClusterMap,
    /// The health checks.
    pub health: HealthReply,
    /// All pools with their usage.
    pub pools: Vec<PoolStatus>,
    /// The nodes that can attach volumes.
    pub nodes: Vec<Node>,
    /// The scrub results.
    pub scrubs: Vec<PgScrub>,
    /// The volumes that relate to the subject, including trashed ones.
    pub volumes: Vec<Volume>,
    /// Their snapshots.
    pub snapshots: Vec<Snapshot>,
}

/// The exports of this host's attach daemon.
#[derive(Clone, Debug, Default)]
pub struct LocalExports {
    /// This host's node name in Cairn.
    pub node: String,
    /// The exported devices.
    pub exports: Vec<Exported>,
}

/// All input of a diagnosis.
#[derive(Clone, Debug)]
pub struct Input {
    /// The object to explain.
    pub subject: Subject,
    /// The name of Cairn's CSI driver.
    pub driver: String,
    /// The `cairn up` command that starts a host's daemons; `None` if Kubernetes runs them.
    pub up: Option<String>,
    /// The API server's objects.
    pub objects: Objects,
    /// The metadata service's state; `None` if the subject does not depend on it.
    pub storage: Option<Fetched<Storage>>,
    /// `None`: no volume is attached by this host.
    pub here: Option<LocalExports>,
}

impl Input {
    /// The metadata service's state, if it answered.
    pub(crate) fn metadata(&self) -> Option<&Storage> {
        self.storage.as_ref()?.as_ref().ok()
    }
}
