//! Decides when a member exports the cluster's metrics: only while a quorum confirms that it leads. A scrape computes them,
//! and all scrapes of the next 15 s share the result.

use std::sync::Arc;
use std::time::Duration;

use cairn_meta_core::summary;
use cairn_metrics::Gauges;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::render::{self, ROLE, VolumeSeries};
use crate::clock;
use crate::gateway::CallError;
use crate::services::meta::MetaService;

/// The health checks occupy the apply thread, so they run at most this often for metrics.
const MAX_AGE: Duration = Duration::from_secs(15);
/// The most volumes that have series. Each has up to three.
const MAX_VOLUMES: usize = 10_000;

struct Cached {
    began: Instant,
    /// Another member may have exported newer metrics since an earlier term.
    term: u64,
    text: String,
}

type Cache = Arc<Mutex<Option<Cached>>>;

/// Adds the cluster's metrics to this process's page, if it has one.
pub(crate) fn export(service: &Arc<MetaService>) {
    let Some(page) = cairn_metrics::installed() else { return };
    let (service, cache) = (Arc::downgrade(service), Cache::default());
    page.add_source(move |limit| {
        let (service, cache) = (service.upgrade(), Arc::clone(&cache));
        async move {
            let Some(service) = service else { return String::new() };
            timeout(limit, current(service, cache)).await.ok().flatten().unwrap_or_default()
        }
    });
}

async fn current(service: Arc<MetaService>, cache: Cache) -> Option<String> {
    let gateway = service.gateway.clone();
    let leading_term = || Some(gateway.leadership()).filter(|now| now.surely).map(|now| now.role.term);
    let term = leading_term()?;
    // A leader that is cut off or was paused still believes that it leads. A linearizable read needs a quorum.
    gateway.read(|_, _| ()).await.ok()?;
    let mut cached = cache.lock_owned().await;
    if !cached.as_ref().is_some_and(|cached| cached.term == term && cached.began.elapsed() < MAX_AGE) {
        // In a task, so that the work for a scrape that times out serves the next one.
        let refresh = tokio::spawn(async move {
            let began = Instant::now();
            let text = compute(&service).await;
            let text = text.inspect_err(|error| tracing::debug!(%error, "cannot compute the cluster's metrics"));
            *cached = text.ok().map(|text| Cached { began, term, text });
            cached
        });
        cached = refresh.await.ok()?;
    }
    let cached = cached.as_ref().filter(|_| leading_term() == Some(term))?;
    let (mut age, seconds) = (Gauges::new(ROLE), cached.began.elapsed().as_secs_f64());
    age.single("cluster_metrics_age_seconds", "Time since the cluster's metrics were computed", seconds);
    Some(age.finish() + &cached.text)
}

async fn compute(service: &MetaService) -> Result<String, CallError> {
    let health = service.all_checks().await?;
    let read = service
        .gateway
        .read(|machine, _| (summary::cluster(machine), Vec::from_iter(machine.backup_policies().cloned())));
    let (summary, policies) = read.await?;
    let text = service.gateway.query_on_thread(false, move |state| {
        let mut volumes = Vec::new();
        let truncated = summary::each_volume(state, MAX_VOLUMES, |volume| volumes.push(VolumeSeries::of(&volume)))?;
        let mut gauges = Gauges::new(ROLE);
        render::health(&mut gauges, &health);
        render::cluster(&mut gauges, &summary, clock::now_s());
        render::backup_policies(&mut gauges, &policies);
        render::volumes(&mut gauges, &volumes, truncated);
        Ok(gauges.finish())
    });
    text.await
}
