//! `cairn status` and `cairn health`.

pub(super) mod local;

use cairn_proto::meta;
use clap::Subcommand;
use serde_json::{Value, json};

use super::{Metadata, Target, report};
use crate::failure::{Code, Failure, Outcome};
use crate::size;

/// Prints the members, the leader and space usage.
pub(crate) async fn status(target: &Target, wait: bool) -> Outcome {
    let (metadata, status) = ask(target, wait).await?;
    let health = health_with_local_checks(&metadata, target).await?;
    if target.output.is_structured() {
        target.output.print(&status_json(&status, &health.status));
        return Ok(());
    }
    let usage = status.usage.unwrap_or_default();
    println!("cluster   {}", status.cluster_id);
    println!("health    {}", health.status);
    println!("members   {}", members_line(&status));
    println!("map       epoch {}", status.epoch);
    println!(
        "space     {} used of {} raw; {} volumes, {} provisioned",
        size::show(usage.used),
        size::show(usage.capacity),
        usage.volumes,
        size::show(usage.provisioned)
    );
    for deletion in &status.deletions {
        println!("deleting  {}: {} of {} placement groups done", deletion.what, deletion.done_pgs, deletion.pgs);
    }
    if let more @ 1.. = status.deleting.saturating_sub(status.deletions.len() as u64) {
        println!("deleting  {more} more");
    }
    for check in &health.checks {
        println!("          {} {}: {}", check.severity, check.code, check.summary);
    }
    Ok(())
}

/// With `wait`, retries until the cluster answers. Each attempt waits for its own timeout, so no pause is needed.
async fn ask(target: &Target, wait: bool) -> Result<(Metadata, meta::StatusReply), Failure> {
    let members = target.members()?;
    let once = async || {
        // An expired certificate is renewed first, which also needs the cluster.
        let metadata = target.connect_to(&members)?;
        metadata.status().await.map(|status| (metadata, status))
    };
    loop {
        match once().await.map_err(|failure| local::explain(failure, target)) {
            Err(silent) if wait && silent.code == Code::Unreachable => eprintln!("waiting: {silent}"),
            outcome => return outcome,
        }
    }
}

/// The cluster's health, with this host's failing daemons.
async fn health_with_local_checks(metadata: &Metadata, target: &Target) -> Result<meta::HealthReply, Failure> {
    let mut health = metadata.health().await.map_err(|failure| local::explain(failure, target))?;
    local::add_failing_daemons(&mut health, target);
    Ok(health)
}

fn members_line(status: &meta::StatusReply) -> String {
    let healthy = status.members.iter().filter(|member| member.healthy).count();
    let leader = if status.leader_id == 0 { "no leader".into() } else { format!("member {} leads", status.leader_id) };
    format!("{healthy} of {} answer, {leader} (term {})", status.members.len(), status.term)
}

fn status_json(status: &meta::StatusReply, health: &str) -> Value {
    let usage = status.usage.unwrap_or_default();
    let members: Vec<Value> = status
        .members
        .iter()
        .map(|member| json!({"id": member.id, "address": member.address, "healthy": member.healthy}))
        .collect();
    let deletion = |one: &meta::Deletion| json!({"what": one.what, "done_pgs": one.done_pgs, "pgs": one.pgs});
    json!({
        "cluster_id": status.cluster_id,
        "health": health,
        "member_id": status.member_id,
        "leader_id": status.leader_id,
        "term": status.term,
        "applied_index": status.applied_index,
        "epoch": status.epoch,
        "cluster_version": status.cluster_version,
        "members": members,
        "deleting": status.deleting,
        "deletions": status.deletions.iter().map(deletion).collect::<Vec<_>>(),
        "usage": {
            "capacity": usage.capacity, "used": usage.used,
            "provisioned": usage.provisioned, "volumes": usage.volumes,
        },
    })
}

/// Subcommands of `cairn health`.
#[derive(Subcommand)]
pub(crate) enum HealthVerb {
    /// Also list everything that each check affects, and explain the check.
    Detail,
    /// Exclude a check from the overall status. It is still shown.
    Mute {
        /// Check code, such as OSD_DOWN or PG_DEGRADED.
        code: String,
        /// Duration, such as 30m, 1h or 7d. By default until it is unmuted.
        #[arg(long = "for", value_name = "DURATION", value_parser = duration)]
        lasts: Option<u64>,
    },
    /// Include a muted check in the overall status again.
    Unmute {
        /// Check code, such as OSD_DOWN or PG_DEGRADED.
        code: String,
    },
}

/// Seconds, above zero.
fn duration(text: &str) -> Result<u64, String> {
    match crate::duration::seconds(text).map_err(|error| error.to_string())? {
        0 => Err(format!("`{text}` is not a duration above zero; write 30m, 1h or 7d")),
        seconds => Ok(seconds),
    }
}

/// Prints the failing checks and their remedies. Fails if the cluster is unhealthy.
pub(crate) async fn health(verb: Option<HealthVerb>, target: &Target) -> Outcome {
    match verb {
        None => show_health(target, false).await,
        Some(HealthVerb::Detail) => show_health(target, true).await,
        Some(HealthVerb::Mute { code, lasts }) => {
            mute(target, code, lasts.map_or(0, |lasts| now_s().saturating_add(lasts)), false).await
        }
        Some(HealthVerb::Unmute { code }) => mute(target, code, 0, true).await,
    }
}

async fn mute(target: &Target, code: String, until_s: u64, unmute: bool) -> Outcome {
    let request = meta::MuteHealthRequest { mutation: None, code: code.clone(), until_s, unmute };
    target.connect()?.0.mute_health(request).await?;
    let text = match (unmute, until_s) {
        (true, _) => format!("{code} is not muted"),
        (false, 0) => format!("{code} is muted until `cairn health unmute {code}`"),
        (false, until_s) => format!("{code} is muted until {}", crate::output::time(until_s)),
    };
    report::print(target.output, json!({"code": code, "muted": !unmute, "muted_until_s": until_s}), &[], &text);
    Ok(())
}

fn now_s() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_secs())
}

async fn show_health(target: &Target, detailed: bool) -> Outcome {
    let health = health_with_local_checks(&target.connect()?, target).await?;
    if target.output.is_structured() {
        let checks: Vec<Value> = health.checks.iter().map(check_json).collect();
        target.output.print(&json!({"status": health.status, "checks": checks}));
    } else {
        println!("{}", if health.status == "OK" { "HEALTHY" } else { &health.status });
        for check in &health.checks {
            println!("\n{} {}: {}{}", check.severity, check.code, check.summary, muted(check));
            if detailed {
                println!("  meaning: {}", check.meaning);
                check.details.iter().for_each(|detail| println!("  {detail}"));
            }
            println!("  remedy: {}", check.remedy);
        }
        if !detailed && health.checks.iter().any(|check| !check.details.is_empty()) {
            println!("\n`cairn health detail` lists what is affected");
        }
    }
    if health.status == "OK" {
        return Ok(());
    }
    Err(Failure::new(Code::Unhealthy, format!("the cluster is not healthy: {}", health.status)))
}

fn muted(check: &meta::HealthCheck) -> String {
    match (check.muted, check.muted_until_s) {
        (false, _) => String::new(),
        (true, 0) => " (muted until it is unmuted)".to_owned(),
        (true, until_s) => format!(" (muted for {} min more)", until_s.saturating_sub(now_s()).div_ceil(60)),
    }
}

fn check_json(check: &meta::HealthCheck) -> Value {
    json!({
        "code": check.code, "severity": check.severity, "meaning": check.meaning, "summary": check.summary,
        "remedy": check.remedy, "details": check.details, "muted": check.muted, "muted_until_s": check.muted_until_s,
    })
}

#[cfg(test)]
mod tests {
    use super::duration;

    #[test]
    fn durations_have_a_unit() {
        assert_eq!(
            (duration("90s"), duration("5m"), duration("2h"), duration("7d")),
            (Ok(90), Ok(300), Ok(7200), Ok(604_800))
        );
        assert!(["5", "h", "0m", "1M", "99999999999999999999d"].iter().all(|text| duration(text).is_err()));
    }
}
