//! Leader election with a Lease.
//!
//! A leader that cannot renew steps down before another candidate may take over. This avoids duplicate work but is not
//! fencing: writes from a paused leader are rejected, where it matters, by their resource versions.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Heartbeat;

/// Lease duration in seconds. Another candidate may take over after this long without a renewal.
const LEASE_DURATION_S: i32 = 12;
/// A leader steps down after this long without a renewal.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// Interval between attempts, and the timeout of each.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// Leadership was lost.
#[derive(Debug, thiserror::Error)]
#[error("lost leadership: the Lease {0} could not be renewed; after a restart this process waits as a standby")]
pub struct Deposed(String);

/// One candidate.
pub struct Election {
    leases: Api<Lease>,
    namespace: String,
    name: String,
    candidate: String,
    heartbeat: Heartbeat,
    /// As the last attempt wrote it: a renewal need not read it.
    held: Option<Lease>,
}

impl Election {
    /// A candidate for the Lease `name` in `kube-system`. `candidate` must be unique among running processes. A restarted
    /// process with the same identity resumes leadership at once.
    #[must_use]
    pub fn new(client: Client, name: &str, candidate: &str) -> Self {
        Self::in_namespace(client, "kube-system", name, candidate)
    }

    /// Like [`Self::new`], for a Lease in another namespace.
    #[must_use]
    pub fn in_namespace(client: Client, namespace: &str, name: &str, candidate: &str) -> Self {
        Self {
            leases: Api::namespaced(client, namespace),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            candidate: candidate.to_owned(),
            heartbeat: Heartbeat::default(),
            held: None,
        }
    }

    /// Waits to become leader, then runs `work` while it leads.
    ///
    /// # Errors
    /// If leadership is lost. `work` is then dropped.
    pub async fn lead<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Deposed> {
        let mut renewed = self.until_held().await;
        tracing::info!(lease = self.name, "acquired the lease; this process is now the leader");
        let mut work = std::pin::pin!(work);
        loop {
            let renewal = async {
                sleep(RETRY_PERIOD).await;
                self.until_held().await
            };
            tokio::select! {
                biased;
                () = sleep_until(renewed + RENEW_DEADLINE) => break,
                at = renewal => renewed = at,
                done = &mut work => return Ok(done),
            }
        }
        Err(Deposed(format!("{}/{}", self.namespace, self.name)))
    }

    /// Releases the Lease so that another candidate can take over at once. Best effort, with a short timeout.
    pub async fn resign(self) {
        let release = async {
            let mut lease = self.leases.get(&self.name).await.ok()?;
            lease.spec.as_mut()?.holder_identity.take_if(|holder| *holder == self.candidate)?;
            self.leases.replace(&self.name, &PostParams::default(), &lease).await.ok()
        };
        let _ = timeout(RETRY_PERIOD, release).await;
    }

    /// Waits to acquire the Lease. Returns the start time of the successful attempt.
    async fn until_held(&mut self) -> Instant {
        loop {
            let began = Instant::now();
            match timeout(RETRY_PERIOD, self.attempt()).await {
                Ok(Ok(true)) => return began,
                Ok(Err(error)) => tracing::debug!(%error, lease = self.name, "cannot acquire the lease; retrying"),
                Ok(Ok(false)) | Err(_) => {}
            }
            sleep_until(began + RETRY_PERIOD).await;
        }
    }

    /// If two candidates find the Lease free, the second write fails on its resource version.
    async fn attempt(&mut self) -> Result<bool, kube::Error> {
        let mut lease = match self.held.take() {
            Some(held) => held,
            None => self.leases.get_opt(&self.name).await?.unwrap_or_default(),
        };
        let run_out = self.heartbeat.left(Some(&lease), Instant::now().into_std()).is_zero();
        if !claim(&mut lease, &self.candidate, run_out, Timestamp::now()) {
            return Ok(false);
        }
        self.held = Some(match lease.metadata.name.replace(self.name.clone()) {
            Some(_) => self.leases.replace(&self.name, &PostParams::default(), &lease).await?,
            None => self.leases.create(&PostParams::default(), &lease).await?,
        });
        Ok(true)
    }
}

/// Writes the candidate into a Lease that is its own, free or expired. Returns whether it did.
fn claim(lease: &mut Lease, candidate: &str, run_out: bool, now: Timestamp) -> bool {
    let spec = lease.spec.get_or_insert_default();
    let holder = spec.holder_identity.as_deref().unwrap_or_default();
    if holder != candidate {
        if !holder.is_empty() && !run_out {
            return false;
        }
        spec.holder_identity = Some(candidate.to_owned());
        spec.acquire_time = Some(MicroTime(now));
        spec.lease_transitions = Some(spec.lease_transitions.map_or(0, |count| count.saturating_add(1)));
    }
    spec.renew_time = Some(MicroTime(now));
    spec.lease_duration_seconds = Some(LEASE_DURATION_S);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_changes_hands_only_when_it_has_run_out() {
        let mut lease = Lease::default();
        let turns = [("a", false), ("b", false), ("a", false), ("b", true), ("a", false)];
        let held = turns.map(|(candidate, run_out)| claim(&mut lease, candidate, run_out, Timestamp::UNIX_EPOCH));
        assert_eq!(held, [true, false, true, true, false]);
        assert_eq!(lease.spec.unwrap().lease_transitions, Some(1));
    }
}
