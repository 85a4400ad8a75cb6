//! What is known when a chain is made: what each layer said, or why it said nothing.

use std::collections::BTreeMap;
use std::fmt;

use cairn_proto::attach::Exported;
use cairn_proto::meta::{HealthReply, Node, PgScrub, PoolStatus, Snapshot, Volume};
use cairn_types::map::ClusterMap;
use serde_json::Value;

use crate::object::text;

/// What a layer said, or one sentence that says why it did not.
pub type Said<T> = Result<T, String>;

/// What is asked about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A PersistentVolumeClaim.
    Claim {
        /// Where it is.
        namespace: String,
        /// What it is called there.
        name: String,
    },
    /// A pod.
    Pod {
        /// Where it is.
        namespace: String,
        /// What it is called there.
        name: String,
    },
    /// A PersistentVolume, or a volume of the storage that has none.
    Volume {
        /// Of either.
        name: String,
    },
    /// A node.
    Node {
        /// As Kubernetes calls it.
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
    /// All of them.
    pub const ALL: [Self; 8] =
        [Self::Class, Self::Claim, Self::Volume, Self::Attachment, Self::Node, Self::CsiNode, Self::Pod, Self::Event];

    /// As the API names several of them.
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

/// What the API server said: the objects that have to do with the subject.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    found: BTreeMap<Kind, Vec<Value>>,
    silent: BTreeMap<Kind, String>,
}

impl Objects {
    /// Takes an answer in; several about one kind add up.
    pub fn hear(&mut self, kind: Kind, answer: Said<Vec<Value>>) {
        match answer {
            Ok(more) => self.found.entry(kind).or_default().extend(more),
            Err(why) => drop(self.silent.insert(kind, why)),
        }
    }

    /// What is known when the server says nothing at all.
    #[must_use]
    pub fn unheard(why: &str) -> Self {
        let silent = Kind::ALL.map(|kind| (kind, why.to_owned())).into();
        Self { found: BTreeMap::new(), silent }
    }

    /// Every object of a kind that was heard of.
    #[must_use]
    pub fn of(&self, kind: Kind) -> &[Value] {
        self.found.get(&kind).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether the server did not say everything about a kind: what is missing may be there.
    #[must_use]
    pub fn is_silent(&self, kind: Kind) -> bool {
        self.silent.contains_key(&kind)
    }

    /// An object that belongs to no namespace.
    #[must_use]
    pub fn named(&self, kind: Kind, name: &str) -> Option<&Value> {
        self.of(kind).iter().find(|object| text(object, "/metadata/name") == name)
    }

    /// An object of a namespace.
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

    /// Why something was not said, and about which kinds.
    pub(crate) fn silences(&self) -> BTreeMap<&str, Vec<&'static str>> {
        let mut silences: BTreeMap<&str, Vec<&'static str>> = BTreeMap::new();
        for (kind, why) in &self.silent {
            silences.entry(why).or_default().push(kind.plural());
        }
        silences
    }
}

/// When an event was seen last, by whichever field its writer uses. All are RFC 3339 in UTC, which sorts as text.
fn time(event: &Value) -> &str {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"];
    fields.into_iter().map(|field| text(event, field)).find(|time| !time.is_empty()).unwrap_or_default()
}

/// What the metadata service said.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    /// OSDs, pools, placement groups.
    pub map: ClusterMap,
    /// All checks.
    pub health: HealthReply,
    /// All pools with their use.
    pub pools: Vec<PoolStatus>,
    /// Who can attach volumes.
    pub nodes: Vec<Node>,
    /// What scrubs found.
    pub scrubs: Vec<PgScrub>,
    /// The volumes that have to do with the subject; those in the trash too.
    pub volumes: Vec<Volume>,
    /// Their snapshots.
    pub snapshots: Vec<Snapshot>,
}

/// What the attach daemon of this host has.
#[derive(Clone, Debug, Default)]
pub struct Here {
    /// What the storage calls this host.
    pub node: String,
    /// The devices.
    pub exports: Vec<Exported>,
}

/// Everything that a chain is made of.
#[derive(Clone, Debug)]
pub struct Facts {
    /// What is asked about.
    pub subject: Subject,
    /// The name of the storage's CSI driver.
    pub driver: String,
    /// The command that starts a host's part of the cluster, where `cairn up` runs its processes; `None`: Kubernetes does.
    pub up: Option<String>,
    /// What the API server said.
    pub objects: Objects,
    /// What the metadata service said; `None`: the subject has nothing to do with it.
    pub storage: Option<Said<Storage>>,
    /// `None`: no volume is attached by this host.
    pub here: Option<Here>,
}

impl Facts {
    /// What the metadata service said, if it did.
    pub(crate) fn metadata(&self) -> Option<&Storage> {
        self.storage.as_ref()?.as_ref().ok()
    }
}
