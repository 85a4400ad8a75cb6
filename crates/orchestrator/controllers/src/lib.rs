//! The controllers: they watch what users ask for and bring it about.
//!
//! - `claim` and `volume`: PersistentVolumeClaims are bound to PersistentVolumes, made by CSI `CreateVolume` or by an admin
//!   beforehand; grown, released, deleted.
//! - `snapshot`: VolumeSnapshots are taken by CSI `CreateSnapshot` and deleted as they say.
//! - `group`: VolumeGroupSnapshots, of several claims at one moment.
//! - `ephemeral`: a pod's ephemeral volumes get their claims.
//! - `attach`: VolumeAttachments follow pods and nodes, CSI `ControllerPublishVolume` follows VolumeAttachments.
//! - `workload`: Deployments and ReplicaSets keep as many pods as they ask for, of the template that they have now.
//! - `stateful`: StatefulSets keep pods with names and claims of their own, and the history of their templates.
//! - `job`, `cron_job`, `daemon_set`: pods until enough have succeeded, at each time of a schedule, on each node.
//! - `endpoints`: EndpointSlices follow the pods that Services select.
//! - `budget`: PodDisruptionBudgets say how many pods may be evicted now.
//! - `balance`: Services of type LoadBalancer get addresses, and nodes that answer for them.
//! - `node`, `pod`, `namespace`: nodes that fell silent, pods whose node is gone, namespaces that are to be emptied.
//! - `accounts`: every namespace has a service account, and the authority that its pods trust.
//! - `evict`: pods that their node's taints drive out leave it, and others take their place.
//! - `garbage`: what names an owner goes after its last owner.
//! - `quota`: ResourceQuotas know what their namespaces use.
//!
//! Each has a pure half that decides from a picture of the world what the next step is, and a half that takes it. All of
//! it is level-triggered: a step is decided from what is, not from what happened, so that a restart, a lost event or a
//! repeated one changes nothing. Storage is known only as a CSI driver behind a socket.

#![forbid(unsafe_code)]

mod access;
mod accounts;
mod attach;
mod balance;
mod budget;
mod children;
mod claim;
mod cron_job;
mod csi;
mod daemon_set;
mod dispatch;
mod endpoints;
mod ephemeral;
mod evict;
mod garbage;
mod group;
mod history;
mod job;
mod key;
mod matching;
mod namespace;
mod node;
mod owned;
mod percent;
mod pod;
mod quantity;
mod queue;
mod quota;
mod reconcile;
mod route;
mod run;
mod selector;
mod snapshot;
mod stateful;
mod volume;
mod watch;
mod workload;
mod world;

pub use balance::pool::Pool;
pub use run::{Config, Error, run};
