//! Real failures under a real Prometheus: the right alerts fire and clear, and an upgrade raises none.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, Hosts, UpOptions, address, binary, capture, output, run, until};

use super::prometheus::SPEEDUP;
use super::{KillOnDrop, Prometheus, TIMEOUT_SECONDS, cairn, start_load};

/// 30 s, at the speed of the rules.
const INTERVAL: &str = "3s";

fn watched(members: u32) -> Result<(Cluster, Prometheus)> {
    let cluster = Cluster::up(UpOptions { storage_only: true, members: Some(members), ..UpOptions::default() })?;
    // These notes are true of any small cluster.
    cairn(&cluster, "health mute POOL_SINGLE_HOST")?;
    cairn(&cluster, "health mute META_SINGLE")?;
    let prometheus = Prometheus::start(&cluster, INTERVAL)?;
    prometheus.expect_quiet()?;
    Ok((cluster, prometheus))
}

/// Checks that no alert but these has fired. On a loaded machine, a disk may be slow at any time.
fn fired_only(prometheus: &Prometheus, allowed: &[&str]) -> Result<()> {
    let fired = prometheus.ever_fired()?;
    ensure!(fired.iter().all(|name| name == "CairnSlowOps" || allowed.contains(&name.as_str())), "fired: {fired:?}");
    Ok(())
}

/// Keeps processes stopped until it is dropped.
struct Paused(Vec<String>);

impl Paused {
    fn roles(cluster: &Cluster, roles: &[String]) -> Result<Self> {
        let pid = |role: &String| Ok(cluster.pid(role)?.with_context(|| format!("{role} does not run"))?.to_string());
        let paused = Self(roles.iter().map(pid).collect::<Result<_>>()?);
        run(Command::new("kill").arg("-STOP").args(&paused.0))?;
        Ok(paused)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg("-CONT").args(&self.0).status();
    }
}

/// The one member that exports the cluster's metrics, and the others.
fn leader_and_followers(cluster: &Cluster) -> Result<(String, Vec<String>)> {
    until("exactly one member to export the health", TIMEOUT_SECONDS, || {
        let exports = |role: &String| cluster.metrics(role).is_ok_and(|page| page.contains("cairn_health_status"));
        let (mut leaders, followers): (Vec<_>, Vec<_>) = (1..=3).map(|id| format!("meta-{id}")).partition(exports);
        Ok(leaders.pop().filter(|_| leaders.is_empty()).map(|leader| (leader, followers)))
    })
}

#[test]
fn a_killed_osd_alerts_across_a_change_of_leader_until_it_is_muted_or_back() -> Result<()> {
    let (mut cluster, prometheus) = watched(3)?;
    // Without its disk it cannot start again.
    let (disk, aside) = (cluster.dir().join("osd-1.img"), tempfile::tempdir_in("/var/tmp")?);
    std::fs::rename(&disk, aside.path().join("disk"))?;
    cluster.kill("osd-1")?;
    prometheus.expect("ALERTS{alertname='CairnOSDDown', osd='1'}")?;

    let (leader, _) = leader_and_followers(&cluster)?;
    let paused = Paused::roles(&cluster, std::slice::from_ref(&leader))?;
    prometheus.expect(&format!("cairn_health_status{{daemon!='{leader}'}}"))?;
    drop(paused);
    prometheus.expect_firing(&["CairnOSDDown", "CairnDaemonUnreachable", "CairnPGDegraded"])?;
    // The value of this series is the time at which the alert became pending.
    prometheus.expect("changes(ALERTS_FOR_STATE{alertname='CairnOSDDown'}[1h]) == 0")?;
    prometheus.expect("cairn_pool_pgs{state='degraded'} > 0")?;

    cairn(&cluster, "health mute OSD_DOWN")?;
    prometheus.expect("absent(ALERTS{alertname='CairnOSDDown'}) and on () cairn_osd_up{osd='1'} == 0")?;
    cairn(&cluster, "health unmute OSD_DOWN")?;
    prometheus.expect("ALERTS{alertname='CairnOSDDown'}")?;
    std::fs::rename(aside.path().join("disk"), &disk)?;
    prometheus.expect_quiet()?;
    // At this speed, an election and one scrape may count as a minute without a leader.
    let election = ["CairnNoLeader", "CairnNoClusterMetrics"];
    fired_only(&prometheus, &[&["CairnOSDDown", "CairnDaemonUnreachable", "CairnPGDegraded"][..], &election].concat())?;
    cluster.reset()
}

#[test]
fn a_leader_without_its_quorum_exports_no_health_and_alerts() -> Result<()> {
    let (mut cluster, prometheus) = watched(3)?;
    let (leader, followers) = leader_and_followers(&cluster)?;
    let paused = Paused::roles(&cluster, &followers)?;
    // At once: it has a fresh result in its cache, and has not stepped down yet.
    let page = cluster.metrics(&leader)?;
    ensure!(page.contains("cairn_meta_raft_term") && !page.contains("cairn_health"), "{page}");
    prometheus.expect_firing(&["CairnNoLeader", "CairnNoClusterMetrics"])?;
    prometheus.expect("count(cairn_daemon_up == 0) == 2")?;
    drop(paused);
    prometheus.expect_quiet()?;
    fired_only(&prometheus, &["CairnNoLeader", "CairnNoClusterMetrics", "CairnDaemonUnreachable"])?;
    cluster.reset()
}

#[test]
fn a_full_pool_alerts_until_space_is_freed() -> Result<()> {
    let (mut cluster, prometheus) = watched(1)?;
    // An OSD this small reaches its reserve before it is 95 % full.
    let file = cluster.dir().join("small.img");
    run(cluster.cairn(&["osd", "create", "--size", "1Gi", "--device-class", "small"]).arg(file))?;
    cairn(&cluster, "pool create small --size 1 --failure-domain osd --device-class small")?;
    let attached = |name: &str| {
        cairn(&cluster, &format!("volume create {name} --pool small --size 600Mi"))?;
        let mut dd = Command::new("dd");
        dd.arg(format!("of={}", cairn(&cluster, &format!("volume attach {name}"))?));
        dd.args(["if=/dev/urandom", "bs=4M", "count=150", "oflag=direct"]).stderr(Stdio::null());
        anyhow::Ok(dd)
    };
    let (mut first, mut second) = (attached("first")?, attached("second")?);
    // A trend needs a sample of the empty pool.
    prometheus.expect("cairn:pool_free_bytes:min{pool='small'} > 2^29")?;
    run(&mut first)?;
    cairn(&cluster, "volume detach first")?;
    let mut second = KillOnDrop(second.spawn()?);
    let full = prometheus.expect_firing(&["CairnOSDFull"]).and_then(|()| {
        prometheus.expect("cairn_pool_free_bytes{pool='small'} < 32 * 2^20")?;
        // It ends when the pool is full, because the free space no longer falls.
        prometheus.expect("max_over_time(ALERTS{alertname='CairnPoolFillingUp', pool='small'}[1h])")
    });
    // Also after a failure, because a write that waits for space cannot be interrupted.
    cairn(&cluster, "volume rm first --now")?;
    full?;
    until("the writer to end", TIMEOUT_SECONDS, || Ok(second.0.try_wait()?))?;
    prometheus.expect_quiet()?;
    let consequences = ["CairnOSDNearFull", "CairnPoolFillingUp", "CairnVolumeRequestStuck"];
    fired_only(&prometheus, &[&["CairnOSDFull"][..], &consequences].concat())?;
    cluster.reset()
}

#[test]
fn a_request_that_waits_for_its_osds_alerts_with_its_claim() -> Result<()> {
    let (mut cluster, prometheus) = watched(1)?;
    let load = start_load(&cluster, "v")?;
    let paused = Paused::roles(&cluster, &["osd-0", "osd-1"].map(str::to_owned))?;
    prometheus.expect_firing(&["CairnPGAvailability"])?;
    prometheus
        .expect("ALERTS{alertname='CairnVolumeRequestStuck', alertstate='firing', namespace='shop', pvc='data'}")?;
    drop(paused);
    prometheus.expect_quiet()?;
    drop(load);
    cluster.reset()
}

#[test]
fn no_alert_fires_during_a_rolling_upgrade() -> Result<()> {
    let folder = tempfile::tempdir_in("/var/tmp")?;
    let new = folder.path().join("cairn");
    std::fs::copy(binary()?, &new)?;
    let (mut cluster, prometheus) = watched(3)?;
    let (load, before) = (start_load(&cluster, "v")?, cluster.processes()?);
    run(cluster.cairn(&["upgrade", "host"]).arg("--binary").arg(&new))?;
    let unchanged: Vec<_> = cluster.processes()?.into_iter().filter(|process| before.contains(process)).collect();
    ensure!(matches!(&unchanged[..], [(name, _)] if name == "keeper"), "not restarted: {unchanged:?}");
    // The new supervisor serves the endpoint, and a critical alert has had the time to fire.
    let ended = cairn_identity::now_s() + 60 / SPEEDUP;
    prometheus.expect(&format!("timestamp(cairn_health_status) > {ended} and on () min(cairn_daemon_up) == 1"))?;
    prometheus.expect_quiet()?;
    fired_only(&prometheus, &[])?;
    drop(load);
    cluster.reset()
}

#[test]
fn hosts_from_init_and_join_serve_their_daemons_to_a_viewer_on_another_host() -> Result<()> {
    let mut hosts = Hosts::bare(2)?;
    let (first, second, listen) = (address(0).to_string(), address(1).to_string(), "--metrics-listen=0.0.0.0:7490");
    let plaintext = ["init", "--address", &first, "--security=off", "--insecure-listen", listen];
    let refused = output(&mut hosts.cairn(0, &plaintext))?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("only over TLS"), "{refused:?}");
    run(&mut hosts.cairn(0, &["init", "--node", "a", "--address", &first, listen]))?;
    // The least trusted kind of host.
    let token = capture(&mut hosts.cairn(0, &["token", "create", "--role", "node"]))?;
    let token = token.split_whitespace().last().context("no token")?;
    run(&mut hosts.cairn(1, &["join", token, "--node", "b", "--address", &second, listen]))?;
    let viewer = hosts.root().join("viewer");
    run(hosts.cairn(0, &["security", "issue", "viewer:test"]).arg("--out").arg(&viewer))?;
    for (from, target, expected) in [(1, &first, "attach csi keeper meta-1"), (0, &second, "attach csi keeper")] {
        until("the metrics of every daemon", TIMEOUT_SECONDS, || {
            let mut curl = hosts.network().enter(from, "curl");
            curl.args("-sSf --noproxy * --cacert ca.pem --cert cert.pem --key key.pem --resolve".split(' '));
            curl.args([&format!("metrics.cairn:7490:{target}"), "https://metrics.cairn:7490/metrics"]);
            let page = capture(curl.current_dir(&viewer))?;
            let builds = page.lines().filter(|line| line.starts_with("cairn_build_info"));
            let daemons: BTreeSet<_> =
                builds.filter_map(|line| line.split("daemon=\"").nth(1)?.split('"').next()).collect();
            ensure!(daemons == expected.split(' ').collect(), "{daemons:?}");
            Ok(Some(()))
        })?;
    }
    hosts.reset()
}
