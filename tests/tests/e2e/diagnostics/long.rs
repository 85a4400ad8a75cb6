//! Bundles of several hosts with pods, of a cluster that hangs, and through `kubectl cairn`.

use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairn_tests::{Cluster, Hosts, Signal, address, binary, capture, until};
use rustix::process::{Pid, kill_process};
use serde_json::json;

use super::bundle::{Bundle, SMALL, refused};
use super::doctor::Report;
use super::secrets::Secrets;

const PASSWORD: &str = "correct-horse-battery-staple";

/// A stand-in for kubectl, whose pods are this machine's cluster. It notes its arguments in the file `calls`.
const KUBECTL: &str = r#"#!/bin/bash
echo "$*" >> calls
[ "$1" = --context=test ] || exit 9
shift
case "$1 $2" in
"get pods") echo "$PODS" ;;
"get events") echo '{"items": [{"reason": "BackOff"}]}' ;;
"get nodes") echo 'nodes is forbidden' >&2; exit 1 ;;
version*) echo '{}' ;;
logs*) echo "log of $*" ;;
port-forward*) echo "Forwarding from $METRICS -> 7490"; exec sleep 600 ;;
exec*)
    while [ "$1" != -- ]; do shift; done; shift
    CAIRN_DIR=$CLUSTER CAIRN_POD_CREDENTIALS=$CLUSTER/pki/storage exec "$@" ;;
esac
"#;

#[test]
fn hosts_with_pods_give_away_no_join_token_and_no_secret_even_while_they_hang() -> Result<()> {
    let mut hosts = Hosts::bare(2)?;
    let verbose = |host, line: &str| {
        capture(hosts.cairn(host, &line.split(' ').collect::<Vec<_>>()).env("CAIRN_LOG", "info,cairn=trace"))
    };
    let printed = verbose(0, &format!("init --node a --address {} --orchestrator", address(0)))?;
    let token = printed.split_whitespace().find(|word| word.starts_with("cairn-join-")).context("no token")?;
    verbose(1, &format!("join {token} --node b"))?;
    let mut secrets = Secrets::default();
    let body = BASE64_URL_SAFE_NO_PAD.decode(token.trim_start_matches("cairn-join-1-"))?;
    // After the hash of the CA.
    secrets.add("the join token", &body[32..48]);
    secrets.add("the Secret", PASSWORD.as_bytes());

    let manifest = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}, "stringData": {"WORDS": PASSWORD}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": {
            "nodeName": "a", "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "app", "image": "busybox", "imagePullPolicy": "IfNotPresent",
                "command": ["sh", "-c", "echo $WORDS; sleep 600"], "envFrom": [{"secretRef": {"name": "db"}}]}],
        }},
    ]});
    let file = |name: &str| hosts.root().join(name);
    std::fs::write(file("app.json"), manifest.to_string())?;
    until("the pod is created", 120, || capture(hosts.kubectl(0, &["apply", "-f"]).arg(file("app.json"))).map(Some))?;
    until("the pod prints the Secret", 180, || {
        Ok(capture(&mut hosts.kubectl(0, &["logs", "app"]))?.contains(PASSWORD).then_some(()))
    })?;

    for host in 0..2 {
        assert!(secrets.add_private_keys(&hosts.dir(host).join("pki"))? >= 4);
    }
    for (host, name) in [(0, "a.tar.gz"), (1, "b.tar.gz")] {
        capture(&mut hosts.cairn(host, &["support-bundle", name, "--timeout", "2m"]))?;
        let bundle = Bundle::open(&file(name))?;
        bundle.check_complete()?;
        secrets.check_absent_from(&bundle)?;
        bundle.has("host/log/agent.log", " INFO ")?;
        assert_eq!(bundle.json("host/cluster.json")?["node"], hosts.name(host));
        let doctor = Report::of(&mut hosts.cairn(host, &["doctor"]))?;
        doctor.has("ports", "ok", &["held by this host's cluster"]);
        doctor.has("pod-programs", "ok", &[]);
    }

    hosts.signal(0, "meta-1", Signal::Stop)?;
    capture(&mut hosts.cairn(0, &["support-bundle", "hung.tar.gz", "--timeout", "3s"]))?;
    let bundle = Bundle::open(&file("hung.tar.gz"))?;
    bundle.lacks("host/metrics/meta-1.txt", "no result within 3 s")?;
    bundle.has("host/log/meta-1.log", " INFO ")?;

    let unfinished = || anyhow::Ok(capture(Command::new("ls").arg("-a").arg(hosts.root()))?.contains("cairn-support-"));
    let mut waiting = hosts.cairn(0, &["support-bundle", "--timeout", "10m"]).spawn()?;
    until("the bundle is begun", 60, || Ok(unfinished()?.then_some(())))?;
    kill_process(Pid::from_child(&waiting), rustix::process::Signal::TERM)?;
    assert_eq!((waiting.wait()?.code(), unfinished()?), (Some(1), false));
    hosts.signal(0, "meta-1", Signal::Continue)?;
    hosts.reset()
}

#[test]
fn the_plugin_collects_from_pods_also_when_no_member_runs() -> Result<()> {
    let (mut cluster, folder) = (Cluster::up(SMALL)?, tempfile::tempdir()?);
    let file = |name: &str| folder.path().join(name);
    let metrics = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    capture(&mut cluster.cairn(&["up", "--quiet", "--metrics-listen", &metrics]))?;
    std::fs::write(file("kubectl"), KUBECTL)?;
    std::fs::set_permissions(file("kubectl"), std::fs::Permissions::from_mode(0o755))?;
    for name in ["cairn", "kubectl-cairn"] {
        symlink(std::path::absolute(binary()?)?, file(name))?;
    }
    let plugin = |archive: &str, states: &[(&str, &str)]| {
        let pod = |(name, state): &(&str, &str)| {
            json!({
                "metadata": {"namespace": "storage", "name": format!("cairn-{name}"), "annotations": {"a": PASSWORD}},
                "spec": {"containers": [
                    {"name": name, "args": ["--metrics=0.0.0.0:7490"], "env": [{"name": "A", "value": PASSWORD}]},
                ]},
                "status": {"containerStatuses": [{"name": name, "restartCount": 1, "state": {*state: {}}}]},
            })
        };
        let mut command = Command::new(file("kubectl-cairn"));
        command.args(["--context", "test", "support-bundle", archive, "--timeout", "2m"]);
        command.current_dir(folder.path()).env_clear().env("CLUSTER", cluster.dir()).env("METRICS", &metrics);
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/bin", folder.path().display()));
        command.env("PODS", json!({"items": states.iter().map(pod).collect::<Vec<_>>()}).to_string());
        command
    };
    let mut secrets = Secrets::default();
    secrets.add_private_keys(&cluster.dir().join("pki"))?;
    secrets.add("a pod's environment", PASSWORD.as_bytes());

    capture(&mut plugin("up", &[("meta", "running"), ("attach", "running")]))?;
    let mut bundle = Bundle::open(&file("up"))?;
    bundle.lacks("kubernetes/nodes.json", "forbidden")?;
    bundle.missing.remove("kubernetes/nodes.json");
    bundle.check_complete()?;
    secrets.check_absent_from(&bundle)?;
    bundle.has("cluster/pools.json", "default")?;
    bundle.has("kubernetes/events.json", "BackOff")?;
    bundle.has("pods/cairn-meta/meta.metrics.txt", "cairn_osd_")?;
    bundle.has("pods/cairn-attach/doctor.json", "flush-latency")?;

    capture(&mut plugin("down", &[("meta", "waiting")]))?;
    let bundle = Bundle::open(&file("down"))?;
    bundle.lacks("cluster/status.json", "no metadata pod is running")?;
    bundle.has("pods/cairn-meta/meta.previous.log", "--previous")?;
    bundle.has("kubernetes/pods.json", "waiting")?;

    refused(&mut plugin("none", &[]), 4, "there are no pods of Cairn")?;
    assert!(!file("none").exists() && !std::fs::read_to_string(file("calls"))?.contains("secret"));
    cluster.reset()
}
