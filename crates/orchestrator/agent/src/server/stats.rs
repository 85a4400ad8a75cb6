//! Current resource usage of the node and its containers, in the format of the kubelet's summary API.
//!
//! CPU usage is the rate between two samples taken during the request. Nothing is measured or kept between requests.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cairn_proto::cri;
use serde_json::{Value, json};

use super::Endpoint;
use crate::cri::{CriError, own};
use crate::names::label;

/// Time between the two samples.
const WINDOW: Duration = Duration::from_secs(1);
const SECOND_NS: u128 = 1_000_000_000;

/// Takes two samples and reports the usage between them.
pub(super) async fn summary(endpoint: &Endpoint) -> Result<Value, CriError> {
    let labels = own(&endpoint.node);
    let before = (Ticks::now(), endpoint.runtime.stats_of(&labels).await?);
    tokio::time::sleep(WINDOW).await;
    let after = (Ticks::now(), endpoint.runtime.stats_of(&labels).await?);
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    Ok(json!({
        "node": {
            "nodeName": endpoint.node,
            "cpu": {"usageNanoCores": after.0.since(before.0)},
            "memory": {"workingSetBytes": memory_in_use(&meminfo)},
        },
        "pods": pods(&before.1, &after.1),
    }))
}

/// Adds the usage of each pod's claims to a summary.
pub(super) async fn add_claims(endpoint: &Endpoint, summary: &mut Value) {
    let pods = &endpoint.pods.all();
    let each = summary["pods"].as_array_mut().into_iter().flatten().map(|shown| async move {
        if let Some(pod) = pods.iter().find(|pod| pod.metadata.uid.as_deref() == shown["podRef"]["uid"].as_str()) {
            shown["volume"] = endpoint.volumes.usage(pod).await.into();
        }
    });
    futures::future::join_all(each).await;
}

/// Of all processors together, since the machine started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Ticks {
    processors: u64,
    busy: u64,
    all: u64,
}

impl Ticks {
    fn now() -> Ticks {
        Ticks::read(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// From the lines `cpu`, the sum, and `cpu0`, `cpu1`, ..: user, nice, system, idle, iowait, irq, softirq, steal. What
    /// comes after these is in `user` already.
    fn read(stat: &str) -> Ticks {
        let lines = stat.lines().filter(|line| line.starts_with("cpu"));
        let sum = stat.lines().find_map(|line| line.strip_prefix("cpu ")).unwrap_or_default();
        let ticks: Vec<u64> = sum.split_whitespace().take(8).filter_map(|word| word.parse().ok()).collect();
        let all: u64 = ticks.iter().sum();
        let idle: u64 = ticks.iter().skip(3).take(2).sum();
        Ticks { processors: (lines.count() as u64).saturating_sub(1), busy: all - idle, all }
    }

    /// CPU usage in nanocores.
    fn since(self, before: Ticks) -> u64 {
        let (busy, all) = (self.busy.saturating_sub(before.busy), self.all.saturating_sub(before.all));
        rate(busy.saturating_mul(self.processors), all)
    }
}

/// Billionths of `used` in each one of `passed`.
fn rate(used: u64, passed: u64) -> u64 {
    u64::try_from(u128::from(used) * SECOND_NS / u128::from(passed.max(1))).unwrap_or(u64::MAX)
}

/// Memory that the kernel cannot reclaim.
fn memory_in_use(meminfo: &str) -> u64 {
    let bytes = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).map_or(0, |kib| kib * 1024)
    };
    bytes("MemTotal:").saturating_sub(bytes("MemAvailable:"))
}

/// When a container's time was read, and how much it was; both in nanoseconds.
fn worked(stats: &cri::ContainerStats) -> Option<(u64, u64)> {
    let cpu = stats.cpu.as_ref()?;
    Some((u64::try_from(cpu.timestamp).ok()?, cpu.usage_core_nano_seconds.as_ref()?.value))
}

fn labelled<'a>(about: &'a cri::ContainerAttributes, key: &str) -> &'a str {
    about.labels.get(key).map_or("", String::as_str)
}

/// Container usage by pod. A container missing from either sample has no rate and is left out.
fn pods(before: &[cri::ContainerStats], after: &[cri::ContainerStats]) -> Value {
    let id = |stats: &cri::ContainerStats| stats.attributes.as_ref().map(|about| about.id.clone());
    let earlier: HashMap<String, (u64, u64)> =
        before.iter().filter_map(|stats| Some((id(stats)?, worked(stats)?))).collect();
    let mut pods: BTreeMap<[&str; 3], Vec<Value>> = BTreeMap::new();
    for stats in after {
        let (Some(about), Some((at, nanos))) = (&stats.attributes, worked(stats)) else { continue };
        let Some((since, had)) = earlier.get(&about.id) else { continue };
        let pod = [label::POD_NAMESPACE, label::POD_NAME, label::POD_UID].map(|key| labelled(about, key));
        let memory = stats.memory.as_ref().and_then(|memory| memory.working_set_bytes.as_ref());
        pods.entry(pod).or_default().push(json!({
            "name": labelled(about, label::CONTAINER_NAME),
            "cpu": {
                "usageNanoCores": rate(nanos.saturating_sub(*had), at.saturating_sub(*since)),
                "usageCoreNanoSeconds": nanos,
            },
            "memory": {"workingSetBytes": memory.map_or(0, |bytes| bytes.value)},
        }));
    }
    let shown = pods.into_iter().map(|([namespace, name, uid], containers)| {
        json!({"podRef": {"name": name, "namespace": namespace, "uid": uid}, "containers": containers})
    });
    shown.collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use cairn_proto::cri;
    use serde_json::json;

    use super::{Ticks, memory_in_use, pods};

    #[test]
    fn a_node_is_as_busy_as_its_processors_were() {
        let before = Ticks::read("cpu  100 0 50 800 50 0 0 0 7 0\ncpu0 1\ncpu1 1\nintr 5\n");
        assert_eq!(before, Ticks { processors: 2, busy: 150, all: 1000 });
        // 200 ticks passed on two processors together; 50 of them were work: half a processor.
        let after = Ticks::read("cpu  130 0 70 940 60 0 0 0 7 0\ncpu0 1\ncpu1 1\n");
        assert_eq!(after.since(before), 500_000_000);
        assert_eq!(before.since(before), 0);
        assert_eq!(memory_in_use("MemTotal: 8 kB\nMemFree: 1 kB\nMemAvailable: 5 kB\n"), 3 << 10);
    }

    fn stats(id: &str, at: i64, nanos: u64) -> cri::ContainerStats {
        let labels = [
            ("io.kubernetes.pod.namespace", "n"),
            ("io.kubernetes.pod.name", "web"),
            ("io.kubernetes.pod.uid", "u"),
            ("io.kubernetes.container.name", id),
        ];
        let labels: HashMap<String, String> = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        cri::ContainerStats {
            attributes: Some(cri::ContainerAttributes { id: id.into(), labels, ..Default::default() }),
            cpu: Some(cri::CpuUsage {
                timestamp: at,
                usage_core_nano_seconds: Some(cri::UInt64Value { value: nanos }),
                ..Default::default()
            }),
            memory: Some(cri::MemoryUsage {
                working_set_bytes: Some(cri::UInt64Value { value: 4096 }),
                ..Default::default()
            }),
            writable_layer: None,
        }
    }

    #[test]
    fn a_container_that_just_started_has_no_rate_yet() {
        let before = [stats("a", 1_000_000_000, 100)];
        let after = [stats("a", 3_000_000_000, 500_000_100), stats("b", 3_000_000_000, 7)];
        let cpu = json!({"usageNanoCores": 250_000_000, "usageCoreNanoSeconds": 500_000_100});
        let container = json!({"name": "a", "cpu": cpu, "memory": {"workingSetBytes": 4096}});
        let pod = json!({"podRef": {"name": "web", "namespace": "n", "uid": "u"}, "containers": [container]});
        assert_eq!(pods(&before, &after), json!([pod]));
    }
}
