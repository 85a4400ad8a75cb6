//! Per-volume metrics and `cairn top`, checked against the I/O that fio issues.

mod long;
mod terminal;

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, nbd, output, tool, until};
use serde_json::{Value, json};

const TIMEOUT_S: u64 = 60;
/// The limit of the throttled volume.
const IOPS: f64 = 50.0;

fn cairn(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.cairn(&line.split(' ').collect::<Vec<_>>()))
}

/// Creates a volume with the labels of the claim `shop/data`.
fn create_claimed(cluster: &Cluster, name: &str) -> Result<()> {
    let labels = "-l csi.storage.k8s.io/pvc/namespace=shop -l csi.storage.k8s.io/pvc/name=data";
    cairn(cluster, &format!("volume create {name} --size 16Mi {labels}")).map(drop)
}

/// `target` is an NBD URI or a device.
fn fio(target: &str, flags: &str) -> Result<Command> {
    let mut fio = tool("fio")?;
    match target.starts_with("nbd+") {
        true => fio.args(["--name=job", "--thread", "--ioengine=nbd", &format!("--uri={target}")]),
        false => fio.args(["--name=job", "--thread", "--direct=1", &format!("--filename={target}")]),
    };
    fio.args(flags.split(' '));
    Ok(fio)
}

/// A process that is killed when this is dropped.
struct Background(Child);

impl Background {
    fn writes(target: &str) -> Result<Self> {
        let mut fio = fio(target, "--rw=randwrite --bs=4k --size=16m --iodepth=4 --time_based --runtime=600")?;
        Ok(Self(fio.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The value of the one series `cairn_volume_NAME` that has all of `labels`.
fn series(page: &str, name: &str, labels: &[(&str, &str)]) -> Result<f64> {
    let has_labels = |line: &&str| labels.iter().all(|(label, value)| line.contains(&format!(",{label}=\"{value}\"")));
    let start = format!("cairn_volume_{name}{{");
    let found: Vec<&str> = page.lines().filter(|line| line.starts_with(&start)).filter(has_labels).collect();
    ensure!(found.len() == 1, "{name} {labels:?}: {found:?}");
    Ok(found[0].rsplit(' ').next().unwrap_or_default().parse()?)
}

/// Samples until a report is `wanted`.
fn top_until(cluster: &Cluster, flags: &str, wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    until(&format!("cairn top {flags}"), TIMEOUT_S, || {
        let report: Value = serde_json::from_str(&cairn(cluster, &format!("top --interval 500ms -o json {flags}"))?)?;
        ensure!(wanted(&report), "{report}");
        Ok(Some(report))
    })
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}

#[test]
fn metrics_and_top_show_the_io_that_was_issued() -> Result<()> {
    let options = UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() };
    let mut cluster = Cluster::up(options)?;
    create_claimed(&cluster, "before")?;
    cairn(&cluster, "volume create plain --size 16Mi")?;
    let socket = nbd(&cluster, "before")?;
    let device = cairn(&cluster, "volume attach plain")?.trim().to_owned();
    cairn(&cluster, "volume rename before db")?;
    counts_are_exact(&cluster, &socket, &device)?;

    cairn(&cluster, &format!("volume set db --iops {IOPS}"))?;
    let writes = Background::writes(&socket)?;
    top_shows_a_throttled_volume(&cluster)?;
    terminal::keys_switch_views_and_every_exit_restores_the_terminal(&cluster)?;
    drop(writes);
    let page = cluster.metrics("attach")?;
    ensure!(series(&page, "throttled_seconds_total", &[("volume", "db")])? > 0.25, "{page}");
    ensure!(series(&page, "throttled_seconds_total", &[("volume", "plain")])? == 0.0, "{page}");

    for (flags, code, message) in [
        ("--pool=none", 4, "there is no pool `none`"),
        ("--interval=10ms", 2, "from 500ms to 1h"),
        ("--by=osd --namespace=shop", 1, "use --by volume"),
    ] {
        let refused = output(cluster.cairn(&["top"]).args(flags.split(' ')))?;
        let is_explained = String::from_utf8_lossy(&refused.stderr).contains(message);
        ensure!(refused.status.code() == Some(code) && is_explained, "{flags}: {refused:?}");
    }

    until("the detach", TIMEOUT_S, || cairn(&cluster, "volume detach db").map(Some))?;
    let page = cluster.metrics("attach")?;
    ensure!(!page.contains("volume=\"db\"") && page.contains("volume=\"plain\""), "{page}");
    top_until(&cluster, "--by volume", |top| top["row_count"] == 1 && top["rows"][0]["name"] == "plain")?;
    cluster.reset()
}

fn counts_are_exact(cluster: &Cluster, socket: &str, device: &str) -> Result<()> {
    capture(&mut fio(socket, "--rw=write --bs=4k --size=400k --iodepth=8")?)?;
    capture(&mut fio(socket, "--rw=read --bs=64k --size=1280k --iodepth=2")?)?;
    capture(&mut fio(socket, "--rw=trim --bs=1m --size=3m")?)?;
    capture(&mut fio(device, "--rw=write --bs=8k --size=240k")?)?;
    let renamed = || Ok(Some(cluster.metrics("attach")?).filter(|page| page.contains("volume=\"db\"")));
    let page = until("the labels to follow the rename", TIMEOUT_S, renamed)?;
    let db = [("volume", "db"), ("pool", "default"), ("namespace", "shop"), ("pvc", "data")];
    let plain = [("volume", "plain"), ("pool", "default"), ("namespace", ""), ("pvc", "")];
    // Reads of the device are not checked: the kernel and udev add their own.
    for (volume, op, operations, kib) in
        [(db, "write", 100, 4), (db, "read", 20, 64), (db, "discard", 3, 1024), (plain, "write", 30, 8)]
    {
        let labels = [&volume[..], &[("op", op)]].concat();
        let value = |name| series(&page, name, &labels);
        let found = [value("operations_total")?, value("request_seconds_count")?, value("bytes_total")?];
        ensure!(found == [operations, operations, operations * kib * 1024].map(f64::from), "{labels:?}: {found:?}");
        ensure!(value("errors_total")? == 0.0 && value("request_seconds_sum")? > 0.0, "{labels:?}: {page}");
    }
    for idle in ["requests_in_flight", "oldest_request_seconds", "throttled_seconds_total"] {
        ensure!(series(&page, idle, &db)? == 0.0, "{idle}: {page}");
    }
    ensure!(series(&page, "state", &[("volume", "db"), ("state", "serving")])? == 1.0, "{page}");
    Ok(())
}

/// The limit makes the rate known, however fast the machine is.
fn top_shows_a_throttled_volume(cluster: &Cluster) -> Result<()> {
    let is_at_limit = |io: &Value| {
        let (iops, bytes) = (number(&io["write_iops"]), number(&io["write_bytes_per_s"]));
        (iops / IOPS - 1.0).abs() < 0.2 && (bytes / iops - 4096.0).abs() < 1.0 && io["read_iops"] == 0.0
    };
    let is_throttled = |row: &Value| is_at_limit(row) && number(&row["throttled_ratio"]) > 0.5;
    let top = top_until(cluster, "--by volume", |top| {
        is_throttled(&top["rows"][0]) && number(&top["rows"][0]["in_flight"]) > 0.0
    })?;
    ensure!(top["missing"] == json!([]), "{top}");
    let [db, plain] = &top["rows"].as_array().context("no rows")?[..] else { anyhow::bail!("{top}") };
    ensure!((&db["name"], &db["pvc"], &db["pools"]) == (&json!("db"), &json!("data"), &json!(["default"])), "{db}");
    ensure!(number(&db["oldest_request_s"]) > 0.0 && number(&db["write_latency_s"]) > 1.0 / IOPS, "{db}");
    ensure!(plain["write_iops"] == 0.0 && plain["write_latency_s"].is_null() && plain["pvc"].is_null(), "{plain}");
    top_until(cluster, "--by claim --namespace shop", |top| {
        top["rows"][0]["name"] == "shop/data" && is_at_limit(&top["total"])
    })?;
    top_until(cluster, "--by osd", |top| top["rows"][0]["name"] == "osd-0" && is_at_limit(&top["rows"][0]))?;
    until("two plain tables", TIMEOUT_S, || {
        let text = cairn(cluster, "top --interval 500ms --count 2 --limit 1 --pool default -o wide")?;
        let rows = text.lines().filter(|line| line.starts_with("db ") && line.contains("shop/data")).count();
        ensure!(rows == 2 && !text.contains("plain") && !text.contains('\x1b'), "{text}");
        Ok(Some(()))
    })
}
