//! Renewal and CA rotation under a verifying writer, on several hosts, so that the data path uses TLS too.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_identity::now_s;
use cairn_tests::history::History;
use cairn_tests::{Hosts, Signal, capture, output, until};
use serde_json::Value;

const LIFETIME_S: u64 = 60;

/// Waits until the certificates of all hosts satisfy `holds`.
fn wait_for_hosts(hosts: &Hosts, what: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
    until(what, 3 * LIFETIME_S, || {
        let status = hosts.json(0, &["security", "status"])?;
        let all = status["credentials"].as_array().context("no credentials")?;
        let of_hosts: Vec<&Value> = all.iter().filter(|known| known["principal"] != "viewer:person").collect();
        ensure!(of_hosts.len() >= 9 && of_hosts.into_iter().all(&holds), "{status}");
        Ok(Some(()))
    })
}

#[test]
fn certificates_of_one_minute_are_renewed_and_the_ca_is_rotated_under_a_writer() -> Result<()> {
    let mut hosts = Hosts::form(3, 3)?;
    let run = |host, line: &str| capture(&mut hosts.cairn(host, &line.split(' ').collect::<Vec<_>>()));
    run(2, "volume create v --size 64Mi")?;
    let device = run(2, "volume attach v")?.trim().to_owned();
    let mut writer = History::start(Path::new(&device), 1)?;
    let daemons = |host| hosts.processes(host).unwrap();
    let before = [0, 1, 2].map(daemons);

    run(0, "security issue viewer:person --out person")?;
    run(0, "volume ls --credentials person")?;
    run(0, "security set --certificate-lifetime 60s")?;
    let expiry = |known: &Value| known["expires_at_s"].as_u64().unwrap_or(0);
    wait_for_hosts(&hosts, "certificates of one minute", |known| expiry(known) <= now_s() + LIFETIME_S)?;
    let all_expired_at_s = now_s() + LIFETIME_S;

    // The person's credential holds up each of the two steps until it is renewed.
    let old_root = hosts.json(0, &["security", "status"])?["signer"].clone();
    ensure!(run(1, "security rotate-ca --timeout 1s").is_err());
    let abandoned_root = hosts.json(0, &["security", "status"])?["roots"][1].clone();
    for restart in [Some("--restart"), None] {
        let answer = output(hosts.cairn(1, &["security", "rotate-ca", "--timeout", "3s"]).args(restart))?;
        let error = String::from_utf8_lossy(&answer.stderr);
        ensure!(answer.status.code() == Some(6) && error.contains("viewer:person"), "{}: {error}", answer.status);
        until("only the person to be awaited", 30, || {
            let awaited = hosts.json(0, &["security", "status"])?["waiting_for"].take();
            ensure!(awaited.as_array().is_some_and(|awaited| awaited.len() == 1), "{awaited}");
            Ok(Some(()))
        })?;
        capture(std::process::Command::new("cp").args(["-rT", "person", "stale"]).current_dir(hosts.root()))?;
        run(0, "security renew --credentials person")?;
    }
    let policy: Value = serde_json::from_str(&run(1, "security rotate-ca -o json")?)?;
    ensure!(policy["roots"] == serde_json::json!([policy["signer"]]) && policy["signer"] != old_root, "{policy}");
    ensure!(abandoned_root.is_string() && policy["signer"] != abandoned_root, "--restart kept the root");
    run(0, "volume ls --credentials person")?;
    until("the old root to be refused", 10, || {
        Ok(run(0, "volume ls --credentials stale")
            .err()
            .filter(|error| error.to_string().contains("has been replaced")))
    })?;

    let is_later = |known: &Value| known["root"] == policy["signer"] && expiry(known) > all_expired_at_s + LIFETIME_S;
    wait_for_hosts(&hosts, "renewals after the first short certificates have expired", is_later)?;
    ensure!([0, 1, 2].map(daemons) == before, "a daemon was restarted");
    // New connections on the data path need the renewed certificates.
    let osd = hosts.pid(1, "osd-1")?;
    hosts.signal(1, "osd-1", Signal::Kill)?;
    until("another osd-1", 30, || Ok(hosts.pid(1, "osd-1")?.filter(|pid| Some(*pid) != osd)))?;
    hosts.healthy(0, 120)?;

    writer.stop(Duration::from_secs(120))?;
    let latency = writer.latency(Duration::ZERO, writer.now());
    println!("{} requests; the longest took {:?}", latency.requests, latency.longest);
    writer.check_everything(Path::new(&device))?;
    ensure!(writer.wrong().is_empty() && latency.requests > 0, "{:?}", writer.wrong().first());
    drop(writer);
    run(2, "volume detach v")?;
    hosts.reset()
}
