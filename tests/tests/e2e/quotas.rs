//! A namespace with a ResourceQuota, driven by kubectl: containers get defaults, concurrent requests do not exceed the quota,
//! and deletions free it.

use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};

/// `kubectl ARGS` in the namespace of the example.
fn team(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = cluster.kube(&["--namespace=team"]);
    command.args(args);
    command
}

/// Starts a pod that stays.
fn start(cluster: &Cluster, name: &str) -> Command {
    let image = ["--image=busybox", "--image-pull-policy=IfNotPresent", "--restart=Never"];
    let mut command = team(cluster, &["run", name]);
    command.args(image).args(["--", "sleep", "1000"]);
    command
}

fn refused(command: &mut Command, why: &str) -> Result<()> {
    let answer = output(command)?;
    let said = String::from_utf8_lossy(&answer.stderr);
    ensure!(!answer.status.success() && said.contains(why), "not refused with {why:?}: {said}");
    Ok(())
}

/// What kubectl prints, with one space between words.
fn words(command: &mut Command) -> Result<String> {
    Ok(capture(command)?.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn used(cluster: &Cluster, path: &str) -> Result<String> {
    capture(&mut team(cluster, &["get", "quota", "budget", "-o", &format!("jsonpath={{.status.used.{path}}}")]))
}

#[test]
fn a_namespace_keeps_to_its_budget() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");
    run(&mut cluster.kube(&["apply", "-f", "examples/quota.yaml"]))?;
    run(&mut start(&cluster, "first"))?;
    let resources = "jsonpath={.spec.containers[0].resources.requests.memory} {.status.qosClass}";
    let given = capture(&mut team(&cluster, &["get", "pod", "first", "-o", resources]))?;
    ensure!(given == "64Mi Burstable", "{given}");

    // The quota has space for two more pods, and six are created at once.
    let mut coming = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        coming.push(start(&cluster, name).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    }
    let ends: Vec<ExitStatus> = coming.iter_mut().map(|one| one.wait()).collect::<std::io::Result<_>>()?;
    ensure!(ends.iter().filter(|end| end.success()).count() == 2, "{ends:?}");
    let full = r#"pods "late" is forbidden: exceeded quota: budget, requested: pods=1, used: pods=3, limited: pods=3"#;
    refused(&mut start(&cluster, "late"), full)?;

    let shown = words(&mut team(&cluster, &["describe", "quota", "budget"]))?;
    ensure!(shown.contains("pods 3 3") && shown.contains("requests.cpu 300m 1"), "{shown}");
    let shown = words(&mut team(&cluster, &["describe", "limits", "sizes"]))?;
    ensure!(shown.contains("Container memory - 1Gi 64Mi 128Mi -"), "{shown}");
    let shown = words(&mut cluster.kube(&["describe", "namespace", "team"]))?;
    ensure!(shown.contains("Resource Quotas") && shown.contains("Resource Limits"), "{shown}");
    let shown = words(&mut team(&cluster, &["get", "quota"]))?;
    ensure!(shown.contains("NAME REQUEST LIMIT AGE") && shown.contains("pods: 3/3"), "{shown}");

    // A deletion frees quota.
    run(&mut team(&cluster, &["delete", "pod", "first", "--now"]))?;
    until("a free place", 20, || Ok((used(&cluster, "pods")? == "2").then_some(())))?;
    run(&mut start(&cluster, "late"))?;

    // Expanding a claim counts against the quota too.
    run(&mut team(&cluster, &["apply", "-f", "examples/claim.yaml"]))?;
    let bound = ["wait", "pvc/data", "--for=jsonpath={.status.phase}=Bound", "--timeout=60s"];
    run(&mut team(&cluster, &bound))?;
    let less = r#"{"spec": {"hard": {"requests.storage": "2Gi"}}}"#;
    run(&mut team(&cluster, &["patch", "quota", "budget", "-p", less]))?;
    let grow = |size: &str| {
        let change = format!(r#"{{"spec": {{"resources": {{"requests": {{"storage": "{size}"}}}}}}}}"#);
        team(&cluster, &["patch", "pvc", "data", "-p", &change])
    };
    run(&mut grow("2Gi"))?;
    ensure!(used(&cluster, r"requests\.storage")? == "2Gi", "the growth is paid for with it");
    refused(&mut grow("3Gi"), "exceeded quota: budget, requested: requests.storage=1Gi, used: requests.storage=2Gi")?;
    refused(&mut grow("5Gi"), "maximum storage usage per PersistentVolumeClaim is 4Gi, but request is 5Gi")?;
    names_are_its_own_and_go_with_it(&cluster)?;
    cluster.reset()
}

fn names_are_its_own_and_go_with_it(cluster: &Cluster) -> Result<()> {
    let apply = ["apply", "-f", "examples/settings.yaml"];
    refused(&mut team(cluster, &apply), "exceeded quota")?;
    run(&mut team(cluster, &["patch", "configmap", "settings", "-p", r#"{"data": {"COLOUR": "red"}}"#]))?;
    run(&mut cluster.kube(&apply))?;
    run(&mut team(cluster, &["delete", "pods", "--all", "--now"]))?;
    until("the quota to be freed", 20, || Ok((used(cluster, "pods")? == "0").then_some(())))?;
    run(team(cluster, &apply).args(["-l", "tier in (back)"]))?;
    run(&mut cluster.kube(&["wait", "pods", "-A", "-l", "tier=back", "--for=condition=Ready", "--timeout=60s"]))?;
    let told = ["exec", "configured", "--", "sh", "-c", "echo $COLOUR; cat /secret/password"];
    assert_eq!(words(&mut team(cluster, &told))?, "red sesame");

    run(&mut cluster.kube(&["delete", "namespace", "team", "--timeout=60s"]))?;
    assert_eq!(words(&mut team(cluster, &["get", "pods,pvc,cm,secrets,sa,quota,limits", "-o", "name"]))?, "");
    until("its volume to be gone", 30, || Ok(cluster.cairn_json(&["volume", "ls"])?[0].is_null().then_some(())))?;
    assert_eq!(words(&mut cluster.kube(&told))?, "green sesame");
    Ok(())
}
