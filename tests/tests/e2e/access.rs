//! Authentication and authorization through kubectl: service account tokens, RBAC roles and access reviews.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, output, run, until};
use serde_json::{Value, json};

const WATCHER: &str = "system:serviceaccount:default:watcher";
const FILES: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The cluster's credentials with a token in place of the administrator's certificate.
fn with_token(cluster: &Cluster, token: &str) -> Result<PathBuf> {
    let mut config: Value = serde_json::from_str(&std::fs::read_to_string(cluster.dir().join("kubeconfig"))?)?;
    config["users"][0]["user"] = json!({"token": token.trim()});
    let file = cluster.dir().join("token-kubeconfig");
    std::fs::write(&file, config.to_string())?;
    Ok(file)
}

/// Runs kubectl as a service account. Returns its output and whether it succeeded.
fn said(cluster: &Cluster, credentials: &Path, args: &[&str]) -> Result<(bool, String)> {
    let output = output(cluster.kube(args).env("KUBECONFIG", credentials))?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

/// Runs a kubectl command that must be refused, and returns the error message.
fn refused(cluster: &Cluster, credentials: &Path, args: &[&str], sentence: &str) -> Result<()> {
    let (done, text) = said(cluster, credentials, args)?;
    ensure!(!done && text.contains(sentence), "{args:?}: {text}");
    Ok(())
}

/// Retries a command until a newly written role takes effect.
fn allowed(cluster: &Cluster, credentials: &Path, args: &[&str]) -> Result<String> {
    until(&args.join(" "), 10, || {
        let (done, text) = said(cluster, credentials, args)?;
        Ok(done.then_some(text))
    })
}

#[test]
fn roles_and_tokens_decide_who_may_do_what() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    ensure!(cluster.has_kubectl(), "kubectl is missing");
    run(&mut cluster.kube(&["apply", "-f", "examples/access.yaml"]))?;

    // A token for a program elsewhere: it sees pods, and nothing else.
    let token = capture(&mut cluster.kube(&["create", "token", "watcher", "--duration=10m"]))?;
    let watcher = with_token(&cluster, &token)?;
    ensure!(allowed(&cluster, &watcher, &["get", "pods"])?.contains("watcher"), "it does not see its own pod");
    let sentence = format!(
        r#"secrets is forbidden: User "{WATCHER}" cannot list resource "secrets" in API group "" in the namespace "default""#
    );
    refused(&cluster, &watcher, &["get", "secrets"], &sentence)?;
    refused(&cluster, &watcher, &["get", "pods", "-A"], "at the cluster scope")?;
    refused(&cluster, &watcher, &["get", "pods", "--as=root"], r#"cannot impersonate resource "users""#)?;
    ensure!(allowed(&cluster, &watcher, &["auth", "whoami"])?.contains("system:serviceaccounts:default"), "no groups");

    // The same through access reviews, by the account itself and by an administrator who impersonates it.
    let admin = cluster.dir().join("kubeconfig");
    let named = format!("--as={WATCHER}");
    ensure!(allowed(&cluster, &watcher, &["auth", "can-i", "list", "pods"])?.trim() == "yes", "it may list pods");
    ensure!(allowed(&cluster, &admin, &["auth", "can-i", "list", "pods", &named])?.trim() == "yes", "it may list pods");
    let (may, answer) = said(&cluster, &admin, &["auth", "can-i", "delete", "pods", &named])?;
    ensure!(!may && answer.trim() == "no", "it may delete pods: {answer}");
    refused(&cluster, &admin, &["get", "secrets", &named], &sentence)?;
    ensure!(
        allowed(&cluster, &watcher, &["auth", "can-i", "--list"])?.contains("pods/log"),
        "its rules are not listed"
    );

    // A user who may write roles can grant only the permissions that the user has.
    run(&mut cluster.kube(&["create", "role", "writes-roles", "--verb=create", "--resource=roles"]))?;
    let binding = ["create", "rolebinding", "writes-roles", "--role=writes-roles", "--serviceaccount=default:watcher"];
    run(&mut cluster.kube(&binding))?;
    allowed(&cluster, &watcher, &["create", "role", "same", "--verb=list", "--resource=pods"])?;
    let more = ["create", "role", "more", "--verb=delete", "--resource=pods"];
    refused(&cluster, &watcher, &more, "is attempting to grant RBAC permissions not currently held")?;

    // The pod has its own token, which is revoked when the pod is deleted.
    run(&mut cluster.kube(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/watcher"]))?;
    let file = |name: &str| capture(&mut cluster.kube(&["exec", "watcher", "--", "cat", &format!("{FILES}/{name}")]));
    ensure!(file("namespace")? == "default", "the namespace is not in its file");
    ensure!(file("ca.crt")?.starts_with("-----BEGIN CERTIFICATE-----"), "the authority is not in its file");
    let own = with_token(&cluster, &file("token")?)?;
    allowed(&cluster, &own, &["get", "pods"])?;
    run(&mut cluster.kube(&["delete", "pod", "watcher"]))?;
    until("the pod's token to end with it", 10, || {
        let (done, text) = said(&cluster, &own, &["get", "pods"])?;
        let unknown = text.contains("Unauthorized") || text.contains("provide credentials");
        Ok((!done && unknown).then_some(()))
    })?;

    let account = cluster.object("serviceaccount", "default")?.context("the namespace has no service account")?;
    ensure!(account["metadata"]["uid"].is_string(), "{account}");
    cluster.reset()
}
