//! Dispatches a key from the work queue to the controller for its kind.

use std::sync::OnceLock;
use std::time::Duration;

use cairn_metrics::Outcomes;
use tokio::time::Instant;

use crate::base::key::Key;
use crate::base::queue::Verdict;
use crate::base::reconcile::Context;

/// Runs the controller for `key` once, records the outcome, and says when to run it again.
pub(crate) async fn look(context: &Context, key: &Key) -> Verdict {
    let began = Instant::now();
    let result = match key {
        Key::Claim(namespace, name) => crate::storage::claim::look(context, namespace, name).await,
        Key::Volume(name) => crate::storage::volume::look(context, name).await,
        Key::Attachment(name) => crate::storage::attach::look(context, name).await,
        Key::Node(name) => match crate::cluster::node::look(context, name).await {
            Ok(verdict) => {
                crate::storage::attach::look_at_node(context, name).await.map(|other| sooner(verdict, other))
            }
            failed => failed,
        },
        Key::Pod(namespace, name) => {
            let claims = crate::storage::ephemeral::look(context, namespace, name).await;
            claims.and(crate::cluster::pod::look(context, namespace, name).await)
        }
        Key::Namespace(name) => crate::cluster::namespace::look(context, name).await,
        Key::ReplicaSet(namespace, name) => {
            crate::workloads::deployments::look_at_replica_set(context, namespace, name).await
        }
        Key::Deployment(namespace, name) => {
            crate::workloads::deployments::look_at_deployment(context, namespace, name).await
        }
        Key::Service(namespace, name) => crate::network::endpoints::look(context, namespace, name).await,
        Key::Balancers => crate::network::balance::look(context).await,
        Key::Snapshot(..) | Key::Content(_) if context.csi.is_external() => Ok(Verdict::Settled),
        Key::Snapshot(namespace, name) => crate::storage::snapshot::look(context, namespace, name).await,
        Key::Content(name) => crate::storage::snapshot::look_at_content(context, name).await,
        Key::Job(namespace, name) => crate::workloads::job::look(context, namespace, name).await,
        Key::CronJob(namespace, name) => crate::workloads::cron_job::look(context, namespace, name).await,
        Key::DaemonSet(namespace, name) => crate::workloads::daemon_set::look(context, namespace, name).await,
        Key::StatefulSet(namespace, name) => crate::workloads::stateful::look(context, namespace, name).await,
        Key::Budget(namespace, name) => crate::workloads::budget::look(context, namespace, name).await,
    };
    if let Some(looks) = looks() {
        let ended = match &result {
            Ok(_) => "ok",
            Err(obstacle) if obstacle.is_gone() => "gone",
            Err(obstacle) if obstacle.is_conflict() => "conflict",
            Err(_) => "failed",
        };
        looks.done(key.kind(), ended, began.elapsed());
    }
    match result {
        Ok(verdict) => verdict,
        Err(obstacle) if obstacle.is_gone() => Verdict::Settled,
        Err(obstacle) if obstacle.is_conflict() => {
            tracing::debug!(?key, error = %obstacle, "write conflict; retrying");
            Verdict::After(Duration::from_millis(20))
        }
        Err(obstacle) => {
            tracing::info!(?key, error = %obstacle, "reconcile failed; retrying");
            Verdict::Failed
        }
    }
}

/// The reconcile metrics, if the process exports metrics.
fn looks() -> Option<&'static Outcomes> {
    static LOOKS: OnceLock<Option<Outcomes>> = OnceLock::new();
    LOOKS.get_or_init(|| Outcomes::on_page("controllers_looks", "Reconciles, by kind and outcome")).as_ref()
}

fn sooner(one: Verdict, other: Verdict) -> Verdict {
    match (one, other) {
        (Verdict::After(a), Verdict::After(b)) => Verdict::After(a.min(b)),
        (Verdict::Settled, other) | (other, Verdict::Settled) => other,
        (failed, _) => failed,
    }
}
