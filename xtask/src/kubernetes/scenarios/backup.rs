//! Backups under Helm to MinIO in a pod: as VolumeSnapshots, by a policy, and their restore after a new installation.

use anyhow::{Context, Result, ensure};
use cairn_tests::{S3Server, capture};

use super::plugin::Plugin;
use crate::kubernetes::Kube;
use crate::kubernetes::images::BUSYBOX;
use crate::minio;

const TIMEOUT_SECONDS: u64 = 180;
const KEY: &str = "Zmlyc3Qgd3JhcHBpbmcga2V5IG9mIHRoaXMgdGVzdC4=";
const IMAGE: &str = "cairn.local/minio:test";

fn example(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(cairn_tests::root().join(format!("examples/{name}.yaml")))?)
}

/// Returns its endpoint.
fn start_minio(k: &Kube) -> Result<String> {
    k.load_programs(IMAGE, &[&minio::installed()?], &["/minio"])?;
    let pod = serde_json::json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "minio", "namespace": "kube-system"},
        "spec": {"containers": [{
            "name": "minio", "image": IMAGE, "imagePullPolicy": "Never",
            // A directory in its data is a bucket.
            "command": ["sh", "-c", "mkdir -p /tmp/data/my-bucket && exec /minio server --quiet /tmp/data"],
            "env": [
                {"name": "HOME", "value": "/tmp"}, {"name": "MINIO_UPDATE", "value": "off"},
                {"name": "MINIO_ROOT_USER", "value": S3Server::KEY_ID},
                {"name": "MINIO_ROOT_PASSWORD", "value": S3Server::SECRET},
            ],
            "readinessProbe": {"httpGet": {"path": "/minio/health/ready", "port": 9000}, "periodSeconds": 1},
        }]},
    });
    k.apply(&pod.to_string())?;
    k.kubectl(&format!("wait -n kube-system --for=condition=Ready pod/minio --timeout={TIMEOUT_SECONDS}s"))?;
    let address = k.get("pod minio -n kube-system")?["status"]["podIP"].take();
    Ok(format!("http://{}:9000", address.as_str().context("MinIO has no address")?))
}

fn in_pod_on(k: &Kube, claim: &str, script: &str) -> Result<String> {
    let pod = example("pod")?.replace("shell", claim).replace("claimName: data", &format!("claimName: {claim}"));
    k.apply(&pod.replace("image: busybox", &format!("image: {BUSYBOX}")))?;
    k.kubectl(&format!("wait --for=condition=Ready pod/{claim} --timeout={TIMEOUT_SECONDS}s"))?;
    k.exec("default", claim, script)
}

pub(super) fn backup(k: &Kube) -> Result<()> {
    k.enable_snapshots()?;
    let values = std::fs::read_to_string(cairn_tests::root().join("deploy/helm/cairn/nightly-backup.yaml"))?;
    let values = k.values(&values.replace("region: eu-central-1", &format!("endpoint: {}", start_minio(k)?)))?;
    k.kubectl("create namespace cairn")?;
    k.kubectl(&format!("-n cairn create secret generic offsite-key --from-literal=key-1={KEY}"))?;
    k.kubectl(&format!(
        "-n cairn create secret generic offsite-credentials --from-literal=AWS_ACCESS_KEY_ID={} \
         --from-literal=AWS_SECRET_ACCESS_KEY={}",
        S3Server::KEY_ID,
        S3Server::SECRET
    ))?;
    k.install(&[&values])?;
    let roots =
        k.kubectl("exec -n cairn deployment/cairn-backup -c worker -- cat /etc/ssl/certs/ca-certificates.crt")?;
    ensure!(roots.matches("BEGIN CERTIFICATE").count() > 50, "the image cannot verify a public S3 server");
    let folder = tempfile::tempdir()?;
    let plugin = Plugin::install(k, folder.path())?;

    k.apply(&example("claim")?)?;
    in_pod_on(k, "data", "echo first > /data/file")?;
    let manifest = example("backup")?;
    k.apply(&manifest.split_once("---\n").unwrap_or_default().1.replace("cairn-offsite", "cairn-backup-offsite"))?;
    ensure!(in_pod_on(k, "from-backup", "cat /data/file")? == "first\n");
    k.exec("default", "data", "echo second > /data/file")?;
    capture(&mut plugin.command("backup wait --timeout 2m"))?;
    let run = plugin.json("backup policy run nightly")?;
    ensure!(run["succeeded"] == 3, "two claims and the metadata: {run}");

    k.say("removing the claims, and Cairn with all its data");
    k.kubectl("delete volumesnapshots,pods,pvc --all")?;
    k.until("the volumes to be gone", TIMEOUT_SECONDS, || Ok(k.items("pv")?.is_empty().then_some(())))?;
    k.helm("uninstall cairn")?;
    k.until("all pods to be gone", TIMEOUT_SECONDS, || Ok(k.items("pods -n cairn")?.is_empty().then_some(())))?;
    k.on_node("node-1", "cd /var/lib/cairn && rm -r meta/cairn-meta-0 osd attach")?;
    k.kubectl("delete configmap cairn-cluster -n cairn")?;
    k.install(&[&values])?;
    k.until("the old backups", TIMEOUT_SECONDS, || {
        Ok((plugin.json("backup target sync")?["backups"] == 4).then_some(()))
    })?;
    capture(&mut plugin.command("backup restore --namespace default"))?;
    for (claim, expected) in [("data", "second\n"), ("from-backup", "first\n")] {
        let found = in_pod_on(k, claim, "cat /data/file")?;
        ensure!(found == expected, "{claim} has {found:?} instead of {expected:?}");
    }
    capture(&mut plugin.command("backup wait --timeout 2m"))?;
    k.wait_healthy(TIMEOUT_SECONDS)
}
