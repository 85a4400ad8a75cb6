//! Why a host upgrade was refused or stopped, with the way to continue.

use std::path::PathBuf;

use cairn_meta_client::MetaError;
use cairn_types::ClusterVersion;

use crate::state::StateError;

const CONTINUE: &str =
    "repeat this command to continue, or roll back with `cairn upgrade host --binary PREVIOUS_BINARY`";

/// Why a host upgrade did not finish.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// The new binary cannot be used.
    #[error("cannot use {0} as the new binary: {1}; name a cairn executable with --binary")]
    Binary(PathBuf, String),
    /// A rollback after finalize.
    #[error(
        "{binary} supports cluster versions up to {supported}, and the cluster is at version {cluster}; there is no \
         rollback after `cairn upgrade finalize`, so use a release that supports version {cluster}"
    )]
    TooOld {
        /// The rejected binary.
        binary: PathBuf,
        /// The newest version that it supports.
        supported: ClusterVersion,
        /// The cluster's version.
        cluster: ClusterVersion,
    },
    /// A rollback during finalize.
    #[error(
        "{0} does not support cluster version {1}, and a finalize to that version has started; run `cairn upgrade \
         finalize --abort` first"
    )]
    Finalizing(PathBuf, ClusterVersion),
    /// There is nothing to restart.
    #[error("the cluster does not run on this host; `cairn up` with the new binary starts it")]
    NotRunning,
    /// Another host is upgrading.
    #[error(
        "{holder} holds the upgrade lease, and only one host restarts at a time; wait until that command ends (if it \
         was killed, the lease expires within {ttl} s)",
        ttl = super::lease::TTL_S
    )]
    LeaseHeld {
        /// Host and process id.
        holder: String,
    },
    /// No member granted the lease.
    #[error("cannot take the upgrade lease: {0}; `cairn meta ls` shows the metadata members")]
    Lease(String),
    /// The restart is unsafe now, and can become safe.
    #[error("{cause}; {remedy}, then repeat this command")]
    Unsafe {
        /// What would happen.
        cause: String,
        /// What makes it safe.
        remedy: String,
    },
    /// The cluster has too little redundancy for any restart.
    #[error("{0}; this cluster has no redundancy to avoid that, so pass --allow-downtime to accept the pause")]
    NeedsDowntime(String),
    /// The new supervisor did not start.
    #[error(
        "the supervisor did not start: {0}; the daemons keep serving, but none is restarted if it exits; {CONTINUE}"
    )]
    Supervisor(String),
    /// A daemon keeps exiting.
    #[error(
        "{name} does not start: {error} (see {log}); no further daemon was restarted; fix the cause and {CONTINUE}"
    )]
    Exits {
        /// The role.
        name: String,
        /// Its last error.
        error: String,
        /// Its log.
        log: PathBuf,
    },
    /// A daemon runs and is not ready.
    #[error("{name} is not ready after {seconds} s: {why} (see {log}); no further daemon was restarted; {CONTINUE}")]
    TimedOut {
        /// The role.
        name: String,
        /// The timeout.
        seconds: u64,
        /// What is missing, and its last error.
        why: String,
        /// Its log.
        log: PathBuf,
    },
    /// The state file cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// The metadata service does not answer.
    #[error(transparent)]
    Meta(#[from] MetaError),
}
