//! The verifying writer: a StatefulSet whose pod runs `tests/kubernetes/writer.sh`. The pod logs each acknowledged write in a
//! directory of this machine, so the log survives any fault of the volume, the node or the network.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::root;
use serde_json::{Value, json};

use super::Kube;
use super::images::BUSYBOX;
use super::programs::SOURCES;

const RECORD_BYTES: usize = 4096;
const START_TIMEOUT_SECONDS: u64 = 180;

pub(crate) struct Writer<'a> {
    kube: &'a Kube,
    name: String,
    log: PathBuf,
}

/// One acknowledged write. Times are the machine's uptime in seconds.
#[derive(Debug)]
struct Ack {
    /// When its container started, as the script prints it.
    run: String,
    node: String,
    record: usize,
    at: f64,
}

impl<'a> Writer<'a> {
    /// Starts one on a 1 GiB claim of the default class, and waits for its first write.
    pub(crate) fn start(kube: &'a Kube, name: &str) -> Result<Self> {
        Self::start_with(kube, name, |_| ())
    }

    /// The same on this node. It is only preferred, so that the pod can move.
    pub(crate) fn start_on(kube: &'a Kube, name: &str, node: &str) -> Result<Self> {
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
        let preferred =
            json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": term}]});
        let prefer = |set: &mut Value| set["spec"]["template"]["spec"]["affinity"] = json!({"nodeAffinity": preferred});
        let writer = Self::start_with(kube, name, prefer)?;
        ensure!(writer.node()? == node, "the scheduler put {name} on {} instead of {node}", writer.node()?);
        Ok(writer)
    }

    /// The same after a change to the StatefulSet. With `volumeMode: Block` it writes to the raw device.
    pub(crate) fn start_with(kube: &'a Kube, name: &str, change: impl FnOnce(&mut Value)) -> Result<Self> {
        let folder = kube.dir.join("writers").join(name);
        std::fs::create_dir_all(&folder)?;
        let container = json!({
            "name": "writer",
            "image": BUSYBOX,
            "command": ["sh", "-c", std::fs::read_to_string(root().join(SOURCES).join("writer.sh"))?],
            "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "log", "mountPath": "/log"}],
        });
        let mut set = json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {
                "selector": {"matchLabels": {"app": name}},
                "template": {
                    "metadata": {"labels": {"app": name}},
                    "spec": {"containers": [container], "volumes": [{"name": "log", "hostPath": {"path": folder}}]},
                },
                "volumeClaimTemplates": [{
                    "metadata": {"name": "data"},
                    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
                }],
            },
        });
        change(&mut set);
        if set["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"] == "Block" {
            let container = &mut set["spec"]["template"]["spec"]["containers"][0];
            container["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/volume"}]);
            container["volumeMounts"].as_array_mut().context("no mounts")?.retain(|mount| mount["name"] != "data");
        }
        kube.apply(&set.to_string())?;
        let writer = Self { kube, name: name.to_owned(), log: folder.join("events") };
        writer.wait_progress(START_TIMEOUT_SECONDS)?;
        kube.say(&format!("{name} writes on {}", writer.node()?));
        Ok(writer)
    }

    pub(crate) fn pod(&self) -> String {
        format!("{}-0", self.name)
    }

    pub(crate) fn claim(&self) -> String {
        format!("data-{}", self.pod())
    }

    /// Where the last acknowledged write was made.
    pub(crate) fn node(&self) -> Result<String> {
        Ok(self.acks()?.pop().context("no write was acknowledged")?.node)
    }

    /// How many writes have failed.
    pub(crate) fn errors(&self) -> Result<usize> {
        Ok(std::fs::read_to_string(&self.log)?.lines().filter(|line| line.starts_with("error ")).count())
    }

    /// Waits for a write that is acknowledged after this call.
    pub(crate) fn wait_progress(&self, seconds: u64) -> Result<()> {
        let now = uptime()?;
        self.wait("write", seconds, |acks| acks.last().filter(|ack| ack.at > now)).map(drop)
    }

    /// Waits until it writes on another node, and returns the time of its first write after it left `from`.
    pub(crate) fn wait_moved(&self, from: &str, seconds: u64) -> Result<Instant> {
        self.wait(&format!("leave {from}"), seconds, |acks| acks.iter().rev().take_while(|ack| ack.node != from).last())
    }

    /// Waits for a container that started after `since`, and returns the time of its first write.
    pub(crate) fn wait_restarted(&self, since: Instant, seconds: u64) -> Result<Instant> {
        let since = uptime()? - since.elapsed().as_secs_f64();
        self.wait("restart", seconds, |acks| acks.iter().find(|ack| ack.run.parse().is_ok_and(|run: f64| run > since)))
    }

    fn wait(&self, verb: &str, seconds: u64, find: impl Fn(&[Ack]) -> Option<&Ack>) -> Result<Instant> {
        let what = format!("{} to {verb}", self.name);
        let at = self.kube.until(&what, seconds, || Ok(find(&self.acks()?).map(|ack| ack.at)))?;
        Ok(Instant::now() - Duration::from_secs_f64((uptime()? - at).max(0.0)))
    }

    /// Reads every acknowledged record back, past the page cache, and returns their number.
    pub(crate) fn verify(&self) -> Result<usize> {
        let acks = self.acks()?;
        let bytes = acks.iter().map(|ack| (ack.record + 1) * RECORD_BYTES).max().context("nothing was written")?;
        let read = format!(
            "f=/data/records; [ -b /dev/volume ] && f=/dev/volume; dd if=$f iflag=direct bs=65536 count={}",
            bytes.div_ceil(65536)
        );
        // The kubelet may not have reported the new container yet.
        let data = self.kube.until("the records", 60, || self.kube.exec("default", &self.pod(), &read).map(Some))?;
        check(&acks, data.as_bytes()).with_context(|| format!("writer {}", self.name))?;
        self.kube.say(&format!("{} has all {} acknowledged records", self.name, acks.len()));
        Ok(acks.len())
    }

    /// The longest time without an acknowledged write, from `since` until now.
    pub(crate) fn longest_pause(&self, since: Instant) -> Result<Duration> {
        let (acks, now) = (self.acks()?, uptime()?);
        Ok(Duration::from_secs_f64(longest_pause(&acks, now - since.elapsed().as_secs_f64(), now)))
    }

    fn acks(&self) -> Result<Vec<Ack>> {
        Ok(parse(&std::fs::read_to_string(&self.log).context("the pod has not started")?))
    }
}

fn uptime() -> Result<f64> {
    Ok(std::fs::read_to_string("/proc/uptime")?.split(' ').next().unwrap_or_default().parse()?)
}

fn parse(log: &str) -> Vec<Ack> {
    let ack = |line: &str| {
        let ["ack", run, node, record, at] = line.strip_suffix('\n')?.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Ack { run: run.to_owned(), node: node.to_owned(), record: record.parse().ok()?, at: at.parse().ok()? })
    };
    log.split_inclusive('\n').filter_map(ack).collect()
}

/// Every record is on the volume, and no container had a write acknowledged after its successor's first.
fn check(acks: &[Ack], data: &[u8]) -> Result<()> {
    let mut runs: Vec<&str> = Vec::new();
    for Ack { run, node, record, .. } in acks {
        if runs.last() != Some(&run.as_str()) {
            ensure!(
                !runs.contains(&run.as_str()),
                "two writers at once: the older one wrote record {record} on {node}"
            );
            runs.push(run);
        }
        let expected = format!("{:<1$}\n", format!("{run} {node} {record}"), RECORD_BYTES - 1);
        let found = data.get(record * RECORD_BYTES..(record + 1) * RECORD_BYTES).unwrap_or_default();
        let start = String::from_utf8_lossy(&found[..found.len().min(40)]);
        ensure!(found == expected.as_bytes(), "record {record}, acknowledged on {node}, is lost: found {start:?}");
    }
    Ok(())
}

fn longest_pause(acks: &[Ack], since: f64, now: f64) -> f64 {
    let times: Vec<f64> =
        [since].into_iter().chain(acks.iter().map(|ack| ack.at).filter(|at| *at > since)).chain([now]).collect();
    times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOVED: &str = "ack 1.00 a 0 2.00\nerror 1.00 a 1 3.00\nack 8.00 b 1 9.00\n";

    fn volume(records: &[&str]) -> Vec<u8> {
        records.iter().flat_map(|text| format!("{text:<4095}\n").into_bytes()).collect()
    }

    #[test]
    fn a_missing_or_overwritten_record_is_found() {
        check(&parse(MOVED), &volume(&["1.00 a 0", "8.00 b 1"])).unwrap();
        for records in [&["1.00 a 0"][..], &["1.00 a 0", "1.00 a 1"]] {
            let error = check(&parse(MOVED), &volume(records)).unwrap_err().to_string();
            assert!(error.starts_with("record 1, acknowledged on b, is lost"), "{error}");
        }
    }

    #[test]
    fn a_write_of_the_old_pod_after_the_move_is_found() {
        let acks = parse(&format!("{MOVED}ack 1.00 a 2 9.50\n"));
        let error = check(&acks, &volume(&["1.00 a 0", "8.00 b 1", "1.00 a 2"])).unwrap_err().to_string();
        assert!(error.starts_with("two writers at once"), "{error}");
    }

    #[test]
    fn a_pause_that_still_lasts_counts() {
        let acks = parse(&format!("{MOVED}ack 8.00 b 2 1"));
        assert_eq!(
            [(0.0, 10.0), (5.0, 10.0), (0.0, 20.0)].map(|(from, to)| longest_pause(&acks, from, to)),
            [7.0, 4.0, 11.0]
        );
    }
}
