//! Measures the time and the size of each page of `cairn dashboard` with 10 000 volumes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cairn_meta_client::MetaClient;
use cairn_proto::claim::{NAME_LABEL, NAMESPACE_LABEL};
use cairn_proto::meta::CreateVolumeRequest;
use cairn_tests::{Cluster, Dashboard, interrupt, quantile};
use futures::{StreamExt, TryStreamExt};

use crate::measurements::{CAIRN, Measurements, ms_since};

const VOLUMES: u32 = 10_000;
const CREATORS: usize = 64;
/// Requests for each page in a run. With their pauses they outlast the cache, so some arrive while it is read again.
const ROUNDS: usize = 40;
const PAUSE: Duration = Duration::from_millis(50);

pub(crate) async fn measure(
    cluster: &Cluster,
    members: &[String],
    runs: u32,
    measurements: &mut Measurements,
) -> Result<()> {
    let volume = format!("/volumes/{}", create_volumes(&MetaClient::new(members)?).await?);
    // Each page with a text that it has only when it is complete.
    let pages = [
        ("overview", "/", "10,000"),
        ("hosts", "/hosts", "osd-2"),
        ("OSD", "/osds/0", "Device class"),
        ("pools", "/pools", "10,000 volumes"),
        ("volumes", "/volumes", "of 10,000"),
        ("volumes by size", "/volumes?sort=size&page=100", "of 10,000"),
        ("search", "/volumes?q=team-42/", "100 of 10,000"),
        ("volume", &volume, "no clone reads from it"),
        ("movement", "/movement", "Nothing to move"),
    ];
    let load = |dashboard: &Dashboard, cookie: &str, path: &str, wanted: &str| {
        let began = Instant::now();
        loop {
            interrupt::check()?;
            let page = dashboard.request("GET", path, &[cookie])?;
            if page.status == 200 && page.body.contains(wanted) {
                return Ok((ms_since(began), page.body.len()));
            }
            ensure!(began.elapsed().as_secs() < 60, "{path} lacks `{wanted}`: {page:?}");
            std::thread::sleep(PAUSE);
        }
    };
    let start = || -> Result<(Dashboard, String)> {
        let dashboard = Dashboard::start(cluster.cairn(&["dashboard"]).env("CAIRN_LOG", "warn"))?;
        let cookie = dashboard.log_in(&dashboard.login_url)?;
        Ok((dashboard, cookie))
    };
    for _ in 0..runs {
        for (name, path, wanted) in pages {
            let (dashboard, cookie) = start()?;
            measurements.add(
                &format!("{name} page, empty cache, ms"),
                CAIRN,
                load(&dashboard, &cookie, path, wanted)?.0,
            );
            dashboard.stop()?;
        }
        let (dashboard, cookie) = start()?;
        let mut loads = pages.map(|_| Vec::new());
        for _ in 0..=ROUNDS {
            for ((_, path, wanted), loads) in pages.iter().zip(&mut loads) {
                loads.push(load(&dashboard, &cookie, path, wanted)?);
                std::thread::sleep(PAUSE);
            }
        }
        for ((name, ..), loads) in pages.iter().zip(loads) {
            // The first round fills the cache.
            let (times, sizes): (Vec<f64>, Vec<usize>) = loads[1..].iter().copied().unzip();
            measurements.add(&format!("{name} page, median, ms"), CAIRN, quantile(&times, 0.5));
            measurements.add(&format!("{name} page, slowest, ms"), CAIRN, quantile(&times, 1.0));
            let largest = sizes.into_iter().max().unwrap_or_default();
            measurements.add(&format!("{name} page, KB"), CAIRN, largest as f64 / 1e3);
            ensure!(largest < 100_000, "the {name} page has {largest} bytes; the limit is 100 KB");
        }
        let status = std::fs::read_to_string(format!("/proc/{}/status", dashboard.pid()))?;
        let peak_kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        measurements.add("dashboard, peak memory, MiB", CAIRN, peak_kib.unwrap_or_default().parse::<f64>()? / 1024.0);
        dashboard.stop()?;
    }
    Ok(())
}

/// Names and labels are like those that the CSI driver writes. Returns the id of one volume.
async fn create_volumes(client: &MetaClient) -> Result<u64> {
    let create = async |number: u32| -> Result<u64> {
        interrupt::check()?;
        let claim =
            [(NAMESPACE_LABEL, format!("team-{}", number % 100)), (NAME_LABEL, format!("data-postgres-{number}"))];
        let request = CreateVolumeRequest {
            name: format!("pvc-{}", uuid::Uuid::new_v4()),
            size: u64::from(number % 97 + 1) << 20,
            labels: claim.map(|(key, value)| (key.to_owned(), value)).into(),
            ..Default::default()
        };
        Ok(client.create_volume(request).await?.volume.unwrap_or_default().id)
    };
    let ids: Vec<u64> = futures::stream::iter(0..VOLUMES).map(create).buffer_unordered(CREATORS).try_collect().await?;
    Ok(ids[0])
}
