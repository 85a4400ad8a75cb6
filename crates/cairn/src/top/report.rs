//! Filters, groups and sorts one sample into rows. Serialized, a [`Report`] is the output of `-o json`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_activity::{Activity, Daemon, OsdRates, Rates, VolumeRates};
use clap::ValueEnum;
use serde::Serialize;

use super::names::{Known, Name};

/// What a row stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum By {
    /// Each attached volume.
    #[default]
    #[value(alias = "volumes")]
    Volume,
    /// Each attached PersistentVolumeClaim.
    #[value(aliases = ["claims", "pvc"])]
    Claim,
    /// The sum over each namespace's claims.
    #[value(aliases = ["namespaces", "ns"])]
    Namespace,
    /// The requests that each OSD serves as primary.
    #[value(alias = "osds")]
    Osd,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Sort {
    /// Most requests per second first.
    #[default]
    Iops,
    /// Most bytes per second first.
    Throughput,
    /// Highest mean latency first. A request that has waited longer counts instead.
    Latency,
    /// By name; OSDs by id.
    Name,
}

/// Which rows are shown, and in which order.
#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct Selection {
    /// What each row stands for.
    #[arg(long, default_value = "volume")]
    pub(super) by: By,
    /// The order of the rows.
    #[arg(long, default_value = "iops")]
    pub(super) sort: Sort,
    /// Show only the first N rows. The total still covers all.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) limit: Option<u32>,
    /// Only the volumes of this pool.
    #[arg(long)]
    pub(super) pool: Option<String>,
    /// Only the volumes of this namespace's claims. With `kubectl cairn`, which has its own --namespace, use the alias.
    #[arg(long, visible_alias = "claim-namespace")]
    pub(super) namespace: Option<String>,
}

impl Selection {
    pub(super) fn is_filtered(&self) -> bool {
        self.pool.is_some() || self.namespace.is_some()
    }

    fn matches(&self, name: Option<&Name>) -> bool {
        let (pool, claim) = (name.map(|name| &name.pool), name.and_then(|name| name.claim.as_ref()));
        self.pool.as_ref().is_none_or(|wanted| pool == Some(wanted))
            && self.namespace.as_ref().is_none_or(|wanted| claim.is_some_and(|(namespace, _)| namespace == wanted))
    }
}

/// The rates of one interval, before they are filtered and grouped.
#[derive(Default)]
pub(super) struct Sample {
    /// The end of the interval.
    pub(super) time: jiff::Timestamp,
    pub(super) activity: Activity,
    pub(super) names: Known,
    /// Daemons that should report, but are not connected.
    pub(super) missing: Vec<Daemon>,
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// RFC 3339, in whole seconds.
    pub(super) time: String,
    pub(super) by: By,
    /// The sum over all rows, including those beyond the limit.
    pub(super) total: Io,
    /// The number of rows before the limit.
    pub(super) row_count: usize,
    pub(super) rows: Vec<Row>,
    /// Daemons of this view that are not connected, that did not answer, and that have no rates yet.
    pub(super) missing: Vec<String>,
    pub(super) silent: Vec<String>,
    pub(super) starting: Vec<String>,
    /// Attached volumes whose name could not be looked up. They match no filter and belong to no claim.
    pub(super) unnamed_volumes: usize,
}

/// A field that does not apply to the row is `None`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Row {
    pub(super) name: String,
    /// Of the volume or the OSD.
    pub(super) id: Option<u64>,
    pub(super) volumes: Vec<String>,
    pub(super) pools: BTreeSet<String>,
    pub(super) namespace: Option<String>,
    pub(super) pvc: Option<String>,
    /// The nodes that have the volumes attached, or the OSD's host.
    pub(super) hosts: BTreeSet<String>,
    #[serde(flatten)]
    pub(super) io: Io,
    /// From 0 to 1.
    pub(super) throttled_ratio: Option<f64>,
    pub(super) in_flight: Option<u64>,
    pub(super) oldest_request_s: Option<f64>,
    pub(super) recovery_bytes_per_s: Option<f64>,
    #[serde(skip)]
    rates: Rates,
}

/// A latency is `None` if no such request succeeded.
#[derive(Debug, Default, Serialize)]
pub(super) struct Io {
    pub(super) read_iops: f64,
    pub(super) write_iops: f64,
    pub(super) discard_iops: f64,
    pub(super) read_bytes_per_s: f64,
    pub(super) write_bytes_per_s: f64,
    pub(super) read_latency_s: Option<f64>,
    pub(super) write_latency_s: Option<f64>,
    pub(super) errors_per_s: f64,
}

impl From<Rates> for Io {
    fn from(rates: Rates) -> Self {
        Self {
            read_iops: rates.read.iops,
            write_iops: rates.write.iops,
            discard_iops: rates.discard.iops,
            read_bytes_per_s: rates.read.bytes_per_s,
            write_bytes_per_s: rates.write.bytes_per_s,
            read_latency_s: rates.read.latency().as_ref().map(Duration::as_secs_f64),
            write_latency_s: rates.write.latency().as_ref().map(Duration::as_secs_f64),
            errors_per_s: rates.errors_per_s(),
        }
    }
}

impl Report {
    pub(super) fn new(Sample { time, activity, names, missing }: &Sample, selection: &Selection) -> Self {
        let is_osd = selection.by == By::Osd;
        let mut rows = match is_osd {
            true => activity.osds.iter().map(Row::of_osd).collect(),
            false => volume_rows(activity, names, selection),
        };
        // The sort is stable, so equal rows stay in the order of their names.
        rows.sort_by(|a, b| b.weight(selection.sort).total_cmp(&a.weight(selection.sort)));
        let (total, row_count) = (rows.iter().map(|row| row.rates).sum::<Rates>().into(), rows.len());
        rows.truncate(selection.limit.map_or(usize::MAX, |limit| limit as usize));
        let of_view = |daemons: &[Daemon]| -> Vec<String> {
            daemons.iter().filter(|daemon| daemon.osd.is_some() == is_osd).map(ToString::to_string).collect()
        };
        Self {
            time: format!("{time:.0}"),
            by: selection.by,
            total,
            row_count,
            rows,
            missing: of_view(missing),
            silent: of_view(&activity.silent),
            starting: of_view(&activity.starting),
            unnamed_volumes: activity
                .volumes
                .iter()
                .filter(|rates| !is_osd && !names.contains_key(&rates.volume))
                .count(),
        }
    }
}

/// In the order of their names.
fn volume_rows(activity: &Activity, names: &Known, selection: &Selection) -> Vec<Row> {
    let mut rows: BTreeMap<(String, Option<u64>), Row> = BTreeMap::new();
    for volume in &activity.volumes {
        let (id, name) = (volume.volume.0, names.get(&volume.volume));
        let volume_name = name.map_or_else(|| format!("id:{id}"), |name| name.volume.clone());
        let (namespace, pvc) = name.and_then(|name| name.claim.clone()).unzip();
        let (row_name, id, pvc) = match (selection.by, &namespace, pvc) {
            _ if !selection.matches(name) => continue,
            (By::Volume, _, pvc) => (volume_name.clone(), Some(id), pvc),
            (By::Claim, Some(namespace), Some(pvc)) => (format!("{namespace}/{pvc}"), None, Some(pvc)),
            (By::Namespace, Some(namespace), _) => (namespace.clone(), None, None),
            _ => continue,
        };
        let row = rows.entry((row_name.clone(), id));
        let row = row.or_insert_with(|| Row { name: row_name, id, namespace, pvc, ..Row::default() });
        row.volumes.push(volume_name);
        row.pools.extend(name.map(|name| name.pool.clone()));
        row.add(volume);
    }
    rows.into_values().collect()
}

impl Row {
    fn of_osd(osd: &OsdRates) -> Self {
        Self {
            name: osd.osd.to_string(),
            id: Some(osd.osd.0.into()),
            hosts: [osd.host.clone()].into(),
            io: osd.rates.into(),
            recovery_bytes_per_s: Some(osd.recovery_bytes_per_s),
            rates: osd.rates,
            ..Self::default()
        }
    }

    /// A group is as throttled as its most throttled volume.
    fn add(&mut self, volume: &VolumeRates) {
        self.hosts.extend(volume.nodes.iter().cloned());
        self.rates = self.rates + volume.rates;
        self.io = self.rates.into();
        self.throttled_ratio = Some(volume.throttled.max(self.throttled_ratio.unwrap_or(0.0)));
        self.in_flight = Some(volume.in_flight + self.in_flight.unwrap_or(0));
        let oldest = volume.oldest.as_ref().map(Duration::as_secs_f64);
        self.oldest_request_s = self.oldest_request_s.into_iter().chain(oldest).reduce(f64::max);
    }

    fn weight(&self, sort: Sort) -> f64 {
        match sort {
            Sort::Iops => self.rates.iops(),
            Sort::Throughput => self.rates.bytes_per_s(),
            // A stalled volume completes nothing, and so has no latency.
            Sort::Latency => {
                self.rates.latency().unwrap_or_default().as_secs_f64().max(self.oldest_request_s.unwrap_or(0.0))
            }
            Sort::Name => 0.0,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use cairn_activity::OpRates;
    use cairn_types::{OsdId, VolumeId};

    use super::*;

    /// Three claims in two namespaces, of which `c` is stalled, and a volume without a name.
    pub(in crate::top) fn report(selection: &Selection) -> Report {
        let volume = |id, iops: f64, bytes_per_s, latency_s: f64| {
            let write = OpRates { iops, bytes_per_s, queue_depth: iops * latency_s, errors_per_s: 0.0 };
            let rates = Rates { write, ..Rates::default() };
            VolumeRates { volume: VolumeId(id), nodes: vec![format!("n{id}")], rates, ..VolumeRates::default() }
        };
        let stalled = VolumeRates { in_flight: 3, oldest: Some(Duration::from_secs(40)), ..volume(3, 0.0, 0.0, 0.0) };
        let volumes =
            vec![volume(1, 100.0, 9e6, 0.005), volume(2, 300.0, 1e6, 0.001), stalled, volume(4, 1.0, 512.0, 0.1)];
        let name = |id, volume: &str, pool: &str, namespace: &str| {
            let claim = Some((namespace.to_owned(), format!("data-{volume}")));
            (VolumeId(id), Name { volume: volume.into(), pool: pool.into(), claim })
        };
        let names =
            [name(1, "a", "ssd", "shop"), name(2, "b", "hdd", "shop"), name(3, "c", "ssd", "mail\x1b[2J")].into();
        let silent = [None, Some(OsdId(7))].map(|osd| Daemon { osd, host: "n9".into() }).into();
        let missing = (0..7).map(|id| Daemon { osd: Some(OsdId(id)), host: "n8".into() }).collect();
        let activity = Activity { volumes, silent, ..Activity::default() };
        Report::new(&Sample { activity, names, missing, ..Sample::default() }, selection)
    }

    fn names(selection: Selection) -> Vec<String> {
        report(&selection).rows.into_iter().map(|row| row.name).collect()
    }

    #[test]
    fn rows_are_sorted_and_a_stalled_volume_is_the_slowest() {
        let sorted = |sort| names(Selection { sort, ..Selection::default() });
        assert_eq!(sorted(Sort::Iops), ["b", "a", "id:4", "c"]);
        assert_eq!(sorted(Sort::Throughput), ["a", "b", "id:4", "c"]);
        assert_eq!(sorted(Sort::Latency), ["c", "id:4", "a", "b"]);
        assert_eq!(sorted(Sort::Name), ["a", "b", "c", "id:4"]);
    }

    #[test]
    fn filters_and_groups_leave_out_volumes_without_a_claim() {
        let (pool, namespace) = (Some("ssd".to_owned()), Some("shop".to_owned()));
        assert_eq!(names(Selection { pool: pool.clone(), ..Selection::default() }), ["a", "c"]);
        assert_eq!(names(Selection { by: By::Claim, pool, namespace, ..Selection::default() }), ["shop/data-a"]);
        let grouped = report(&Selection { by: By::Namespace, ..Selection::default() });
        let shop = &grouped.rows[0];
        assert_eq!((grouped.row_count, shop.volumes.len(), shop.hosts.len(), shop.io.write_iops), (2, 2, 2, 400.0));
        assert_eq!(shop.io.write_latency_s, Some(0.002), "weighted by requests");
    }

    #[test]
    fn the_total_ignores_the_limit_and_each_view_names_its_silent_daemons() {
        let limited = report(&Selection { limit: Some(1), ..Selection::default() });
        assert_eq!((limited.rows.len(), limited.row_count, limited.total.write_iops), (1, 4, 401.0));
        assert_eq!((limited.silent, limited.unnamed_volumes), (vec!["attach on n9".to_owned()], 1));
        assert_eq!(report(&Selection { by: By::Osd, ..Selection::default() }).silent, ["osd-7 on n9"]);
    }
}
