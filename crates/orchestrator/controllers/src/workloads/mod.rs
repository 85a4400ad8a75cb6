//! Controllers that create and remove pods, and the budgets that limit their eviction.
//!
//! - `deployments`: Deployments and ReplicaSets.
//! - `stateful`: StatefulSets.
//! - `job`, `cron_job`, `daemon_set`: Jobs, CronJobs and DaemonSets.
//! - `budget`: the status of PodDisruptionBudgets.

pub(crate) mod budget;
pub(crate) mod cron_job;
pub(crate) mod daemon_set;
pub(crate) mod deployments;
mod history;
pub(crate) mod job;
mod percent;
pub(crate) mod stateful;
