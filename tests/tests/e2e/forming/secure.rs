//! Mutual TLS on hosts: what crosses their link, limited tokens, revocation, migration, expiry and a lost CA key.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_identity::{Credentials, Grant, now_s};
use cairn_tests::history::{Aligned, BLOCK, O_DIRECT};
use cairn_tests::{Cluster, Hosts, Tap, UpOptions, address, against_target, capture, until};

use super::refused;

/// It is the name of a volume and its content, so it would show in metadata traffic too.
const MARKER: &str = "marker-on-the-link";
const REVOCATION_TARGET: Duration = Duration::from_secs(1);

fn command(hosts: &Hosts, host: usize, line: &str) -> Command {
    hosts.cairn(host, &line.split(' ').collect::<Vec<_>>())
}

fn cairn(hosts: &Hosts, host: usize, line: &str) -> Result<String> {
    Ok(capture(&mut command(hosts, host, line))?.trim().to_owned())
}

fn roles(hosts: &Hosts, host: usize) -> Vec<&'static str> {
    let all = ["admin", "meta", "osd", "node", "csi-controller", "apiserver"];
    all.into_iter().filter(|role| hosts.credentials(host, role).exists()).collect()
}

/// Writes the marker through a device of `host` and reads it back. Returns how many captured packets have it.
fn packets_with_marker(hosts: &Hosts, host: usize, volume: &str) -> Result<usize> {
    let (tap, volume) = (Tap::start(hosts.network())?, format!("{MARKER}-{volume}"));
    cairn(hosts, host, &format!("volume create {volume} --size 8Mi"))?;
    let device = File::options().write(true).open(cairn(hosts, host, &format!("volume attach {volume}"))?)?;
    let data = MARKER.repeat(1 << 16);
    device.write_all_at(data.as_bytes(), 0)?;
    device.sync_all()?;
    drop(device);
    cairn(hosts, host, &format!("volume detach {volume}"))?;
    ensure!(cairn(hosts, host, &format!("volume export {volume} -"))?.starts_with(&data));
    let packets = tap.packets()?;
    let captured: usize = packets.iter().map(Vec::len).sum();
    ensure!(captured > 4 * data.len(), "only {captured} bytes were captured, so the capture shows nothing");
    Ok(packets.iter().filter(|packet| String::from_utf8_lossy(packet).contains(MARKER)).count())
}

/// Writes one block again and again, and sends when each successful write began and ended. It ends at the first error.
fn keep_writing(device: &str) -> Result<mpsc::Receiver<(Instant, Instant)>> {
    let device = File::options().write(true).custom_flags(O_DIRECT).open(device)?;
    let (sender, writes) = mpsc::channel();
    std::thread::spawn(move || {
        let (mut block, mut began) = (Aligned::new(BLOCK), Instant::now());
        block.bytes().fill(1);
        while device.write_all_at(block.bytes(), 0).is_ok() && sender.send((began, Instant::now())).is_ok() {
            began = Instant::now();
        }
    });
    Ok(writes)
}

#[test]
fn no_data_crosses_the_link_in_plaintext_and_a_revoked_node_cannot_write() -> Result<()> {
    let mut hosts = Hosts::form_first(4, 3, 3)?;
    assert_eq!(roles(&hosts, 1), ["admin", "meta", "osd", "node", "csi-controller"]);
    assert_eq!(packets_with_marker(&hosts, 2, "tls")?, 0);

    let token = cairn(&hosts, 0, "token create --role node")?;
    hosts.join(3, &token)?;
    assert_eq!(roles(&hosts, 3), ["node"]);
    refused(command(&hosts, 3, "volume create v --size 8Mi"), 1, "node:d")?;
    refused(command(&hosts, 3, "osd create disk --size 1Gi"), 1, "allows no OSDs")?;
    cairn(&hosts, 0, "volume create v --size 8Mi")?;
    let attach = format!("volume attach v --credentials {}", hosts.credentials(0, "admin").display());
    let writes = keep_writing(&cairn(&hosts, 3, &attach)?)?;
    let mut last = writes.recv().context("the node cannot write")?;

    let began = Instant::now();
    cairn(&hosts, 0, "security revoke node:d")?;
    let revoked = Instant::now();
    loop {
        match writes.recv_timeout(Duration::from_secs(30)) {
            Ok(write) => last = write,
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Err(timeout) => return Err(timeout).context("a write of the revoked node neither fails nor succeeds"),
        }
        ensure!(last.0 < revoked, "a write that began after the revocation succeeded");
    }
    against_target("last write of a revoked node", last.1.saturating_duration_since(began), REVOCATION_TARGET)?;

    let enrol = format!("security enrol {token}");
    refused(command(&hosts, 3, &enrol), 1, "revoked")?;
    cairn(&hosts, 0, "security reinstate node:d")?;
    let before = hosts.processes(3)?;
    cairn(&hosts, 3, &enrol)?;
    let detach = attach.replace("attach", "detach");
    until("the attach daemon to use its new certificate", 20, || cairn(&hosts, 3, &detach).map(Some))?;
    keep_writing(&cairn(&hosts, 3, &attach)?)?.recv().context("the reinstated node cannot write")?;
    assert_eq!(hosts.processes(3)?, before);
    hosts.reset()
}

/// Also the control of the test above: without TLS, the capture has the marker.
#[test]
fn a_plaintext_cluster_migrates_without_a_restart() -> Result<()> {
    let mut hosts = Hosts::form_with(3, 3, &["--security", "off"])?;
    assert!(roles(&hosts, 0).is_empty() && roles(&hosts, 1).is_empty());
    assert!(packets_with_marker(&hosts, 2, "plain")? > 0);
    refused(command(&hosts, 0, "token create --role node"), 1, "security is off")?;
    refused(command(&hosts, 1, &format!("security enrol {}", hosts.token()?)), 1, "cairn security enable")?;
    refused(command(&hosts, 1, "security enable"), 1, "on the first host")?;

    let processes = || (0..3).map(|host| hosts.processes(host)).collect::<Result<Vec<_>>>();
    let before = processes()?;
    cairn(&hosts, 0, "security enable")?;
    let repeated = hosts.json(0, &["security", "enable"])?;
    for host in [1, 2] {
        cairn(&hosts, host, &format!("security enrol {}", repeated["token"].as_str().context("no token")?))?;
    }
    cairn(&hosts, 0, "security enforce")?;
    assert_eq!(packets_with_marker(&hosts, 2, "migrated")?, 0);
    assert_eq!(processes()?, before);
    hosts.reset()
}

#[test]
fn a_host_becomes_a_member_later_and_the_cluster_survives_the_loss_of_the_ca_key() -> Result<()> {
    let mut hosts = Hosts::form_first(3, 1, 1)?;
    hosts.join(1, &hosts.token()?)?;
    assert_eq!(roles(&hosts, 1), ["admin", "osd", "node", "csi-controller"]);
    cairn(&hosts, 1, "meta add")?;
    assert!(roles(&hosts, 1).contains(&"meta"));
    let limited = cairn(&hosts, 0, "token create --role osd")?;
    refused(command(&hosts, 2, &format!("join {limited} --node b --address {}", address(1))), 1, "without --role")?;
    hosts.join(2, &limited)?;
    assert_eq!(roles(&hosts, 2), ["osd", "node"]);
    hosts.create_osd(2)?;
    assert_eq!(packets_with_marker(&hosts, 1, "before")?, 0);

    refused(command(&hosts, 0, "security replace-ca"), 1, "still has the CA key")?;
    refused(command(&hosts, 0, "security replace-ca --yes"), 1, "cairn down")?;
    let old = hosts.root().join("old-admin");
    capture(Command::new("cp").arg("-a").args([&hosts.credentials(0, "admin"), &old]))?;
    (0..3).rev().try_for_each(|host| cairn(&hosts, host, "down").map(drop))?;
    (0..2).try_for_each(|host| std::fs::remove_dir_all(hosts.credentials(host, "meta").join("authority")))?;
    let replaced = hosts.json(0, &["security", "replace-ca", "--yes"])?;
    hosts.up(0)?;
    for host in [1, 2] {
        cairn(&hosts, host, &format!("security enrol {}", replaced["token"].as_str().context("no token")?))?;
        hosts.up(host)?;
    }
    ensure!(cairn(&hosts, 1, &format!("volume export {MARKER}-before -"))?.starts_with(MARKER));
    refused(command(&hosts, 0, &format!("volume ls --credentials {}", old.display())), 1, "has been replaced")?;
    cairn(&hosts, 0, "security rotate-ca")?;
    hosts.reset()
}

#[test]
fn a_cluster_whose_certificates_expired_while_it_was_off_comes_back() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, osds: Some(1), ..UpOptions::default() })?;
    capture(&mut cluster.cairn(&["volume", "create", "v", "--size", "4Mi"]))?;
    capture(&mut cluster.cairn(&["down"]))?;
    refused(cluster.cairn(&["up", "--security", "off"]), 1, "this cluster's is enforced")?;
    let all = ["meta", "admin", "osd", "node", "csi-controller"]
        .map(|role| Credentials::unloaded(&cluster.credentials(role)));
    let certificate = |own: &Credentials| anyhow::Ok(own.reload()?.context("it is not enrolled")?.certificate.clone());
    for own in &all {
        let old = certificate(own)?;
        let (principal, public_key, epoch) = (&old.caller.principal, &old.public_key[..], old.caller.issued);
        let grant = Grant { principal, public_key, epoch, now_s: now_s() - 200 * 86_400, lifetime_s: 30 * 86_400 };
        own.store_certificate(&all[0].authority().sign(&old.caller.root, &grant)?)?;
    }
    cluster.start(true)?;
    for line in ["attach", "detach"] {
        capture(&mut cluster.cairn(&["volume", line, "v"]))?;
    }
    until("every certificate to be renewed", 30, || {
        let expiries = all.iter().map(|own| Ok(certificate(own)?.expires_at_s)).collect::<Result<Vec<_>>>()?;
        Ok(expiries.iter().all(|expiry| *expiry > now_s()).then_some(()))
    })?;
    cluster.reset()
}
