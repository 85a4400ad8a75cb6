//! Publishes the meters of the exported volumes: on the metrics endpoint, and to the metadata members for `cairn top`.
//! Both read the meters on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_metrics::escape_label;
use cairn_proto::meta::{ActivityReport, IoCounters, OpCounters, VolumeActivity};
use cairn_types::VolumeId;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge, Histogram};
use tokio::sync::Notify;

use crate::daemon::{Daemon, RECONNECTING};
use crate::exporter::ExportState;
use crate::labels::VolumeLabels;
use crate::meter::{BUCKETS_US, Op, OpReading, Reading};

/// The least time between two lookups of the volumes' labels. They are looked up only after a scrape.
const LABEL_INTERVAL: Duration = Duration::from_secs(30);

/// One exported volume.
struct Sample {
    id: VolumeId,
    labels: VolumeLabels,
    state: &'static str,
    reading: Reading,
}

impl Daemon {
    /// Call it once.
    pub(crate) fn publish_activity(self: &Arc<Self>) {
        let (daemon, host) = (Arc::downgrade(self), self.node.clone());
        cairn_meta_client::offer_activity(move || {
            let active = daemon.upgrade().map(|daemon| daemon.active()).unwrap_or_default();
            let volumes = active.iter().map(|(id, active)| volume_activity(*id, &active.device.reading())).collect();
            ActivityReport { host: host.clone(), volumes, ..ActivityReport::default() }
        });
        if let Some(page) = cairn_metrics::installed() {
            let (daemon, scraped) = (Arc::clone(self), Arc::new(Notify::new()));
            page.ask(VolumeMetrics { daemon: Arc::downgrade(self), scraped: Arc::clone(&scraped) });
            self.tasks.spawn(async move { daemon.shutdown.run_until_cancelled(daemon.refresh_labels(&scraped)).await });
        }
    }

    /// Follows renames, pool moves and new claims. A failed lookup keeps the previous labels.
    async fn refresh_labels(&self, scraped: &Notify) {
        loop {
            scraped.notified().await;
            for (volume, _) in self.records().await.iter().filter(|(_, record)| self.is_of_this_cluster(record)) {
                match self.source.labels(*volume).await {
                    Ok(Some(labels)) => self.labels.set(*volume, labels),
                    Err(error) if error.is_transient() => break,
                    Ok(None) | Err(_) => {}
                }
            }
            tokio::time::sleep(LABEL_INTERVAL).await;
        }
    }

    fn samples(&self) -> Vec<Sample> {
        let active: BTreeMap<_, _> = self.active().into_iter().collect();
        let sample = |(id, labels)| match active.get(&id) {
            Some(active) => {
                Sample { id, labels, state: active.listed_state().as_str(), reading: active.device.reading() }
            }
            None => Sample { id, labels, state: RECONNECTING, reading: Reading::default() },
        };
        self.labels.exported().into_iter().map(sample).collect()
    }
}

fn volume_activity(volume: VolumeId, reading: &Reading) -> VolumeActivity {
    let [read, write, discard] = reading.ops.map(|op| {
        Some(OpCounters { operations: op.operations(), bytes: op.bytes, latency_us: op.latency_us, errors: op.errors })
    });
    VolumeActivity {
        volume: volume.0,
        incarnation: reading.incarnation,
        io: Some(IoCounters { read, write, discard }),
        throttled_us: reading.throttled.as_micros() as u64,
        in_flight: reading.in_flight as u32,
        oldest_request_us: reading.oldest.as_micros() as u64,
    }
}

#[derive(Debug)]
struct VolumeMetrics {
    daemon: Weak<Daemon>,
    scraped: Arc<Notify>,
}

impl Collector for VolumeMetrics {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        self.scraped.notify_one();
        Page::new(encoder, self.daemon.upgrade().map(|daemon| daemon.samples()).unwrap_or_default()).write()
    }
}

/// Writes the series of all volumes, one family at a time.
struct Page<'a> {
    encoder: DescriptorEncoder<'a>,
    /// Their labels are escaped and unique.
    samples: Vec<Sample>,
}

impl<'a> Page<'a> {
    fn new(encoder: DescriptorEncoder<'a>, mut samples: Vec<Sample>) -> Self {
        let mut seen = BTreeSet::new();
        for Sample { id, labels, .. } in samples.iter_mut().rev() {
            // A new volume may have taken the name of one that was renamed or deleted. Prometheus rejects duplicate series.
            if !seen.insert(labels.clone()) {
                labels.volume = format!("id:{}", id.0);
            }
            for label in [&mut labels.volume, &mut labels.pool, &mut labels.namespace, &mut labels.pvc] {
                *label = escape_label(label);
            }
        }
        Self { encoder, samples }
    }

    fn write(mut self) -> fmt::Result {
        let counter =
            |series: &mut MetricEncoder, value: u64| series.encode_counter::<NoLabelSet, _, u64>(&value, None);
        self.by_op("volume_operations", "Requests that succeeded", Counter, |to, op| counter(to, op.operations()))?;
        self.by_op("volume_bytes", "Bytes of requests that succeeded", Counter, |to, op| counter(to, op.bytes))?;
        self.by_op("volume_errors", "Requests that failed", Counter, |to, op| counter(to, op.errors))?;
        self.by_op("volume_request_seconds", "Latency of requests that succeeded", Histogram, histogram)?;
        let help = "Time during which the volume's limits held requests back";
        self.by_volume("volume_throttled_seconds", help, Counter, |to, reading| {
            to.encode_counter::<NoLabelSet, _, u64>(&reading.throttled.as_secs_f64(), None)
        })?;
        let help = "Requests without an answer";
        self.by_volume("volume_requests_in_flight", help, Gauge, |to, reading| to.encode_gauge(&reading.in_flight))?;
        let help = "Age of the oldest request without an answer; 0 if there is none";
        self.by_volume("volume_oldest_request_seconds", help, Gauge, |to, reading| {
            to.encode_gauge(&reading.oldest.as_secs_f64())
        })?;
        let [serving, fenced, failed] =
            [ExportState::Serving, ExportState::Fenced, ExportState::Failed].map(ExportState::as_str);
        let states = [serving, RECONNECTING, fenced, failed].map(|state| Some(("state", state)));
        self.family("volume_state", "1 for the state of the volume's device, 0 for the others", Gauge, &states, {
            |to, sample, at| to.encode_gauge(&i64::from(states[at] == Some(("state", sample.state))))
        })
    }

    fn by_op(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        value: impl Fn(&mut MetricEncoder, &OpReading) -> fmt::Result,
    ) -> fmt::Result {
        let ops = Op::LABELS.map(|op| Some(("op", op)));
        self.family(name, help, kind, &ops, |to, sample, at| value(to, &sample.reading.ops[at]))
    }

    fn by_volume(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        value: impl Fn(&mut MetricEncoder, &Reading) -> fmt::Result,
    ) -> fmt::Result {
        self.family(name, help, kind, &[None], |to, sample, _| value(to, &sample.reading))
    }

    /// Writes one series for each volume and each of the `extra` labels. `value` gets the index into `extra`.
    fn family(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        extra: &[Option<(&str, &str)>],
        value: impl Fn(&mut MetricEncoder, &Sample, usize) -> fmt::Result,
    ) -> fmt::Result {
        let mut family = self.encoder.encode_descriptor(name, help, None, kind)?;
        for sample in &self.samples {
            let VolumeLabels { volume, pool, namespace, pvc } = &sample.labels;
            let common = [("volume", &**volume), ("pool", pool), ("namespace", namespace), ("pvc", pvc)];
            for (at, extra) in extra.iter().enumerate() {
                let labels: Vec<_> = common.into_iter().chain(*extra).collect();
                value(&mut family.encode_family(&labels)?, sample, at)?;
            }
        }
        Ok(())
    }
}

fn histogram(series: &mut MetricEncoder, op: &OpReading) -> fmt::Result {
    // The encoder writes `f64::MAX` as `+Inf`.
    let bounds = BUCKETS_US.iter().map(|bound| *bound as f64 / 1e6).chain([f64::MAX]);
    let buckets: Vec<(f64, u64)> = bounds.zip(op.buckets).collect();
    series.encode_histogram::<NoLabelSet>(op.latency_us as f64 / 1e6, op.operations(), &buckets, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two fenced volumes with the same labels.
    #[derive(Debug)]
    struct Twins;

    impl Collector for Twins {
        fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
            let labels = VolumeLabels { volume: "v".into(), pvc: "a\"\\\n".into(), ..VolumeLabels::default() };
            let sample =
                |id| Sample { id: VolumeId(id), labels: labels.clone(), state: "fenced", reading: Reading::default() };
            Page::new(encoder, vec![sample(1), sample(2)]).write()
        }
    }

    #[test]
    fn labels_are_escaped_and_series_are_unique() {
        let page = cairn_metrics::Metrics::new("attach");
        page.ask(Twins);
        let text = page.text();
        let current: Vec<_> =
            text.lines().filter(|line| line.starts_with("cairn_volume_state") && line.ends_with('1')).collect();
        let rest = r#"pool="",namespace="",pvc="a\"\\\n",state="fenced"} 1"#;
        let line = |volume| format!(r#"cairn_volume_state{{role="attach",volume="{volume}",{rest}"#);
        assert_eq!(current, [line("id:1"), line("v")]);
        assert_eq!(
            text.lines().filter(|line| line.starts_with("cairn_volume_request_seconds_bucket")).count(),
            2 * 3 * 12
        );
    }
}
