//! Controllers that create and remove pods, and the budgets that limit their eviction.
//!
//! - `deployments`: Deployments and ReplicaSets keep as many pods as they ask for, of the template that they have now.
//! - `stateful`: StatefulSets keep pods with names and claims of their own, and the history of their templates.
//! - `job`, `cron_job`, `daemon_set`: pods until enough have succeeded, at each time of a schedule, on each node.
//! - `budget`: PodDisruptionBudgets say how many pods may be evicted now.

pub(crate) mod budget;
pub(crate) mod cron_job;
pub(crate) mod daemon_set;
pub(crate) mod deployments;
mod history;
pub(crate) mod job;
mod percent;
pub(crate) mod stateful;
