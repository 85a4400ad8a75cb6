//! `cairn bench`: runs one job through the client library and prints the results. It writes to an existing volume only with
//! `--overwrite`.

use std::time::Duration;

use cairn_bench::{Job, Measurements};
use cairn_client::MAX_DATA;
use cairn_keys::Provider;
use cairn_proto::meta;
use clap::{Args, ValueEnum, value_parser};

use super::attachment::{Cluster, unless_interrupted};
use crate::admin::{KeyFile, Target, find_volume};
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::size;

/// Fills a new volume, because reads of unwritten ranges do not touch the disks.
const FILL: Job = Job { block: 1 << 20, depth: 8, read_percent: 0, random: false, time: None, seed: 0 };

/// The benchmark fails if a request takes this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `cairn bench`, named as in fio.
#[derive(Args)]
pub(crate) struct Bench {
    /// I/O pattern.
    #[arg(long, value_enum, default_value = "randwrite")]
    rw: Pattern,
    /// Request size in bytes; 4k is 4096, as in fio.
    #[arg(long, default_value = "4Ki", value_parser = size::parse_block)]
    bs: u64,
    /// Number of concurrent requests, 1 to 256.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u16).range(1..=256))]
    iodepth: u16,
    /// How long to run, such as 30s or 5m. A number alone means seconds.
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = |text: &str| crate::duration::up_to(u32::MAX.into(), text))]
    runtime: u64,
    /// Size of the temporary volume, which is filled first and deleted afterwards.
    #[arg(long, default_value = "1Gi", value_parser = size::parse)]
    size: u64,
    /// Pool of the temporary volume.
    #[arg(long)]
    pool: Option<String>,
    /// Encrypt the temporary volume.
    #[arg(long, value_name = "secret|vault")]
    encryption: Option<Provider>,
    /// Use this existing volume instead of a temporary one: its name, `id:NUMBER` or `pvc/NAMESPACE/NAME`.
    #[arg(long, conflicts_with_all = ["size", "pool", "encryption"])]
    volume: Option<String>,
    /// Allow writes to --volume. This destroys its data.
    #[arg(long, requires = "volume")]
    overwrite: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    keys: KeyFile,
}

#[derive(Clone, Copy, ValueEnum)]
enum Pattern {
    Read,
    Write,
    Randread,
    Randwrite,
    /// Random I/O with 70% reads.
    Randrw,
}

/// Runs the job and prints the results.
pub(crate) async fn run(options: Bench) -> Outcome {
    let cluster = Cluster::with_keys(options.target.connect()?.0, &options.keys);
    let results = match &options.volume {
        Some(name) => {
            let volume = find_volume(&cluster.client, name).await?;
            // Otherwise another command on this host would be treated as dead, and fenced.
            if let Some(holder) = volume.attachments.first() {
                let message = format!("volume {name} is attached to {}; detach it, or leave out --volume", holder.node);
                return Err(Failure::new(Code::Failed, message));
            }
            measure(&cluster, &volume, None, options.job(volume.size)?).await?
        }
        None => on_a_new_volume(&cluster, &options).await?,
    };
    let Measurements { iops, mb_s, mean_us, p50_us, p99_us, p999_us, max_us, .. } = results;
    let rates = [format!("{iops:.0}"), format!("{mb_s:.1}"), format!("{mean_us:.0}")];
    let row = rates.into_iter().chain([p50_us, p99_us, p999_us, max_us].map(|us| us.to_string()));
    match options.target.output {
        Format::Json | Format::Yaml => options.target.output.print(&results),
        Format::Table | Format::Wide => {
            output::table(&["IOPS", "MB/S", "MEAN us", "P50 us", "P99 us", "P99.9 us", "MAX us"], [row.collect()])
        }
    }
    Ok(())
}

impl Bench {
    fn job(&self, volume_size: u64) -> Result<Job, Failure> {
        let (random, read_percent) = match self.rw {
            Pattern::Read => (false, 100),
            Pattern::Write => (false, 0),
            Pattern::Randread => (true, 100),
            Pattern::Randwrite => (true, 0),
            Pattern::Randrw => (true, 70),
        };
        let largest = volume_size.min(MAX_DATA);
        if !(1..=largest).contains(&self.bs) {
            return Err(Failure::new(Code::Failed, format!("--bs must be between 1 byte and {}", size::show(largest))));
        }
        if let Some(name) = self.volume.as_ref().filter(|_| read_percent < 100 && !self.overwrite) {
            let message =
                format!("this would destroy the data of volume {name}; pass --overwrite, or leave out --volume");
            return Err(Failure::new(Code::Failed, message));
        }
        let (time, seed) = (Some(Duration::from_secs(self.runtime)), std::process::id().into());
        Ok(Job { block: self.bs, depth: self.iodepth.into(), read_percent, random, time, seed })
    }
}

async fn on_a_new_volume(cluster: &Cluster, options: &Bench) -> Result<Measurements, Failure> {
    let size = options.size.div_ceil(FILL.block).saturating_mul(FILL.block);
    let (job, pool) = (options.job(size)?, options.pool.clone().unwrap_or_default());
    let name = format!("bench-{}", uuid::Uuid::new_v4().simple());
    let request = meta::CreateVolumeRequest { name, pool, size, ..Default::default() };
    let request = cluster.keys.create_request(&cluster.client, request, options.encryption).await?;
    let made = cluster.client.create_volume_v2(request).await?;
    let volume = made.volume.unwrap_or_default();
    eprintln!("filling volume {} with {}, then measuring for {} s", volume.name, size::show(size), options.runtime);
    let results = measure(cluster, &volume, Some(FILL), job).await;
    let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(volume.id)) });
    let deleted = cluster.client.delete_volume(meta::DeleteVolumeRequest { mutation: None, volume, now: true }).await;
    results.and_then(|results| Ok(deleted.map(|_| results)?))
}

async fn measure(
    cluster: &Cluster,
    volume: &meta::Volume,
    fill: Option<Job>,
    job: Job,
) -> Result<Measurements, Failure> {
    let held = cluster.attach_exclusive(volume, None).await?;
    let volume = held.volume.with_deadline(REQUEST_TIMEOUT);
    let work = async {
        if let Some(fill) = fill {
            fill.run(&volume).await?;
        }
        job.run(&volume).await
    };
    let results = unless_interrupted(work).await;
    drop(volume);
    held.release(meta::Completed::Nothing).await?;
    results?.map_err(|error| Failure::new(Code::Failed, format!("{error}; `cairn health` may show the cause")))
}
