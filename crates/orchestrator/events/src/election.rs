//! Of several processes that do the same work one leads: the holder of a Lease.
//!
//! A leader that cannot renew gives up before anybody else may take over. That spares the cluster double work; it is no fence.
//! What a paused leader still sends is stopped, where it matters, by the revisions that its writes name.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Heartbeat;

/// Others take over from a leader that has not renewed for so many seconds.
const TERM_S: i32 = 12;
/// A leader gives up that has not renewed for so long.
const DEADLINE: Duration = Duration::from_secs(10);
/// Between two attempts, and what each may take.
const BEAT: Duration = Duration::from_secs(2);

/// Somebody else may lead by now.
#[derive(Debug, thiserror::Error)]
#[error("the Lease {0} could not be renewed, so another may lead now; started again, this process stands by")]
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
    /// For the Lease of this name in `kube-system`. No two living processes are the same `candidate`; a successor of that name
    /// leads on at once.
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

    /// Waits for its turn, then does `work` for as long as it leads.
    ///
    /// # Errors
    /// When it leads no more; `work` is dropped where it stands.
    pub async fn lead<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Deposed> {
        let mut renewed = self.until_held().await;
        tracing::info!(lease = self.name, "leading");
        let mut work = std::pin::pin!(work);
        loop {
            let renewal = async {
                sleep(BEAT).await;
                self.until_held().await
            };
            tokio::select! {
                biased;
                () = sleep_until(renewed + DEADLINE) => break,
                at = renewal => renewed = at,
                done = &mut work => return Ok(done),
            }
        }
        Err(Deposed(format!("{}/{}", self.namespace, self.name)))
    }

    /// Lets another take over without waiting for the term to end, if that can be said in a moment.
    pub async fn resign(self) {
        let release = async {
            let mut lease = self.leases.get(&self.name).await.ok()?;
            lease.spec.as_mut()?.holder_identity.take_if(|holder| *holder == self.candidate)?;
            self.leases.replace(&self.name, &PostParams::default(), &lease).await.ok()
        };
        let _ = timeout(BEAT, release).await;
    }

    /// When the attempt began that succeeded.
    async fn until_held(&mut self) -> Instant {
        loop {
            let began = Instant::now();
            match timeout(BEAT, self.attempt()).await {
                Ok(Ok(true)) => return began,
                Ok(Err(error)) => tracing::debug!(%error, lease = self.name, "it is tried again"),
                Ok(Ok(false)) | Err(_) => {}
            }
            sleep_until(began + BEAT).await;
        }
    }

    /// Of two that find the Lease free, the second one's write is refused: it names the revision that was read.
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

/// Writes the candidate into a Lease that is its own, nobody's, or has run out. Whether it did.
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
    spec.lease_duration_seconds = Some(TERM_S);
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
