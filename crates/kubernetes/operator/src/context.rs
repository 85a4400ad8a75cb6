//! What all controllers share, and the loop that runs one of them.

use std::convert::Infallible;
use std::time::Duration;

use cairn_events::Recorder;
use cairn_meta_client::MetaClient;
use cairn_metrics::Outcomes;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::Client;
use kube::runtime::reflector::Store;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::Error;

/// A reconcile that takes longer is cancelled. Longer than a fence, the slowest call to the metadata service.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest pause between two reconciles of one controller.
const MIN_PAUSE: Duration = Duration::from_millis(500);

/// Clients and caches. The caches are filled before any controller runs.
pub(crate) struct Context {
    pub(crate) client: Client,
    /// The namespace that Cairn is installed in.
    pub(crate) namespace: String,
    /// Connects on first use. Without a quorum a call fails after about 10 s.
    pub(crate) meta: MetaClient,
    pub(crate) events: Recorder,
    pub(crate) nodes: Store<Node>,
    /// The pods of `namespace` only.
    pub(crate) pods: Store<Pod>,
    pub(crate) volumes: Store<PersistentVolume>,
    pub(crate) attachments: Store<VolumeAttachment>,
    /// Notified when `nodes` or `pods` change.
    pub(crate) changed: watch::Sender<()>,
    pub(crate) outcomes: Option<Outcomes>,
}

impl Context {
    /// Calls `reconcile` at once, after each change of the caches, and at least every `period`.
    ///
    /// A reconcile can be cancelled at any `await`: by its timeout, or because this process no longer leads.
    pub(crate) async fn reconcile_loop(
        &self,
        controller: &'static str,
        period: Duration,
        reconcile: impl AsyncFnMut() -> Result<(), Error>,
    ) -> Infallible {
        self.paced_loop(controller, MIN_PAUSE, period, reconcile).await
    }

    /// The same, with a pause of at least `min_pause` between two reconciles.
    pub(crate) async fn paced_loop(
        &self,
        controller: &'static str,
        min_pause: Duration,
        period: Duration,
        mut reconcile: impl AsyncFnMut() -> Result<(), Error>,
    ) -> Infallible {
        let mut changed = self.changed.subscribe();
        let mut last_error = None;
        loop {
            changed.mark_unchanged();
            let started = Instant::now();
            let result = timeout(RECONCILE_TIMEOUT, reconcile()).await;
            let error = result.unwrap_or(Err(Error::Timeout(RECONCILE_TIMEOUT.as_secs()))).err();
            if let Some(outcomes) = &self.outcomes {
                outcomes.done(controller, if error.is_some() { "error" } else { "ok" }, started.elapsed());
            }
            let error = error.map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(controller, error, "operator reconcile failed; retrying");
            }
            last_error = error;
            sleep(min_pause).await;
            let _ = timeout(period.saturating_sub(min_pause), changed.changed()).await;
        }
    }
}
