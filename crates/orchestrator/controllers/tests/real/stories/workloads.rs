//! The workload controllers, with foreground, background and orphan deletion.

use kube::api::DeleteParams;
use serde_json::{Value, json};

use super::stage::{Stage, pod, selector};
use super::storage::asking;

fn set(mut spec: Value) -> Value {
    (spec["selector"], spec["template"]) = (selector(), pod(json!({})));
    json!({"spec": spec})
}

async fn roll(s: &Stage, what: &str, image: &str) {
    s.change(what, "spec.template.spec.containers", json!([{"name": "c", "image": image}])).await;
    s.sees("Pod", "spec.containers.image", &format!("{image} {image}")).await;
}

pub(super) async fn deployment(s: Stage) {
    s.make("Deployment/x", set(json!({"replicas": 2}))).await;
    s.sees("Deployment/x", "status.availableReplicas", "2").await;
    assert_eq!(s.read("Pod", "spec.nodeName").await, "a b");
    roll(&s, "Deployment/x", "2").await;
    s.sees("ReplicaSet", "status.availableReplicas", "0 2").await;
    s.delete_by("Deployment/x", DeleteParams::foreground()).await;
    assert_eq!((s.read("Pod", "metadata.name").await.as_str(), s.pods_seen()), ("", 4));
}

pub(super) async fn replica_set(s: Stage) {
    s.make("ReplicaSet/x", set(json!({"replicas": 3}))).await;
    s.sees("ReplicaSet/x", "status.readyReplicas", "3").await;
    s.change("ReplicaSet/x", "spec.replicas", json!(1)).await;
    s.sees("Pod", "status.phase", "Running").await;
    s.delete_by("ReplicaSet/x", DeleteParams::orphan()).await;
    assert_eq!(s.read("Pod", "metadata.ownerReferences").await, "");
    s.make("ReplicaSet/y", set(json!({"replicas": 1}))).await;
    s.sees("Pod", "metadata.ownerReferences.name", "y").await;
    s.delete("ReplicaSet/y").await;
    s.sees_none("Pod").await;
    assert_eq!(s.pods_seen(), 3);
}

pub(super) async fn stateful_set(s: Stage) {
    let claims = json!([{"metadata": {"name": "data"}, "spec": asking("block")["spec"]}]);
    let spec = json!({"replicas": 2, "serviceName": "x", "volumeClaimTemplates": claims,
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}});
    s.make("StatefulSet/x", set(spec)).await;
    s.sees("StatefulSet/x", "status.readyReplicas", "2").await;
    let volumes = s.read("PersistentVolumeClaim", "spec.volumeName").await;
    roll(&s, "StatefulSet/x", "2").await;
    s.sees("ControllerRevision", "revision", "1 2").await;
    assert_eq!(s.read("PersistentVolumeClaim", "spec.volumeName").await, volumes);
    s.delete("StatefulSet/x").await;
    for kind in ["Pod", "ControllerRevision", "PersistentVolumeClaim"] {
        s.sees_none(kind).await;
    }
    assert_eq!(s.pods_seen(), 4);
}

pub(super) async fn daemon_set(s: Stage) {
    s.make("DaemonSet/x", set(json!({}))).await;
    s.sees("Pod", "spec.nodeName", "a b").await;
    s.delete_by("DaemonSet/x", DeleteParams::orphan()).await;
    s.make("DaemonSet/x", set(json!({}))).await;
    s.sees("Pod", "metadata.ownerReferences.name", "x x").await;
    roll(&s, "DaemonSet/x", "2").await;
    s.sees("ControllerRevision", "revision", "1 2").await;
    // A pod that loses its label is let go, and its node gets another.
    let names = s.read("Pod", "metadata.name").await;
    let name = names.split(' ').next().unwrap();
    s.change(&format!("Pod/{name}"), "metadata.labels.app", json!("y")).await;
    s.sees("Pod?app=x", "spec.nodeName", "a b").await;
    s.delete("DaemonSet/x").await;
    s.sees("Pod", "metadata.name", name).await;
    s.sees_none("ControllerRevision").await;
    assert_eq!(s.pods_seen(), 5);
}

pub(super) async fn job(s: Stage) {
    let template = pod(json!({"restartPolicy": "Never"}));
    s.make("Job/x", json!({"spec": {"suspend": true, "completions": 3, "parallelism": 2, "template": template}})).await;
    s.sees("Job/x", "status.conditions.type", "Suspended").await;
    s.change("Job/x", "spec.suspend", json!(false)).await;
    s.sees("Job/x", "status.conditions.type", "Complete Suspended").await;
    assert_eq!((s.read("Job/x", "status.succeeded").await.as_str(), s.pods_seen()), ("3", 3));
    s.change("Job/x", "spec.ttlSecondsAfterFinished", json!(0)).await;
    s.sees_none("Pod").await;
}

pub(super) async fn cron_job(s: Stage) {
    let job = json!({"spec": {"template": pod(json!({"restartPolicy": "Never"}))}});
    s.make("CronJob/x", json!({"spec": {"schedule": "0 3 1 1 *", "suspend": true, "jobTemplate": job}})).await;
    s.report("CronJob/x", json!({"lastScheduleTime": "2020-01-01T03:00:00Z"})).await;
    s.change("CronJob/x", "spec.suspend", json!(false)).await;
    s.waits("CronJob/x", "status.lastSuccessfulTime", "a time", |time| !time.is_empty()).await;
    s.delete("CronJob/x").await;
    s.sees_none("Job").await;
    s.sees_none("Pod").await;
    assert_eq!(s.pods_seen(), 1);
}
