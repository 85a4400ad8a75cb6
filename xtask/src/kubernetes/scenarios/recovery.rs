//! Lost nodes and dead volumes: the operator moves or restarts pods, and no acknowledged write is lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::against_target;
use serde_json::{Value, json};

use crate::kubernetes::{Kube, Writer};

/// From NotReady to the first write on another node.
const MOVE_TARGET: Duration = Duration::from_secs(30);
const TIMEOUT_SECONDS: u64 = 180;
/// Far less than TCP takes to give up a connection to the old address of a restarted member.
const ANNOUNCE_TIMEOUT_SECONDS: u64 = 60;

/// One cluster serves all three, because starting it takes as long as each.
pub(super) fn node_failures(k: &Kube) -> Result<()> {
    for failure in [power_cut, partition, dead_volume] {
        failure(k)?;
        k.kubectl("delete statefulsets,events --all --wait=false")?;
    }
    Ok(())
}

/// The node of the operator's leader loses power and boots again. A pod with a foreign volume stays on it.
fn power_cut(k: &Kube) -> Result<()> {
    let node = leader_node(k)?;
    let (moving, mixed) = only_on(k, &node, || Ok((Writer::start(k, "moving")?, with_foreign_volume(k, "mixed")?)))?;
    let mixed_uid = uid(k, &mixed)?;
    k.cairn("node fence 192.0.2.1")?;
    let manual = json!([{"network": "192.0.2.1/32", "nodes": []}]);

    k.power_cut(&node)?;
    expect_move(k, &[&moving], &node, "power cut")?;
    wait_event(k, "PodNotReleased", &mixed.pod())?;
    let pod = k.get(&format!("pod {}", mixed.pod()))?;
    ensure!(pod["metadata"]["deletionTimestamp"].is_null(), "the pod with a foreign volume was deleted");
    let in_use = k.get(&format!("node {node}"))?["status"]["volumesInUse"].take();
    ensure!(
        in_use.as_array().map(Vec::len) == Some(1),
        "only the volume of {} should be in use: {in_use}",
        mixed.pod()
    );
    ensure!(fences(k)?[1]["nodes"] == json!([node]), "{node} is not fenced: {}", fences(k)?);

    // Another process has to lift the fence.
    k.kubectl("delete pods -n cairn -l app.kubernetes.io/component=operator --wait=false")?;
    let booted = Instant::now();
    k.boot(&node)?;
    k.until("only the manual fence to be left", TIMEOUT_SECONDS, || Ok((fences(k)? == manual).then_some(())))?;
    mixed.wait_restarted(booted, TIMEOUT_SECONDS)?;
    ensure!(uid(k, &mixed)? == mixed_uid, "the pod with a foreign volume was replaced");
    mixed.verify()?;
    moving.verify()?;
    k.cairn("node unfence 192.0.2.1")?;
    wait_announced(k)?;
    k.wait_healthy(TIMEOUT_SECONDS)
}

/// A node that loses only the API server keeps its pods. One that is cut off loses them while they still write.
fn partition(k: &Kube) -> Result<()> {
    let node = leader_node(k)?;
    let (files, raw, mixed) = only_on(k, &node, || {
        Ok((Writer::start(k, "files")?, Writer::start_with(k, "raw", block)?, with_foreign_volume(k, "staying")?))
    })?;

    let files_uid = uid(k, &files)?;
    k.cut_api(&node)?;
    wait_event(k, "NodeRecoveryWaiting", &node)?;
    k.holds("the pods of a connected node stay", 10, || Ok(uid(k, &files)? == files_uid && fences(k)? == json!([])))?;
    files.wait_progress(TIMEOUT_SECONDS)?;
    k.heal(&node)?;
    k.wait_ready(&node)?;
    k.wait_pods(TIMEOUT_SECONDS)?;

    k.partition(&node)?;
    expect_move(k, &[&files, &raw], &node, "partition")?;
    let healed = Instant::now();
    k.heal(&node)?;
    wait_event(k, "NodeUnfenced", &node)?;
    ensure!(fences(k)? == json!([]), "a fence is left: {}", fences(k)?);
    wait_announced(k)?;
    // The fence took its volume too.
    mixed.wait_restarted(healed, TIMEOUT_SECONDS)?;
    for writer in [&files, &raw, &mixed] {
        writer.verify()?;
    }
    let returned = only_on(k, &node, || Writer::start(k, "returned"))?;
    returned.verify()?;
    k.wait_healthy(TIMEOUT_SECONDS)
}

/// Nothing is released while two of three nodes are cut off. A node whose Node object is deleted loses its pods.
pub(super) fn lost_quorum(k: &Kube) -> Result<()> {
    let survivor = leader_node(k)?;
    let others: Vec<String> = k.nodes().into_iter().filter(|node| *node != survivor).collect();
    let node = &others[0];
    let writer = only_on(k, node, || Writer::start(k, "writer"))?;
    let first_uid = uid(k, &writer)?;

    others.iter().try_for_each(|other| k.partition(other))?;
    wait_event(k, "NodeRecoveryNoQuorum", node)?;
    others.iter().try_for_each(|other| k.heal(other))?;
    others.iter().try_for_each(|other| k.wait_ready(other))?;
    writer.wait_progress(TIMEOUT_SECONDS)?;
    k.wait_healthy(TIMEOUT_SECONDS)?;
    ensure!(uid(k, &writer)? == first_uid && writer.errors()? == 0, "the pod did not survive the outage");

    let deleted = Instant::now();
    k.delete_node(node)?;
    let moved = writer.wait_moved(node, TIMEOUT_SECONDS)?;
    against_target("first write elsewhere after the Node was deleted", moved - deleted, Duration::from_secs(120))?;
    writer.verify().map(drop)
}

/// Keeper and attach daemon are killed together. A StatefulSet's pods are restarted, and a bare pod is reported.
fn dead_volume(k: &Kube) -> Result<()> {
    let (owned, bare) = only_on(k, &k.nodes()[0], || {
        Ok(([Writer::start(k, "mounted")?, Writer::start_with(k, "device", block)?], Writer::start(k, "bare")?))
    })?;
    k.kubectl("delete statefulset bare --cascade=orphan")?;

    let killed = Instant::now();
    k.kill_containers(&bare.node()?, &["keeper", "attach"])?;
    for writer in &owned {
        let restarted = writer.wait_restarted(killed, TIMEOUT_SECONDS)?;
        against_target(&format!("{} writes again", writer.pod()), restarted - killed, Duration::from_secs(60))?;
        wait_event(k, "PodRestarted", &writer.pod())?;
        writer.verify()?;
    }
    wait_event(k, "VolumeDeviceFailed", &bare.pod())?;
    wait_event(k, "VolumeDeviceFailed", &bare.claim())?;
    let health = String::from_utf8(k.cairn_command("health detail")?.output()?.stdout)?;
    ensure!(health.contains("VOLUME_DEVICE_FAILED"), "{health}");
    let pods = || [&owned[0], &owned[1], &bare].into_iter().map(|writer| uid(k, writer)).collect::<Result<Vec<_>>>();
    let before = pods()?;
    k.holds("no further pod is restarted", 12, || Ok(pods()? == before))?;
    k.kubectl(&format!("delete pod {}", bare.pod()))?;
    k.wait_healthy(TIMEOUT_SECONDS)
}

/// Every metadata member hears from every daemon again. The operator learns of dead volumes from only one member.
fn wait_announced(k: &Kube) -> Result<()> {
    let members = k.meta_addresses()?;
    k.until("every member to hear from every daemon", ANNOUNCE_TIMEOUT_SECONDS, || {
        for member in &members {
            let status = k.cairn_json(&format!("upgrade status --meta={member}"))?;
            for daemon in status["daemons"].as_array().context("no daemons")? {
                ensure!(daemon["state"] == "current", "{member} lists {daemon}");
            }
        }
        Ok(Some(()))
    })
}

fn expect_move(k: &Kube, writers: &[&Writer<'_>], from: &str, fault: &str) -> Result<()> {
    let not_ready = k.wait_not_ready(from)?;
    for writer in writers {
        let took = writer.wait_moved(from, TIMEOUT_SECONDS)?.saturating_duration_since(not_ready);
        against_target(&format!("{fault}: {} writes elsewhere after NotReady", writer.pod()), took, MOVE_TARGET)?;
    }
    writers.iter().try_for_each(|writer| writer.verify().map(drop))
}

/// Pods that `start` creates run on `node`, and can move later.
fn only_on<T>(k: &Kube, node: &str, start: impl FnOnce() -> Result<T>) -> Result<T> {
    let others = format!("--selector=kubernetes.io/hostname!={node}");
    k.kubectl(&format!("cordon {others}"))?;
    let started = start()?;
    k.kubectl(&format!("uncordon {others}"))?;
    Ok(started)
}

fn block(set: &mut Value) {
    set["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"] = json!("Block");
}

/// A writer that also has a claim which is not Cairn's.
fn with_foreign_volume<'a>(k: &'a Kube, name: &str) -> Result<Writer<'a>> {
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({"storage": "1Mi"}));
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
        "accessModes": modes, "capacity": size, "hostPath": {"path": "/var/lib/foreign", "type": "DirectoryOrCreate"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
        "accessModes": modes, "resources": {"requests": size}, "storageClassName": "", "volumeName": name}});
    k.apply(&json!({"apiVersion": "v1", "kind": "List", "items": [volume, claim]}).to_string())?;
    Writer::start_with(k, name, |set| {
        let volumes = set["spec"]["template"]["spec"]["volumes"].as_array_mut().expect("the writer has volumes");
        volumes.push(json!({"name": "foreign", "persistentVolumeClaim": {"claimName": name}}));
    })
}

fn leader_node(k: &Kube) -> Result<String> {
    k.until("the operator to have a leader", TIMEOUT_SECONDS, || {
        let lease = k.get("lease cairn-operator -n cairn")?;
        let pod = k.get(&format!("pod -n cairn {}", lease["spec"]["holderIdentity"].as_str().context("no holder")?))?;
        Ok(pod["spec"]["nodeName"].as_str().map(str::to_owned))
    })
}

fn uid(k: &Kube, writer: &Writer<'_>) -> Result<Value> {
    Ok(k.get(&format!("pod {}", writer.pod()))?["metadata"]["uid"].take())
}

/// Each fence's network and nodes, oldest first.
fn fences(k: &Kube) -> Result<Value> {
    let all = k.cairn_json("node fences")?;
    Ok(all
        .as_array()
        .into_iter()
        .flatten()
        .map(|one| json!({"network": one["network"], "nodes": one["nodes"]}))
        .collect())
}

fn wait_event(k: &Kube, reason: &str, object: &str) -> Result<()> {
    let selector = format!("source=cairn-operator,reason={reason},involvedObject.name={object}");
    let event = k.until(&format!("the event {reason} of {object}"), TIMEOUT_SECONDS, || {
        Ok(k.items(&format!("events -A --field-selector={selector}"))?.pop())
    })?;
    k.say(&format!("{reason} {object}: {}", event["message"]));
    Ok(())
}
