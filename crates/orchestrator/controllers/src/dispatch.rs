//! Dispatches a key from the work queue to the controller for its kind.

use std::sync::OnceLock;
use std::time::Duration;

use cairn_metrics::Outcomes;
use tokio::time::Instant;

use crate::base::key::Key;
use crate::base::queue::Verdict;
use crate::base::reconcile::Context;

/// Runs the controller for `key` once, records the outcome, and says when to run it again.
pub(crate) async fn reconcile(context: &Context, key: &Key) -> Verdict {
    let began = Instant::now();
    let result = match key {
        Key::Claim(namespace, name) => crate::storage::claim::reconcile(context, namespace, name).await,
        Key::Volume(name) => crate::storage::volume::reconcile(context, name).await,
        Key::Attachment(name) => crate::storage::attach::reconcile(context, name).await,
        Key::Node(name) => match crate::cluster::node::reconcile(context, name).await {
            Ok(verdict) => {
                crate::storage::attach::reconcile_node(context, name).await.map(|other| sooner(verdict, other))
            }
            failed => failed,
        },
        Key::Pod(namespace, name) => {
            let claims = crate::storage::ephemeral::reconcile(context, namespace, name).await;
            claims.and(crate::cluster::pod::reconcile(context, namespace, name).await)
        }
        Key::Namespace(name) => crate::cluster::namespace::reconcile(context, name).await,
        Key::ReplicaSet(namespace, name) => {
            crate::workloads::deployments::reconcile_replica_set(context, namespace, name).await
        }
        Key::Deployment(namespace, name) => {
            crate::workloads::deployments::reconcile_deployment(context, namespace, name).await
        }
        Key::Service(namespace, name) => crate::network::endpoints::reconcile(context, namespace, name).await,
        Key::Balancers => crate::network::balance::reconcile(context).await,
        Key::Snapshot(..) | Key::Content(_) if context.csi.is_external() => Ok(Verdict::Settled),
        Key::Snapshot(namespace, name) => crate::storage::snapshot::reconcile(context, namespace, name).await,
        Key::Content(name) => crate::storage::snapshot::reconcile_content(context, name).await,
        Key::Job(namespace, name) => crate::workloads::job::reconcile(context, namespace, name).await,
        Key::CronJob(namespace, name) => crate::workloads::cron_job::reconcile(context, namespace, name).await,
        Key::DaemonSet(namespace, name) => crate::workloads::daemon_set::reconcile(context, namespace, name).await,
        Key::StatefulSet(namespace, name) => crate::workloads::stateful::reconcile(context, namespace, name).await,
        Key::Budget(namespace, name) => crate::workloads::budget::reconcile(context, namespace, name).await,
    };
    if let Some(metrics) = metrics() {
        let ended = match &result {
            Ok(_) => "ok",
            Err(error) if error.is_gone() => "gone",
            Err(error) if error.is_conflict() => "conflict",
            Err(_) => "failed",
        };
        metrics.done(key.kind(), ended, began.elapsed());
    }
    match result {
        Ok(verdict) => verdict,
        Err(error) if error.is_gone() => Verdict::Settled,
        Err(error) if error.is_conflict() => {
            tracing::debug!(?key, %error, "write conflict; retrying");
            Verdict::After(Duration::from_millis(20))
        }
        Err(error) => {
            tracing::info!(object = ?key, %error, "Kubernetes object reconcile failed; retrying");
            Verdict::Failed
        }
    }
}

/// The reconcile metrics, if the process exports metrics.
fn metrics() -> Option<&'static Outcomes> {
    static METRICS: OnceLock<Option<Outcomes>> = OnceLock::new();
    METRICS.get_or_init(|| Outcomes::on_page("controllers_looks", "Reconciles, by kind and outcome")).as_ref()
}

fn sooner(one: Verdict, other: Verdict) -> Verdict {
    match (one, other) {
        (Verdict::After(a), Verdict::After(b)) => Verdict::After(a.min(b)),
        (Verdict::Settled, other) | (other, Verdict::Settled) => other,
        (failed, _) => failed,
    }
}
