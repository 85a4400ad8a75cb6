//! Helm upgrades and a rollback, beginning with release 0.1.0, while pods write to their volumes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::against_target;

use crate::kubernetes::{Kube, Writer};

const PAUSE_TARGET: Duration = Duration::from_secs(5);
const TIMEOUT_SECONDS: u64 = 180;

/// From 0.1.0, finalized, and on to another image with changes to fields that Kubernetes keeps immutable. Then security is
/// enabled and enforced.
pub(super) fn upgrade(k: &Kube) -> Result<()> {
    k.install_first_release(&[])?;
    let writers = std::thread::scope(|scope| {
        let start = |node: String| scope.spawn(move || Writer::start_on(k, &format!("on-{node}"), &node));
        let starting: Vec<_> = k.nodes().into_iter().map(start).collect();
        k.load_image("next")?;
        k.load_image("later")?;
        starting
            .into_iter()
            .map(|writer| writer.join().expect("starting a writer does not panic"))
            .collect::<Result<Vec<_>>>()
    })?;
    k.wait_healthy(TIMEOUT_SECONDS)?;

    let first = under_load(k, &writers, "upgrade from 0.1.0", || {
        k.upgrade(&["--reuse-values", "--set=image.tag=next"])?;
        wait_for_image(k, "next", |_| true)
    })?;
    k.until("the finalize", 60, || k.kubectl("exec -n cairn cairn-meta-0 -- cairn upgrade finalize").map(Some))?;
    // The keeper of 0.1.0 cannot freeze.
    let claim = k.get(&format!("pvc {}", writers[0].claim()))?;
    let volume = claim["spec"]["volumeName"].as_str().context("the claim has no volume")?;
    let snapshot = k.cairn_json(&format!("snapshot create upgraded --volume {volume}"))?;
    ensure!(snapshot["freeze"] == "frozen", "{snapshot}");
    k.wait_healthy(TIMEOUT_SECONDS)?;

    let second = under_load(k, &writers, "second upgrade", || {
        k.upgrade(&["--reuse-values", "--set=image.tag=later,storageClass.fsType=xfs,image.pullSecrets={registry}"])?;
        wait_for_image(k, "later", |_| true)
    })?;
    let class = k.get("storageclass cairn-block")?;
    ensure!(class["parameters"]["csi.storage.k8s.io/fstype"] == "xfs", "{class}");
    let keeper = k.get("daemonset cairn-keeper -n cairn")?;
    ensure!(keeper["spec"]["template"]["spec"]["imagePullSecrets"][0]["name"] == "registry", "{keeper}");

    // Only the old keeper has the devices until the new one starts.
    under_load(k, &writers, "keeper and attach pods deleted together", || {
        k.kubectl_args(&["delete", "pods", "-n", "cairn", "-l", "app.kubernetes.io/component in (keeper,attach)"])?;
        wait_for_image(k, "later", |_| true)
    })?;
    under_load(k, &writers, "migration to enforced security", || super::security::migrate(k))?;
    writers.iter().try_for_each(|writer| writer.verify().map(drop))?;
    against_target("longest pause in the upgrade from 0.1.0", first, PAUSE_TARGET)?;
    against_target("longest pause in the second upgrade", second, PAUSE_TARGET)
}

/// Before the finalize, 0.1.0 serves its own devices again, and those that the new release has made.
pub(super) fn rollback(k: &Kube) -> Result<()> {
    k.install_first_release(&[])?;
    // Both on one node: 0.1.0 cannot tell apart the devices of nodes that share a kernel.
    let old = Writer::start_on(k, "old", "node-1")?;
    k.load_image("next")?;
    k.upgrade(&["--reuse-values", "--set=image.tag=next"])?;
    let writers = [old, Writer::start_on(k, "new", "node-1")?];
    k.wait_healthy(TIMEOUT_SECONDS)?;
    under_load(k, &writers, "rollback to 0.1.0", || {
        // Without --wait: the chart of 0.1.0 does not replace keeper pods.
        k.helm("rollback cairn")?;
        wait_for_image(k, "first-release", |component| component != "keeper")
    })?;
    writers.iter().try_for_each(|writer| writer.verify().map(drop))
}

/// Returns the longest pause of any writer. None may see an error or be restarted.
pub(super) fn under_load(
    k: &Kube,
    writers: &[Writer<'_>],
    what: &str,
    action: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let identity = |writer: &Writer<'_>| -> Result<_> {
        Ok(k.get(&format!("pod {}", writer.pod()))?["status"]["containerStatuses"][0]["containerID"].clone())
    };
    let before = writers.iter().map(identity).collect::<Result<Vec<_>>>()?;
    let began = Instant::now();
    action()?;
    let mut pauses = Vec::new();
    for (writer, before) in writers.iter().zip(before) {
        writer.wait_progress(TIMEOUT_SECONDS)?;
        ensure!(writer.errors()? == 0, "{what}: {} had I/O errors", writer.pod());
        ensure!(identity(writer)? == before, "{what}: {} was restarted", writer.pod());
        pauses.push(writer.longest_pause(began)?);
    }
    k.say(&format!("{what}: {:.0?}; the writers' longest pauses were {pauses:.1?}", began.elapsed()));
    Ok(pauses.into_iter().max().unwrap_or_default())
}

/// Waits until the pods of the selected components are ready and run Cairn's image with this tag only. Jobs do not count.
fn wait_for_image(k: &Kube, tag: &str, selected: impl Fn(&str) -> bool) -> Result<()> {
    k.until(&format!("every pod to run the tag {tag}"), 2 * TIMEOUT_SECONDS, || {
        for pod in k.items("pods -n cairn")? {
            let (name, labels) = (&pod["metadata"]["name"], &pod["metadata"]["labels"]);
            let component = labels["app.kubernetes.io/component"].as_str().unwrap_or_default();
            if !selected(component) || !labels["job-name"].is_null() {
                continue;
            }
            let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
            let mut tags =
                containers.filter_map(|container| container["image"].as_str()?.strip_prefix("cairn.local/cairn:"));
            ensure!(tags.all(|found| found == tag), "{name} has another tag");
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            ensure!(conditions.any(|one| one["type"] == "Ready" && one["status"] == "True"), "{name} is not ready");
        }
        Ok(Some(()))
    })
}
