//! The names, labels and values of the cluster's metrics. `docs/operating/metrics.md` lists them.

use std::collections::BTreeSet;

use cairn_meta_core::health::CODES;
use cairn_meta_core::summary::{OsdSummary, PoolSummary, Summary};
use cairn_metrics::Gauges;
use cairn_proto::claim::Claim;
use cairn_proto::meta::{BackupPolicy, HealthReply, Volume};

pub(super) const ROLE: &str = "meta";

/// Name, help and value of a gauge that has one series for each `T`.
type Gauge<T> = (&'static str, &'static str, fn(&T) -> u64);

const OSD_GAUGES: [Gauge<OsdSummary>; 4] = [
    ("osd_up", "1 if the OSD is up", |osd| osd.up.into()),
    ("osd_in", "1 if placement uses the OSD", |osd| osd.placed.into()),
    ("osd_used_bytes", "Used space of the OSD, as last reported", |osd| osd.used),
    ("osd_capacity_bytes", "Size of the OSD", |osd| osd.capacity),
];

const POOL_GAUGES: [Gauge<PoolSummary>; 9] = [
    ("pool_raw_used_bytes", "Used space of the OSDs that the pool may use", |pool| pool.raw_used),
    ("pool_raw_capacity_bytes", "Size of the OSDs that the pool may use", |pool| pool.raw_capacity),
    ("pool_free_bytes", "Volume data that can still be written to the pool", |pool| pool.free),
    ("pool_available_bytes", "Free space of the pool, limited by its quotas", |pool| pool.status.available),
    ("pool_provisioned_bytes", "Total size of the pool's volumes, with the trash", |pool| pool.status.provisioned),
    ("pool_trashed_bytes", "Total size of the pool's volumes in the trash", |pool| pool.status.trashed_bytes),
    ("pool_quota_bytes", "Limit of the provisioned size; 0: none", |pool| pool.status.rules.unwrap_or_default().quota),
    ("pool_volumes", "Volumes of the pool, with the trash", |pool| pool.status.volumes),
    ("pool_max_volumes", "Limit of the volumes; 0: none", |pool| pool.status.rules.unwrap_or_default().max_volumes),
];

pub(super) fn health(gauges: &mut Gauges, health: &HealthReply) {
    let status = match health.status.as_str() {
        "OK" => 0,
        "WARN" => 1,
        _ => 2,
    };
    gauges.single("health_status", "Overall health: 0 is OK, 1 is WARN, 2 is ERROR", status);
    // A set, because Prometheus rejects a series that occurs twice.
    let mut series = BTreeSet::new();
    for check in &health.checks {
        series.insert(([check.code.as_str(), &check.severity, if check.muted { "true" } else { "false" }], 1));
    }
    let passing = CODES.iter().filter(|(code, _)| health.checks.iter().all(|check| check.code != *code));
    series.extend(passing.map(|(code, _)| ([*code, "OK", "false"], 0)));
    gauges.family("health_check", "1 if the health check is raised", ["code", "severity", "muted"], series);
}

pub(super) fn cluster(gauges: &mut Gauges, summary: &Summary, now_s: u64) {
    for (name, help, value) in OSD_GAUGES {
        let series =
            |osd: &OsdSummary| ([osd.id.0.to_string(), osd.host.clone(), osd.device_class.clone()], value(osd));
        gauges.family(name, help, ["osd", "host", "device_class"], summary.osds.iter().map(series));
    }
    let pools = || summary.pools.iter();
    for (name, help, value) in POOL_GAUGES {
        gauges.family(name, help, ["pool"], pools().map(|pool| ([&pool.name], value(pool))));
    }
    let pgs = pools().flat_map(|pool| pool.pgs.map(|(state, count)| ([pool.name.as_str(), state], count)));
    gauges.family("pool_pgs", "Placement groups of the pool, by state", ["pool", "state"], pgs);

    let scrubs = pools().flat_map(|pool| {
        [([pool.name.as_str(), "light"], pool.light_scrubs), ([pool.name.as_str(), "deep"], pool.deep_scrubs)]
    });
    let age = |ended_s: Option<u64>| ended_s.map_or(0, |ended_s| now_s.saturating_sub(ended_s));
    let ages = scrubs.clone().map(|(labels, scrubs)| (labels, age(scrubs.oldest_s)));
    gauges.family("pool_scrub_age_seconds", "The longest time since a PG's last scrub", ["pool", "depth"], ages);
    let never = scrubs.map(|(labels, scrubs)| (labels, scrubs.never));
    gauges.family("pool_unscrubbed_pgs", "PGs that have never been scrubbed", ["pool", "depth"], never);

    gauges.single("moving_pgs", "PGs that are being recovered or moved", summary.moving_pgs);
    gauges.single("moving_bytes", "Estimate of what backfills have yet to copy", summary.moving_bytes);
}

pub(super) fn backup_policies(gauges: &mut Gauges, policies: &[BackupPolicy]) {
    let succeeded = |policy: &BackupPolicy| policy.status.as_ref().map_or(0, |status| status.succeeded_at_s);
    let series = policies.iter().map(|policy| ([&policy.name], succeeded(policy)));
    let help = "When a run of the policy last ended without a failure; 0: never";
    gauges.family("backup_policy_last_success_timestamp_seconds", help, ["policy"], series);
}

/// What the series of one volume need of it.
pub(super) struct VolumeSeries {
    labels: [String; 4],
    size: u64,
    last_backup_at_s: u64,
}

impl VolumeSeries {
    pub(super) fn of(volume: &Volume) -> Self {
        let (namespace, pvc) = Claim::of(&volume.labels).map_or(("", ""), |claim| (claim.namespace, claim.name));
        Self {
            labels: [&volume.name, &volume.pool_name, namespace, pvc].map(str::to_owned),
            size: volume.size,
            last_backup_at_s: volume.last_backup_at_s,
        }
    }
}

pub(super) fn volumes(gauges: &mut Gauges, volumes: &[VolumeSeries], truncated: bool) {
    const LABELS: [&str; 4] = ["volume", "pool", "namespace", "pvc"];
    let info = volumes.iter().map(|volume| (volume.labels.each_ref(), 1));
    gauges.family("volume_info", "A volume, with its pool and its claim; always 1", LABELS, info);
    let sizes = volumes.iter().map(|volume| (volume.labels.each_ref(), volume.size));
    gauges.family("volume_size_bytes", "Size of the volume", LABELS, sizes);
    let backed_up = volumes.iter().filter(|volume| volume.last_backup_at_s != 0);
    let times = backed_up.map(|volume| (volume.labels.each_ref(), volume.last_backup_at_s));
    gauges.family(
        "volume_last_backup_timestamp_seconds",
        "When the volume's newest good backup was taken",
        LABELS,
        times,
    );
    gauges.single("volume_info_truncated", "1 if there are more volumes than have series", u8::from(truncated));
}
