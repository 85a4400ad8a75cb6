//! Encrypted claims, with the wrapping key in a Secret that the chart mounts.

use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 180;
const KEY: &str = "Zmlyc3Qgd3JhcHBpbmcga2V5IG9mIHRoaXMgdGVzdC4=";

/// A claim waits for a missing Secret, works once it exists, and keeps its data over a rekey and a restart of its pod.
pub(super) fn encryption(k: &Kube) -> Result<()> {
    k.install(&["--set=encryption.secretName=cairn-keys", "--set=storageClass.encryption=secret"])?;
    k.apply(&std::fs::read_to_string(cairn_tests::root().join("examples/claim.yaml"))?)?;
    k.until("the claim to be refused for lack of keys", TIMEOUT_SECONDS, || {
        Ok(k.get("events")?.to_string().contains("it has no keys").then_some(()))
    })?;
    k.kubectl(&format!("--namespace=cairn create secret generic cairn-keys --from-literal=key-1={KEY}"))?;
    // A change to a pod makes the kubelet update its mounts at once.
    k.kubectl("--namespace=cairn annotate pods --all cairn.dev/test=keys")?;
    k.kubectl(&format!("wait --for=jsonpath={{.status.phase}}=Bound pvc --all --timeout={TIMEOUT_SECONDS}s"))?;
    let writer = Writer::start(k, "files")?;
    let claim = k.get(&format!("pvc {}", writer.claim()))?;
    let volume = claim["spec"]["volumeName"].as_str().context("the claim is not bound")?;
    let key_id = || anyhow::Ok(k.cairn_json(&format!("volume info {volume}"))?["key_id"].take());
    let first_key = key_id()?;
    // As `kubectl cairn --node` runs it.
    let exec =
        "--namespace=cairn exec daemonset/cairn-attach -c attach -- env CAIRN_ATTACH_SOCKET=/run/cairn/attach.sock";
    k.kubectl(&format!("{exec} cairn volume rekey {volume} --wait"))?;
    ensure!(first_key.is_string() && key_id()? != first_key, "the volume had no key, or has kept {first_key}");
    writer.wait_progress(TIMEOUT_SECONDS)?;
    let deleted = Instant::now();
    k.kubectl("delete pods --all --wait=false")?;
    writer.wait_restarted(deleted, TIMEOUT_SECONDS)?;
    writer.verify()?;
    ensure!(writer.errors()? == 0, "{} had I/O errors", writer.pod());
    Ok(())
}
