//! `cairn explain` on a live cluster: healthy, with a missing class, with OSDs down, and with unresponsive components.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, binary, capture, output, run, until};
use serde_json::Value;

/// Runs `cairn explain`, and returns its exit code and output.
fn explained(command: &mut Command) -> Result<(i32, Value)> {
    for variable in ["KUBECONFIG", "CAIRN_META", "HTTPS_PROXY", "https_proxy"] {
        command.env_remove(variable);
    }
    let output = output(command.args(["-o", "json"]))?;
    let said = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("no JSON, but: {}", String::from_utf8_lossy(&output.stderr)))?;
    Ok((output.status.code().context("it was killed")?, said))
}

fn explain(cluster: &Cluster, what: &[&str]) -> Result<(i32, Value)> {
    explained(cluster.cairn(&["explain"]).args(what))
}

/// Waits until the report shows no problem, ignoring transient states.
fn is_whole(cluster: &Cluster, what: &[&str]) -> Result<Value> {
    until(&format!("{} to be whole", what.join(" ")), 90, || {
        let (code, said) = explain(cluster, what)?;
        ensure!(code == 0, "exit code {code}: {}", said["broken"]);
        Ok(Some(said))
    })
}

fn states<'a>(said: &'a Value, state: &str) -> Vec<&'a str> {
    let links = said["links"].as_array().into_iter().flatten();
    links.filter(|link| link["state"] == state).filter_map(|link| link["link"].as_str()).collect()
}

#[test]
fn the_first_broken_link_is_named_with_what_mends_it() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions::default())?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");

    // A claim whose class does not exist. The suggested remedy must fix it.
    run(&mut cluster.kube(&["apply", "-f", "examples/stuck-claim.yaml"]))?;
    let (code, said) = explain(&cluster, &["pvc", "stuck"])?;
    ensure!(code == 5 && said["broken"]["link"] == "class not-made-yet", "exit code {code}: {said}");
    let remedy = said["broken"]["remedy"].as_str().context("there is no remedy")?;
    let kubectl = cluster.kube(&[]);
    let remedy = remedy.replace("kubectl", &kubectl.get_program().to_string_lossy());
    let mut shell = Command::new("sh");
    shell.args(["-c", &remedy]).env("KUBECONFIG", cluster.dir().join("kubeconfig")).env("HOME", cluster.dir());
    run(shell.env_remove("HTTPS_PROXY").env_remove("https_proxy"))?;
    is_whole(&cluster, &["pvc", "stuck"])?;
    run(&mut cluster.kube(&["delete", "-f", "examples/stuck-claim.yaml"]))?;

    // Explain a pod with a claim down to the disks, and then each object in that chain.
    run(&mut cluster.kube(&["apply", "-f", "examples/claim.yaml", "-f", "examples/pod.yaml"]))?;
    let said = is_whole(&cluster, &["pod", "shell"])?;
    let links = states(&said, "whole");
    for wanted in ["OSDs of pool default", "claim default/data", "pod default/shell"] {
        ensure!(links.contains(&wanted), "{wanted} is missing: {links:?}");
    }
    ensure!(links.iter().any(|link| link.starts_with("device of volume id:")), "who has the device? {links:?}");
    let volume = capture(&mut cluster.kube(&["get", "pvc", "data", "-o", "jsonpath={.spec.volumeName}"]))?;
    let node = capture(&mut cluster.kube(&["get", "pod", "shell", "-o", "jsonpath={.spec.nodeName}"]))?;
    for what in [["pvc", "data"], ["volume", volume.as_str()], ["node", node.as_str()]] {
        is_whole(&cluster, &what)?;
    }
    let missing = output(cluster.cairn(&["explain", "pod", "nobody"]).env_remove("KUBECONFIG"))?;
    ensure!(missing.status.code() == Some(4), "what is not there is not found");

    // Unresponsive components are named, and the others are still reported.
    let blind = ["pvc", "data", "--kubeconfig", "/nowhere"];
    let (code, said) = explain(&cluster, &blind)?;
    ensure!(code == 3 && states(&said, "silent") == ["API server"], "exit code {code}: {said}");
    ensure!(states(&said, "whole").contains(&"placement groups of pool default"), "{said}");
    let mut elsewhere = Command::new(binary()?);
    elsewhere.args(["explain", "pvc", "data", "--dir", "/nowhere", "--kubeconfig"]);
    let (code, said) = explained(elsewhere.arg(cluster.dir().join("kubeconfig")))?;
    ensure!(code == 3 && states(&said, "silent") == ["metadata service"], "exit code {code}: {said}");
    ensure!(states(&said, "whole").contains(&"claim default/data"), "{said}");

    // With two of three OSDs down no write completes, until the supervisor restarts them.
    cluster.kill("osd-1")?;
    cluster.kill("osd-2")?;
    until("the loss to be seen", 10, || {
        let (code, said) = explain(&cluster, &["pod", "shell"])?;
        Ok((code == 5 && said["broken"]["link"] == "OSDs of pool default").then_some(()))
    })?;
    is_whole(&cluster, &["pod", "shell"])?;

    run(&mut cluster.kube(&["delete", "-f", "examples/pod.yaml", "-f", "examples/claim.yaml"]))?;
    cluster.reset()
}
