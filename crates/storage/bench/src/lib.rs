//! A load generator that drives a volume through the client library, like fio's plugins for other block stores.
//!
//! The loop is closed: each completion starts the next request. Latency is measured from call to result, checksums included.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_client::{Volume, VolumeError};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde::Serialize;

/// Writes take their data from this many offsets in one random buffer, so that a block is rarely rewritten unchanged.
const PLACES: usize = 256;
const PAGE: usize = 4096;

/// The workload to run on a volume.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// Bytes of each request: at least one, and no more than the volume has.
    pub block: u64,
    /// Concurrent requests, at least one.
    pub depth: usize,
    /// Percentage of requests that read; the others write.
    pub read_percent: u32,
    /// Random offsets; otherwise sequential ones, wrapping around at the end.
    pub random: bool,
    /// Run time; `None`: as many requests as the volume has blocks.
    pub time: Option<Duration>,
    /// Seed for offsets and data.
    pub seed: u64,
}

/// The measurements of a run. Percentiles are accurate to 0.5 %.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Measurements {
    /// Completed requests.
    pub requests: u64,
    /// Requests per second.
    pub iops: f64,
    /// Throughput in MB (10^6 bytes) per second.
    pub mb_s: f64,
    /// Mean latency in microseconds.
    pub mean_us: f64,
    /// Median latency in microseconds.
    pub p50_us: u64,
    /// 99th percentile latency in microseconds.
    pub p99_us: u64,
    /// 99.9th percentile latency in microseconds.
    pub p999_us: u64,
    /// Maximum latency in microseconds.
    pub max_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    offset: u64,
    /// Offset of the write's data in the random buffer; `None` for a read.
    from: Option<usize>,
}

impl Job {
    /// Runs the job, and stops at the first failed request. Overwrites the volume's data.
    ///
    /// Boxed, so that the loop is compiled here, and optimised with the data path.
    pub fn run(self, volume: &Volume) -> BoxFuture<'_, Result<Measurements, VolumeError>> {
        Box::pin(async move {
            let mut noise = vec![0u8; self.block as usize + PLACES * PAGE];
            SmallRng::seed_from_u64(self.seed).fill(&mut noise[..]);
            let (noise, began) = (Bytes::from(noise), Instant::now());
            let in_time =
                self.requests(volume.size()).take_while(|_| self.time.is_none_or(|time| began.elapsed() < time));
            let mut answers =
                futures::stream::iter(in_time).map(|one| self.ask(volume, one, &noise)).buffer_unordered(self.depth);
            let mut latencies = Latencies::default();
            while let Some(took) = answers.try_next().await? {
                latencies.record(took);
            }
            let requests = latencies.count;
            let iops = requests as f64 / began.elapsed().as_secs_f64();
            let (mb_s, mean_us) = (iops * self.block as f64 / 1e6, latencies.sum.as_secs_f64() * 1e6 / requests as f64);
            let [p50_us, p99_us, p999_us, max_us] = [500, 990, 999, 1000].map(|part| latencies.at(part));
            Ok(Measurements { requests, iops, mb_s, mean_us, p50_us, p99_us, p999_us, max_us })
        })
    }

    fn requests(self, size: u64) -> impl Iterator<Item = Request> {
        let (blocks, mut rng) = (size / self.block, SmallRng::seed_from_u64(self.seed));
        (0..self.time.map_or(blocks, |_| u64::MAX)).map(move |number| Request {
            offset: self.block * if self.random { rng.random_range(0..blocks) } else { number % blocks },
            from: (!rng.random_ratio(self.read_percent, 100)).then(|| PAGE * rng.random_range(0..PLACES)),
        })
    }

    async fn ask(self, volume: &Volume, request: Request, noise: &Bytes) -> Result<Duration, VolumeError> {
        let began = Instant::now();
        match request.from {
            Some(from) => volume.write_at(request.offset, noise.slice(from..from + self.block as usize)).await?,
            None => drop(volume.read_at(request.offset, self.block).await?),
        }
        Ok(began.elapsed())
    }
}

/// A histogram of latencies in microseconds, truncated to nine significant bits: a few thousand entries at most.
#[derive(Default)]
struct Latencies {
    seen: BTreeMap<u64, u64>,
    count: u64,
    sum: Duration,
}

impl Latencies {
    fn record(&mut self, took: Duration) {
        let us = took.as_micros() as u64;
        let cut = us.max(1).ilog2().saturating_sub(8);
        *self.seen.entry(us >> cut << cut).or_default() += 1;
        self.count += 1;
        self.sum += took;
    }

    /// The latency that `per_mille` of a thousand requests did not exceed.
    fn at(&self, per_mille: u64) -> u64 {
        let mut so_far = 0;
        let reached = self.seen.iter().find(|(_, count)| {
            so_far += **count;
            so_far * 1000 >= self.count * per_mille
        });
        reached.map_or(0, |(us, _)| *us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_close() {
        let mut latencies = Latencies::default();
        (1..=1000).for_each(|us| latencies.record(Duration::from_micros(us)));
        assert_eq!([500, 990, 999, 1000].map(|part| latencies.at(part)), [500, 990, 998, 1000]);
    }

    #[test]
    fn requests_stay_in_the_volume_and_are_mixed_as_asked() {
        let fill = Job { block: 10, depth: 1, read_percent: 0, random: false, time: None, seed: 1 };
        assert_eq!(
            fill.requests(35).map(|one| one.from.map(|_| one.offset)).collect::<Vec<_>>(),
            [0, 10, 20].map(Some)
        );
        let mixed = Job { read_percent: 70, random: true, time: Some(Duration::MAX), ..fill };
        assert_eq!(mixed.requests(35).take(1000).map(|one| one.offset).max(), Some(20));
        assert!((650..750).contains(&mixed.requests(35).take(1000).filter(|one| one.from.is_none()).count()));
    }
}
