//! Metrics, alerts and the Grafana board, with Debian's `prometheus` and `promtool`.

mod board;
mod long;
mod prometheus;
mod rules;

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::Result;
use cairn_tests::{Cluster, UpOptions, capture, output, root, until};

use prometheus::Prometheus;

const TIMEOUT_SECONDS: u64 = 180;
/// Would end a label, and then the series, if it were not escaped.
const AWKWARD_NAME: &str = r#"a"} 1 \ é"#;

fn shipped(name: &str) -> PathBuf {
    root().join("deploy/monitoring").join(name)
}

fn cairn(cluster: &Cluster, line: &str) -> Result<String> {
    Ok(capture(&mut cluster.cairn(&line.split(' ').collect::<Vec<_>>()))?.trim().to_owned())
}

fn free_address() -> Result<String> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Attaches a volume of the claim `shop/data`, and reads and writes it slowly.
fn start_load(cluster: &Cluster, name: &str) -> Result<KillOnDrop> {
    let claim = ["--label", "csi.storage.k8s.io/pvc/namespace=shop", "--label", "csi.storage.k8s.io/pvc/name=data"];
    capture(cluster.cairn(&["volume", "create", name, "--size", "32Mi"]).args(claim))?;
    let device = capture(&mut cluster.cairn(&["volume", "attach", name]))?;
    let mut fio = Command::new("fio");
    fio.args("--name=load --thread --rw=randrw --direct=1 --rate_iops=10 --time_based --runtime=900".split(' '));
    Ok(KillOnDrop(fio.arg(format!("--filename={}", device.trim())).stdout(Stdio::null()).spawn()?))
}

#[test]
fn prometheus_scrapes_a_host_over_tls_and_every_query_of_the_board_has_data() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, members: Some(1), ..UpOptions::default() })?;
    let load = start_load(&cluster, AWKWARD_NAME)?;
    cairn(&cluster, "pool set default --quota 1Gi")?;
    let processes = cluster.processes()?;
    let prometheus = Prometheus::start(&cluster, "1s")?;
    assert_eq!(cluster.processes()?, processes, "--metrics-listen restarts no daemon");

    // All processes but the supervisor.
    prometheus
        .expect(&format!("sum(cairn_daemon_up) == {0} and count(cairn_build_info) == {0}", processes.len() - 1))?;
    let volume = format!("{{volume={AWKWARD_NAME:?}, pool='default', namespace='shop', pvc='data'}}");
    for query in [
        &format!("cairn_volume_info{volume} and on (volume) cairn_volume_operations_total{volume} > 0"),
        &format!("cairn_volume_size_bytes{volume} == 32 * 2^20"),
        "cairn_health_status == 0",
        "cairn_health_check{code='META_SINGLE', severity='NOTE', muted='false'} == 1",
        "cairn_health_check{code='OSD_DOWN', severity='OK'} == 0",
        "sum(cairn_osd_up * cairn_osd_in) == 3",
        "cairn_pool_available_bytes == 2^30 - 32 * 2^20 and cairn_pool_free_bytes > 2^31",
        "sum(cairn_pool_pgs{state='clean'}) == sum(cairn_pool_pgs) > 0",
        "(cairn_certificate_expiry_timestamp_seconds{daemon='osd-0'} - time()) / 86400 > 29",
        // Later scrapes get the cached result.
        "cairn_cluster_metrics_age_seconds > 1 < 20",
    ] {
        prometheus.expect(query)?;
    }
    board::check(&prometheus)?;

    let url = format!("http://{}/metrics", prometheus.target);
    let plaintext = || output(Command::new("curl").args(["--silent", "--noproxy", "*", &url]));
    assert!(String::from_utf8_lossy(&plaintext()?.stdout).starts_with("these metrics need TLS"));
    cairn(&cluster, "security revoke viewer:prometheus")?;
    prometheus.expect("up == 0")?;
    cairn(&cluster, "up --metrics-listen off")?;
    until("the port to close", TIMEOUT_SECONDS, || Ok((!plaintext()?.status.success()).then_some(())))?;
    drop(load);
    cluster.reset()
}
