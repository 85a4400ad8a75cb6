//! What a new user does first: claims, pods that keep their data, snapshots and clones.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::kubernetes::images::BUSYBOX;
use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 120;

/// A filesystem and a raw device keep their data over a restart of their pods, and go with their claims.
pub(super) fn smoke(k: &Kube) -> Result<()> {
    let writers = [
        Writer::start(k, "files")?,
        Writer::start_with(k, "raw", |set| {
            set["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"] = json!("Block")
        })?,
    ];
    k.until("every daemon to announce its build", TIMEOUT_SECONDS, || {
        let status = k.cairn_json("upgrade status")?;
        let daemons = status["daemons"].as_array().context("no list of daemons")?;
        ensure!(daemons.iter().all(|daemon| daemon["state"] == "current"), "{status}");
        Ok(Some(()))
    })?;
    let security = k.cairn_json("security status")?;
    ensure!(security["mode"] == "enforced", "the chart is not secure as installed: {security}");
    let deleted = Instant::now();
    k.kubectl("delete pods --all --wait=false")?;
    for writer in &writers {
        writer.wait_restarted(deleted, TIMEOUT_SECONDS)?;
        writer.verify()?;
        ensure!(writer.errors()? == 0, "{} had I/O errors", writer.pod());
    }
    k.kubectl("delete statefulsets,pvc --all --wait=false")?;
    k.until("the volumes to be deleted", TIMEOUT_SECONDS, || {
        let volumes = k.cairn_json("volume ls")?;
        Ok((volumes.as_array().is_some_and(Vec::is_empty) && k.items("pv")?.is_empty()).then_some(()))
    })
}

/// A restored snapshot has the data of its time, and a clone has the present data. A pre-provisioned volume works too, which
/// the external storage suite cannot test.
pub(super) fn snapshots(k: &Kube) -> Result<()> {
    k.enable_snapshots()?;
    k.install(&[])?;
    let example = |name: &str| std::fs::read_to_string(cairn_tests::root().join(format!("examples/{name}.yaml")));
    let in_pod_on = |claim: &str, script: &str| {
        let pod = example("pod")?.replace("shell", claim).replace("claimName: data", &format!("claimName: {claim}"));
        k.apply(&pod.replace("image: busybox", &format!("image: {BUSYBOX}")))?;
        k.kubectl(&format!("wait --for=condition=Ready pod/{claim} --timeout={TIMEOUT_SECONDS}s"))?;
        k.exec("default", claim, script)
    };
    k.apply(&example("claim")?)?;
    in_pod_on("data", "echo first > /data/file; sync /data/file")?;
    let copies = example("snapshot")?;
    let (snapshot, claims) = copies.split_once("---\n").unwrap_or_default();
    k.apply(snapshot)?;
    k.kubectl(&format!(
        "wait --for=jsonpath={{.status.readyToUse}}=true volumesnapshot/data --timeout={TIMEOUT_SECONDS}s"
    ))?;
    k.exec("default", "data", "echo second > /data/file; sync /data/file")?;
    k.apply(claims)?;
    for (claim, expected) in [("restored", "first\n"), ("copy", "second\n")] {
        let found = in_pod_on(claim, "cat /data/file")?;
        ensure!(found == expected, "{claim} has {found:?} instead of {expected:?}");
    }
    k.cairn("volume create archive --size 64Mi")?;
    let volume = k.cairn_json("volume info archive")?;
    k.apply(&example("static-volume")?.replace("HANDLE", volume["handle"].as_str().context("it has no handle")?))?;
    in_pod_on("archive", "echo kept > /data/file; sync /data/file")?;
    k.kubectl("delete pod archive")?;
    ensure!(in_pod_on("archive", "cat /data/file")? == "kept\n", "the pre-provisioned volume lost its file");
    Ok(())
}
