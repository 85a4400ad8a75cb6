//! Jobs, CronJobs and DaemonSets, driven by kubectl.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, until};

/// A job that cannot succeed and is not tried again.
const BROKEN: &str = r#"
apiVersion: batch/v1
kind: Job
metadata: {name: broken}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers: [{name: work, image: busybox, imagePullPolicy: IfNotPresent, command: ["false"]}]
"#;

fn kubectl(cluster: &Cluster, args: &str) -> Result<String> {
    capture(&mut cluster.kube(&args.split(' ').collect::<Vec<_>>()))
}

#[test]
fn work_that_ends_work_by_the_clock_and_work_on_each_node() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test needs kubectl");
    a_job_does_its_pieces_and_says_when_it_fails(&cluster)?;
    a_cron_job_starts_what_is_due(&cluster)?;
    a_daemon_set_is_on_each_node_and_rolls(&cluster)?;
    cluster.reset()
}

fn a_job_does_its_pieces_and_says_when_it_fails(cluster: &Cluster) -> Result<()> {
    kubectl(cluster, "apply -f examples/jobs.yaml")?;
    kubectl(cluster, "wait --for=condition=complete job/pieces --timeout=60s")?;
    let said = kubectl(cluster, "logs -l job-name=pieces")?;
    for piece in 0..3 {
        ensure!(said.contains(&format!("piece {piece} is done")), "piece {piece} is missing: {said}");
    }
    let row = kubectl(cluster, "get job pieces --no-headers")?;
    ensure!(row.contains("Complete") && row.contains("3/3"), "{row}");
    let again = kubectl(cluster, "apply -f examples/jobs.yaml")?;
    ensure!(again.lines().all(|line| line.ends_with("unchanged")), "{again}");

    let manifest = cluster.dir().join("broken.yaml");
    std::fs::write(&manifest, BROKEN).context("cannot write the manifest")?;
    kubectl(cluster, &format!("apply -f {}", manifest.display()))?;
    kubectl(cluster, "wait --for=condition=failed job/broken --timeout=60s")?;
    let why = kubectl(cluster, "get job broken -o jsonpath={.status.failed},{.status.conditions[0].reason}")?;
    assert_eq!(why, "1,BackoffLimitExceeded");
    kubectl(cluster, r#"patch job broken -p {"spec":{"ttlSecondsAfterFinished":1}}"#)?;
    until("the failed job to be removed", 30, || Ok(cluster.object("job", "broken")?.is_none().then_some(())))
}

fn a_cron_job_starts_what_is_due(cluster: &Cluster) -> Result<()> {
    kubectl(cluster, "create job by-hand --from=cronjob/nightly")?;
    kubectl(cluster, "wait --for=condition=complete job/by-hand --timeout=60s")?;
    // As if the controller had been down for years: only the last missed run is started.
    let asleep = r#"{"status":{"lastScheduleTime":"2020-01-01T03:00:00Z"}}"#;
    kubectl(cluster, &format!("patch cronjob nightly --subresource=status --type=merge -p {asleep}"))?;
    let started = until("the job of the last night", 30, || {
        let jobs = kubectl(cluster, "get jobs -o name")?;
        Ok(jobs.lines().find(|name| name.starts_with("job.batch/nightly-")).map(str::to_owned))
    })?;
    kubectl(cluster, &format!("wait --for=condition=complete {started} --timeout=60s"))?;
    until("the cron job to know", 10, || {
        let last = kubectl(cluster, "get cronjob nightly -o jsonpath={.status.lastScheduleTime}")?;
        Ok((last.ends_with("T03:00:00Z") && !last.starts_with("2020")).then_some(()))
    })?;
    let nightly = kubectl(cluster, "get jobs -o name")?;
    assert_eq!(nightly.lines().filter(|name| name.starts_with("job.batch/nightly-")).count(), 1, "{nightly}");
    Ok(())
}

fn a_daemon_set_is_on_each_node_and_rolls(cluster: &Cluster) -> Result<()> {
    let pods = || kubectl(cluster, "get pods -l app=beacon -o jsonpath={.items[*].metadata.uid}");
    kubectl(cluster, "apply -f examples/daemon-set.yaml")?;
    kubectl(cluster, "rollout status ds/beacon --timeout=60s")?;
    let first = pods()?;
    let nodes = kubectl(cluster, "get nodes -o name")?;
    assert_eq!(first.split(' ').count(), nodes.lines().count(), "one on each node");
    kubectl(cluster, "rollout restart ds/beacon")?;
    kubectl(cluster, "rollout status ds/beacon --timeout=60s")?;
    let second = pods()?;
    ensure!(first.split(' ').all(|uid| !second.contains(uid)), "every pod was replaced: {first}; {second}");

    kubectl(cluster, "rollout undo ds/beacon")?;
    kubectl(cluster, "rollout status ds/beacon --timeout=60s")?;
    let marks = kubectl(cluster, "get pods -l app=beacon -o jsonpath={.items[*].metadata.annotations}")?;
    ensure!(pods()? != second && !marks.contains("restartedAt"), "the first template is back: {marks}");
    let history = kubectl(cluster, "rollout history ds/beacon")?;
    ensure!(history.contains("\n2 ") && history.contains("\n3 ") && !history.contains("\n1 "), "{history}");
    Ok(())
}
