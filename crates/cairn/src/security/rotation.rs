//! `cairn security rotate-ca`: takes the cluster through the three steps of a CA rotation.
//!
//! The cluster's policy is the only record of the progress, so the command continues wherever another one stopped.

use std::time::Duration;

use cairn_meta_client::{Credentials, renewal};
use cairn_proto::meta;
use cairn_proto::meta::change_security_request::Change;
use tokio::time::Instant;

use super::{POLL_INTERVAL, change, credentials, read_status, show};
use crate::admin::{Metadata, Target, report};
use crate::failure::{Code, Failure, Outcome};

/// The most entries of `waiting_for` in a message.
const MAX_NAMES: usize = 20;

pub(super) async fn rotate(target: &Target, restart: bool, force: bool, timeout: Duration) -> Outcome {
    let (members, client) = (target.members()?, target.connect()?.0);
    if let Some(own) = credentials::enrolled() {
        credentials::require_writable(&own)?;
    }
    let mut policy = read_status(&client).await?.policy.unwrap_or_default();
    if restart || policy.roots.len() < 2 {
        policy =
            change(&client, Change::BeginRotation(meta::Root::default()), restart).await?.policy.unwrap_or_default();
    }
    while policy.roots.len() > 1 {
        eprintln!("{}", show::rotation_step(&policy));
        policy = advance(&members, &policy, force, timeout).await?;
    }
    if let Some(own) = credentials::enrolled() {
        renewal::renew(&members, &own).await?;
    }
    let text = format!("the storage CA is now {}; the previous one is no longer trusted", policy.signer);
    report::print(target.output, show::policy_json(&policy), &[], &text);
    Ok(())
}

/// Waits until all credentials have `policy`, and takes the next step. Returns the policy after it.
async fn advance(
    members: &[String],
    policy: &meta::SecurityPolicy,
    force: bool,
    timeout: Duration,
) -> Result<meta::SecurityPolicy, Failure> {
    let (deadline, mut has_acknowledged) = (Instant::now() + timeout, false);
    loop {
        if let Some(own) = credentials::enrolled().filter(|own| !has_acknowledged || is_behind(own, policy)) {
            renewal::renew(members, &own).await?;
            has_acknowledged = true;
        }
        // A new client presents the renewed certificate.
        let client = Metadata::at(members)?.0;
        let status = read_status(&client).await?;
        let current = status.policy.unwrap_or_default();
        if current.serial > policy.serial {
            return Ok(current);
        }
        let is_overdue = Instant::now() >= deadline;
        // A member that has not applied the step yet would report that nothing is awaited.
        if (current.serial == policy.serial && status.waiting_for.is_empty()) || (is_overdue && force) {
            let reply = change(&client, Change::AdvanceRotation(policy.signer.clone()), force && is_overdue).await?;
            if !status.waiting_for.is_empty() {
                eprintln!("warning: continued although {}", listed(&status.waiting_for));
            }
            return Ok(reply.policy.unwrap_or_default());
        }
        if is_overdue {
            return Err(timed_out(&status.waiting_for, timeout));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a renewal was answered by a member that did not have `policy` yet.
fn is_behind(own: &Credentials, policy: &meta::SecurityPolicy) -> bool {
    own.current().ok().flatten().is_some_and(|own| own.policy.serial < policy.serial || renewal::is_renewal_due(&own))
}

fn listed(names: &[String]) -> String {
    let (shown, rest) = names.split_at(names.len().min(MAX_NAMES));
    let more = if rest.is_empty() { String::new() } else { format!("; and {} more", rest.len()) };
    shown.join("; ") + &more
}

fn timed_out(waiting_for: &[String], timeout: Duration) -> Failure {
    let message = format!(
        "after {} s the CA rotation still waits: {}. A daemon must be running, and the credential of a person or a \
         program needs `cairn security renew`. Revoke those that are no longer used, or pass --force to continue without \
         them. Run this command again to continue; the cluster works meanwhile",
        timeout.as_secs(),
        listed(waiting_for)
    );
    Failure::new(Code::Unfinished, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut() {
        let names: Vec<String> = (0..23).map(|number| format!("node:{number}")).collect();
        assert_eq!(listed(&names[..2]), "node:0; node:1");
        assert!(listed(&names).ends_with("node:19; and 3 more"));
    }
}
