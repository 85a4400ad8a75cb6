//! `cargo xtask bench backup`: backups to MinIO beside restic, an instant restore, a client's latency, and the worker's memory.

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, S3Proxy, S3Server, UpOptions, capture, quantile, until};
use clap::{Args, value_parser};
use serde_json::Value;
use tempfile::TempDir;

use crate::{machine, minio};

/// Data that compresses to a half, and has no two equal blocks.
const CONTENT: &str = "--refill_buffers --buffer_compress_percentage=50 --buffer_compress_chunk=4k";
const MB: f64 = 1e6;

#[derive(Args)]
pub(super) struct Options {
    /// Number of runs.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Size of the volume in GiB.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=16))]
    gib: u64,
    /// Memory is measured with a volume of this many GiB, and with ten times as many. 0 leaves it out.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u64).range(..=100))]
    memory_gib: u64,
}

struct Testbed {
    cluster: Cluster,
    proxy: S3Proxy,
    server: S3Server,
    files: TempDir,
}

fn seconds<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let began = Instant::now();
    work().map(|_| began.elapsed().as_secs_f64())
}

fn fio(file: &str, flags: &str) -> Result<Value> {
    let mut fio = Command::new("fio");
    fio.args(["--name=job", "--direct=1", "--ioengine=libaio", "--output-format=json", "--filename", file]);
    Ok(serde_json::from_str::<Value>(&capture(fio.args(flags.split(' ')))?)?["jobs"][0].take())
}

/// The worse of the p99 latencies of reads and of writes, in ms.
fn client_p99(device: &str) -> Result<f64> {
    let job = fio(device, "--rw=randrw --bs=4k --iodepth=1 --time_based --runtime=4")?;
    let p99 = |kind: &str| job[kind]["clat_ns"]["percentile"]["99.000000"].as_f64().context("fio has no p99");
    Ok(p99("read")?.max(p99("write")?) / 1e6)
}

impl Testbed {
    fn up() -> Result<Self> {
        let files = tempfile::tempdir_in("/var/tmp")?;
        let server = S3Server::start(Some(minio::installed()?), &files.path().join("minio"))?;
        let (members, osds, osd_size) = (Some(1), Some(1), Some("64Gi"));
        let cluster = Cluster::up(UpOptions { storage_only: true, members, osds, osd_size, ..UpOptions::default() })?;
        let testbed = Self { cluster, proxy: S3Proxy::start(server.address())?, server, files };
        testbed.cairn("key generate keys")?;
        Ok(testbed)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    fn cairn(&self, line: &str) -> Result<String> {
        let mut command = self.cluster.cairn(&line.split(' ').collect::<Vec<_>>());
        Ok(capture(command.current_dir(self.files.path()))?.trim().to_owned())
    }

    fn attached(&self, name: &str, size: &str) -> Result<String> {
        self.cairn(&format!("volume create {name} --size {size}"))?;
        self.cairn(&format!("volume attach {name}"))
    }

    fn restic(&self, line: &str) -> Result<String> {
        let mut restic = Command::new("restic");
        restic.args(["--no-cache", "--repo", &format!("s3:{}/{}/restic", self.proxy.endpoint(), S3Server::BUCKET)]);
        restic.env_clear().env("RESTIC_PASSWORD", "benchmark").env("TMPDIR", self.files.path());
        restic.env("AWS_ACCESS_KEY_ID", S3Server::KEY_ID).env("AWS_SECRET_ACCESS_KEY", S3Server::SECRET);
        capture(restic.args(line.split(' ')).current_dir(self.files.path()))
    }

    /// Runs `work` with an empty bucket as the only target.
    fn with_target<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let name = format!("t{}", NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
        let (endpoint, secret) = (self.proxy.endpoint(), self.server.credentials_file()?);
        let flags = format!("--endpoint {endpoint} --key-file keys --secret-file {}", secret.display());
        self.cairn(&format!("backup target add {name} s3://{}/{name} {flags}", S3Server::BUCKET))?;
        let result = work()?;
        self.cairn(&format!("backup target rm {name}"))?;
        let mut objects = std::fs::read_dir(self.path("minio/data").join(S3Server::BUCKET))?;
        objects.try_for_each(|prefix| std::fs::remove_dir_all(prefix?.path()))?;
        Ok(result)
    }

    fn worker_file(&self, name: &str) -> Result<String> {
        let pid = self.cluster.pid("backup-worker")?.context("the backup worker does not run")?;
        Ok(std::fs::read_to_string(format!("/proc/{pid}/{name}"))?)
    }

    fn worker_cpu_s(&self) -> Result<f64> {
        // utime and stime, in hundredths of a second.
        let stat = self.worker_file("stat")?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(11).take(2);
        Ok(fields.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0)
    }

    /// One run, as pairs of a name and a figure. The volume `v` and the file `image` have the same content.
    fn compare(&self, device: &str, gib: u64, seed: u32) -> Result<Vec<(&'static str, f64)>> {
        let (bytes, image) = ((gib << 30) as f64, self.path("image").to_string_lossy().into_owned());
        let (cpu_s, puts) = (self.worker_cpu_s()?, self.proxy.counts().puts);
        let full = seconds(|| self.cairn("backup create v"))?;
        let (cpu_s, puts) = (self.worker_cpu_s()? - cpu_s, self.proxy.counts().puts - puts);
        self.restic("init")?;
        // restic reads from the page cache.
        std::io::copy(&mut std::fs::File::open(&image)?, &mut std::io::sink())?;
        let restic_full = seconds(|| self.restic("backup image"))?;
        let change = |block: &str| {
            let flags = format!("{CONTENT} --rw=randwrite --bs={block} --iodepth=8 --randseed={seed}{}", block.len());
            [device, &image]
                .iter()
                .try_for_each(|file| fio(file, &format!("{flags} --io_size={}", (gib << 30) / 100)).map(drop))
        };
        change("1024k")?;
        let incremental = seconds(|| self.cairn("backup create v"))?;
        let restic_incremental = seconds(|| self.restic("backup image"))?;
        change("4k")?;
        let scattered = seconds(|| self.cairn("backup create v"))?;
        let first_read = seconds(|| {
            self.cairn("backup restore v --name restored")?;
            fio(
                &self.cairn("volume attach restored")?,
                &format!("--rw=read --bs=4k --io_size=4k --offset={}", gib << 29),
            )
        })?;
        let restore = first_read + seconds(|| self.cairn("backup wait"))?;
        self.cairn("volume detach restored")?;
        self.cairn("volume rm restored")?;
        Ok(vec![
            ("full backup, MB/s", bytes / MB / full),
            ("  restic, MB/s", bytes / MB / restic_full),
            ("  times as fast as restic (target: 1)", restic_full / full),
            ("  MB per second of the worker's CPU (target: 200)", bytes / MB / cpu_s),
            ("  PUTs per GiB (target: at most 40)", puts as f64 / gib as f64),
            ("incremental after 1 % in 1 MiB writes, s", incremental),
            ("  times as fast as the full backup (target: 10)", full / incremental),
            ("  times as fast as restic's incremental", restic_incremental / incremental),
            ("after 1 % in 4 KiB writes: times as fast as the full backup", full / scattered),
            ("restore, attach and first read, s (target: 2)", first_read),
            ("whole restore, MB/s", bytes / MB / restore),
        ])
    }

    fn disturb(&self, client: &str) -> Result<Vec<(&'static str, f64)>> {
        let quiet = client_p99(client)?;
        self.cairn("backup create v --no-wait")?;
        let (busy, is_running) =
            (client_p99(client)?, || Ok::<_, anyhow::Error>(self.cairn("backup job ls")?.contains("running")));
        ensure!(is_running()?, "the backup ended before the client; use a larger --gib");
        until("the backup", 600, || {
            Ok((!is_running()?).then(|| std::thread::sleep(std::time::Duration::from_secs(1))))
        })?;
        Ok(vec![("client p99, ms", quiet), ("  during a full backup, times that (target: at most 2)", busy / quiet)])
    }

    /// The peak memory in MB of a new worker that backs up a volume in which every chunk has other data.
    fn peak_mb(&self, gib: u64) -> Result<f64> {
        let name = format!("sparse-{gib}");
        fio(
            &self.attached(&name, &format!("{gib}Gi"))?,
            &format!("--rw=write:252k --bs=4k --iodepth=64 --refill_buffers --io_size={}", gib << 24),
        )?;
        self.cairn(&format!("volume detach {name}"))?;
        self.with_target(|| {
            self.cluster.kill("backup-worker")?;
            self.cairn(&format!("backup create {name}"))?;
            let status = self.worker_file("status")?;
            let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
            Ok(kib.context("no VmHWM")?.parse::<f64>()? * 1024.0 / MB)
        })
    }
}

pub(super) fn run(options: &Options) -> Result<()> {
    cairn_tests::interrupt::install()?;
    machine::install(&[&machine::RESTIC])?;
    let mut testbed = Testbed::up()?;
    let (device, client) =
        (testbed.attached("v", &format!("{}Gi", options.gib))?, testbed.attached("client", "256Mi")?);
    for file in [&device, &client] {
        fio(file, &format!("{CONTENT} --rw=write --bs=1m --iodepth=8"))?;
    }
    testbed.cairn("volume export v image")?;
    let mut runs = Vec::new();
    for seed in 1..=options.runs {
        let disturbance = testbed.with_target(|| testbed.disturb(&client))?;
        runs.push([testbed.with_target(|| testbed.compare(&device, options.gib, seed))?, disturbance].concat());
        println!("run {seed}: {:.2?}", Vec::from_iter(runs[runs.len() - 1].iter().map(|(_, figure)| figure)));
    }
    for (row, (name, _)) in runs[0].iter().enumerate() {
        let values: Vec<f64> = runs.iter().map(|run| run[row].1).collect();
        let [least, median, most] = [0.0, 0.5, 1.0].map(|at| quantile(&values, at));
        println!("{name:<62}{median:>9.2}  ({least:.2} to {most:.2})");
    }
    if let gib @ 1.. = options.memory_gib {
        let (small, large) = (testbed.peak_mb(gib)?, testbed.peak_mb(10 * gib)?);
        let per_tib = (large - small) / (9 * gib) as f64 * 1024.0;
        println!(
            "peak memory: {small:.0} MB at {gib} GiB, {large:.0} MB at {gib}0 GiB; {per_tib:.0} MB per TiB (target: 200)"
        );
    }
    testbed.cluster.reset()
}
