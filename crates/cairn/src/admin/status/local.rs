//! What `cairn status` and `cairn health` add from this host's supervisor: the errors of daemons that do not start.

use cairn_host::supervisor::State;
use cairn_host::{Cluster, Layout, diagnosis, readdress};
use cairn_proto::meta::{HealthCheck, HealthReply};

use crate::admin::Target;
use crate::failure::Failure;
use crate::up;

/// A daemon is reported when this many starts in a row have failed.
const FAILED_STARTS: u32 = 2;

fn host(target: &Target) -> Option<(Layout, Cluster)> {
    let layout = target.meta.is_empty().then(|| up::existing(&target.dir).ok()).flatten()?;
    let cluster = up::described(&layout).ok()?;
    Some((layout, cluster))
}

/// Adds the local causes to a failed call to the metadata service.
pub(crate) fn explain(mut failure: Failure, target: &Target) -> Failure {
    let causes = host(target).map(|(layout, cluster)| diagnosis::outage(&layout, &cluster)).unwrap_or_default();
    if !causes.is_empty() {
        failure.message += &format!("\nOn this host:\n  {}", causes.join("\n  "));
    }
    failure
}

/// Adds a check for each daemon of this host that keeps failing.
pub(crate) fn add_failing_daemons(health: &mut HealthReply, target: &Target) {
    let Some((layout, cluster)) = host(target) else { return };
    let Some(state) = State::load(&layout).ok().flatten().filter(|state| state.live_supervisor().is_some()) else {
        return;
    };
    for (name, error) in diagnosis::failing(&state, FAILED_STARTS) {
        // The metadata service reports OSDs and members itself, and knows which are out or muted.
        let severity = if name.starts_with("osd-") || name.starts_with("meta-") { "NOTE" } else { "WARN" };
        if severity == "WARN" && health.status == "OK" {
            severity.clone_into(&mut health.status);
        }
        let known = readdress::missing_address(&cluster).or_else(|| diagnosis::full_filesystem(&layout));
        let remedy = known.unwrap_or_else(|| {
            format!(
                "fix the cause, and the supervisor starts it again; its log is {}",
                layout.log_file(&name).display()
            )
        });
        health.checks.push(HealthCheck {
            code: "DAEMON_FAILING".to_owned(),
            severity: severity.to_owned(),
            meaning: "A daemon of the host on which this command runs exits with an error at every start.".to_owned(),
            summary: format!("{name} on host {} does not start: {error}", cluster.node),
            remedy,
            ..HealthCheck::default()
        });
    }
}
