//! Planned work on a cluster: lost metadata pods, a shutdown, a reinstall, node replacement, and a rollout of two OSD sets.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::kubernetes::client::is_true;
use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 180;
const META: &str = "-n cairn -l app.kubernetes.io/component=meta";
const GUARD: &str = "app.kubernetes.io/component=guard";
const TWO_SETS: &str = "osds: [{name: a, disks: [{size: 2Gi}]}, {name: b, disks: [{size: 2Gi}]}]";

/// With more nodes than members, each member returns to its own directory.
pub(super) fn members(k: &Kube) -> Result<()> {
    let writer = Writer::start(k, "writer")?;
    k.add_node()?;
    let before = members_and_nodes(k)?;
    let check = |what: &str, began: Instant| -> Result<()> {
        let after = members_and_nodes(k)?;
        ensure!(after == before, "{what}: the members were {before:?}, and are {after:?}");
        k.say(&format!("{what}: all members vote after {:.0?}", began.elapsed()));
        writer.wait_progress(TIMEOUT_SECONDS)?;
        k.until("the writer's data", 60, || writer.verify().map(Some)).map(drop)
    };

    let began = Instant::now();
    k.kubectl(&format!("delete pods {META}"))?;
    check("all metadata pods deleted", began)?;
    ensure!(writer.errors()? == 0, "the writer had I/O errors");

    wait_for_budget(k, 1)?;
    scale_operator(k, 0)?;
    k.kubectl(&format!("delete pods {META}"))?;
    wait_for_budget(k, 0).context("without operator and metadata, the guards must close the budget")?;
    k.shutdown()?;
    let began = Instant::now();
    k.start()?;
    scale_operator(k, 2)?;
    check("cluster started without metadata pods", began)?;

    k.kubectl("scale statefulset writer --replicas=0")?;
    k.until("the volume to be detached", TIMEOUT_SECONDS, || {
        Ok(k.items("volumeattachments")?.is_empty().then_some(()))
    })?;
    k.helm("uninstall cairn")?;
    k.until("all pods and budgets to be gone", TIMEOUT_SECONDS, || {
        Ok(k.items("pods,pdb -n cairn")?.is_empty().then_some(()))
    })?;
    // As after the namespace was deleted: only the directories tell that there is a cluster, and where.
    k.kubectl("delete configmap cairn-meta-nodes cairn-cluster cairn-roots -n cairn")?;
    k.kubectl("delete secret cairn-ca -n cairn")?;
    let began = Instant::now();
    k.install(&[])?;
    k.kubectl("scale statefulset writer --replicas=1")?;
    check("reinstalled without records", began)
}

/// Concurrent drains, and then every node is drained and deleted as soon as `kubectl drain` returns.
pub(super) fn replace_nodes(k: &Kube) -> Result<()> {
    let writer = Writer::start(k, "writer")?;
    let old = k.nodes();
    wait_for_budget(k, 1)?;
    let evict_guard =
        |node| k.kubectl(&format!("drain {node} --ignore-daemonsets --pod-selector={GUARD} --timeout=13s"));
    let results: Vec<_> = thread::scope(|scope| {
        let drains: Vec<_> = old.iter().map(|node| scope.spawn(move || evict_guard(node))).collect();
        drains.into_iter().map(|drain| drain.join().expect("a drain does not panic")).collect()
    });
    ensure!(results.iter().filter(|result| result.is_ok()).count() == 1, "not exactly one drain passed: {results:?}");
    k.kubectl(&format!("uncordon {}", old.join(" ")))?;

    let began = Instant::now();
    let mut replacement_is_due = false;
    for node in &old {
        // The drain begins before the last node's replacement exists, and has to wait for it.
        thread::scope(|scope| -> Result<()> {
            let added = replacement_is_due.then(|| scope.spawn(|| k.add_node()));
            k.kubectl(&format!("drain {node} --ignore-daemonsets --timeout=240s"))?;
            let osds = k.cairn_json("osd ls")?;
            let own = osds.as_array().into_iter().flatten().filter(|osd| osd["host"] == **node);
            k.cairn(&format!("osd ok-to-stop {}", own.map(|osd| osd["id"].to_string()).collect::<Vec<_>>().join(" ")))?;
            added.map_or(Ok(()), |added| added.join().expect("adding a node does not panic").map(drop))
        })?;
        k.say(&format!("{node} is drained after {:.0?}", began.elapsed()));
        k.delete_node(node)?;
        replacement_is_due = true;
    }
    k.add_node()?;
    wait_for_budget(k, 1)?;
    let (_, members) = members_and_nodes(k)?;
    let nodes: BTreeSet<&String> = members.values().collect();
    ensure!(nodes.len() == 3 && old.iter().all(|node| !nodes.contains(node)), "the members run on {members:?}");
    k.wait_healthy(TIMEOUT_SECONDS)?;
    writer.wait_progress(TIMEOUT_SECONDS)?;
    k.say(&format!("all nodes replaced in {:.0?}; {} records verified", began.elapsed(), writer.verify()?));
    Ok(())
}

/// From release 0.1.0 with two OSD sets, and back.
pub(super) fn osd_sets(k: &Kube) -> Result<()> {
    k.install_first_release(&[&k.values(TWO_SETS)?])?;
    k.wait_ready_for_claims()?;
    let writer = Writer::start(k, "writer")?;
    k.load_image("next")?;
    k.wait_healthy(TIMEOUT_SECONDS)?;
    k.wait_pods(TIMEOUT_SECONDS)?;
    let before = members_and_nodes(k)?;

    let began = Instant::now();
    let mut restarted = BTreeSet::new();
    thread::scope(|scope| -> Result<()> {
        let upgrade = scope.spawn(|| k.upgrade(&["--reuse-values", "--set=image.tag=next"]));
        let mut most = 0;
        k.until("the upgrade", 2 * TIMEOUT_SECONDS, || {
            let mut ready: BTreeMap<String, usize> = k.nodes().into_iter().map(|node| (node, 0)).collect();
            for pod in osd_pods(k)?.iter().filter(|pod| is_ready(pod)) {
                *ready.entry(text(&pod["spec"]["nodeName"])).or_default() += 1;
            }
            ready.retain(|_, pods| *pods < 2);
            most = most.max(ready.len());
            restarted.extend(ready.into_keys());
            Ok(upgrade.is_finished().then_some(()))
        })?;
        ensure!(most == 1, "OSDs of {most} nodes were down at once");
        upgrade.join().expect("helm does not panic")
    })?;
    ensure!(restarted.len() == k.nodes().len(), "only the OSDs on {restarted:?} restarted");
    wait_for_osds(k, "next")?;
    let after = members_and_nodes(k)?;
    ensure!(after == before, "the members were {before:?}, and are {after:?}");
    writer.wait_progress(TIMEOUT_SECONDS)?;
    k.say(&format!(
        "upgraded in {:.0?}; the writer's longest pause was {:.1?}",
        began.elapsed(),
        writer.longest_pause(began)?
    ));
    ensure!(writer.errors()? == 0, "the writer had I/O errors");
    writer.verify()?;

    k.helm("rollback cairn")?;
    wait_for_osds(k, "first-release")?;
    k.kubectl("rollout status statefulset cairn-meta -n cairn --timeout=180s")?;
    ensure!(k.items(&format!("pods,pdb -n cairn -l {GUARD}"))?.is_empty(), "guards or their budget are left");
    writer.wait_progress(TIMEOUT_SECONDS)?;
    writer.verify().map(drop)
}

/// Once three members vote: the ids of the cluster and its members, and each pod's node.
fn members_and_nodes(k: &Kube) -> Result<(Vec<String>, BTreeMap<String, String>)> {
    k.until("three metadata members", TIMEOUT_SECONDS, || {
        let pods = k.items(&format!("pods {META}"))?;
        ensure!(pods.len() == 3 && pods.iter().all(is_ready), "not all of their pods are ready");
        let status: Value = serde_json::from_str(&k.kubectl("exec -n cairn cairn-meta-0 -- cairn status -o json")?)?;
        let members = status["members"].as_array().into_iter().flatten().map(|member| member["id"].to_string());
        let nodes = pods.iter().map(|pod| (text(&pod["metadata"]["name"]), text(&pod["spec"]["nodeName"])));
        Ok(Some((members.chain([text(&status["cluster_id"])]).collect(), nodes.collect())))
    })
}

fn wait_for_budget(k: &Kube, allowed: u64) -> Result<()> {
    k.until(&format!("the budget to allow {allowed} drains"), TIMEOUT_SECONDS, || {
        let budget = k.get("pdb cairn-osd -n cairn")?;
        let (status, why) = (&budget["status"], &budget["metadata"]["annotations"]);
        ensure!(status["disruptionsAllowed"] == allowed, "{why} {status}");
        Ok(Some(()))
    })
}

fn scale_operator(k: &Kube, replicas: usize) -> Result<()> {
    k.until("the operator to be scaled", TIMEOUT_SECONDS, || {
        k.kubectl(&format!("scale deployment cairn-operator -n cairn --replicas={replicas}"))?;
        Ok((k.items("pods -n cairn -l app.kubernetes.io/component=operator")?.len() == replicas).then_some(()))
    })
}

fn osd_pods(k: &Kube) -> Result<Vec<Value>> {
    let mut pods = k.items("pods -n cairn")?;
    pods.retain(|pod| text(&pod["metadata"]["name"]).starts_with("cairn-osd-"));
    Ok(pods)
}

fn wait_for_osds(k: &Kube, tag: &str) -> Result<()> {
    k.until(&format!("all OSDs to run the tag {tag}"), TIMEOUT_SECONDS, || {
        let is_done = |pod: &&Value| is_ready(pod) && text(&pod["spec"]["containers"][0]["image"]).ends_with(tag);
        Ok((osd_pods(k)?.iter().filter(is_done).count() == 2 * k.nodes().len()).then_some(()))
    })
}

fn is_ready(pod: &Value) -> bool {
    is_true(&pod["status"], "Ready") && pod["metadata"]["deletionTimestamp"].is_null()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
