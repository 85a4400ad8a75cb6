//! Reaches Services by address, by name and by node port, from pods and from the node itself.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, find_program, run, until};
use serde_json::Value;

/// Fetches a page from the node itself.
fn page(address: &str) -> Result<String> {
    let address: SocketAddr = address.parse()?;
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(3))?;
    stream.set_read_timeout(Some(Duration::from_secs(3)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.lines().last().unwrap_or_default().to_owned())
}

/// Fetches a page from inside a pod.
fn page_in(cluster: &Cluster, pod: &str, url: &str) -> Result<String> {
    Ok(capture(&mut cluster.kube(&["exec", pod, "--", "wget", "-q", "-O", "-", url]))?.trim().to_owned())
}

/// Sends requests until every backend in `who` has answered. An answer from any other is an error.
fn answered_by(who: &[&str], mut ask: impl FnMut() -> Result<String>) -> Result<()> {
    let mut heard = BTreeSet::new();
    until(&format!("an answer of each of {who:?}"), 20, || {
        let name = ask()?;
        heard.insert(name);
        Ok((heard.len() >= who.len()).then_some(()))
    })?;
    ensure!(heard.iter().map(String::as_str).eq(who.iter().copied()), "{heard:?} answered, not {who:?}");
    Ok(())
}

fn tables() -> Result<String> {
    capture(
        Command::new(find_program("nft").context("nft is missing; Debian's package nftables has it")?)
            .args(["list", "tables"]),
    )
}

fn spec(cluster: &Cluster, service: &str) -> Result<Value> {
    Ok(cluster.object("service", service)?.context("the Service is gone")?["spec"].take())
}

#[test]
fn callers_find_services_by_address_name_and_port() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    ensure!(cluster.has_kubectl(), "kubectl is missing");
    run(&mut cluster.kube(&["apply", "-f", "examples/service.yaml"]))?;
    run(&mut cluster.kube(&["apply", "-f", "examples/names.yaml"]))?;
    let pods = ["wait", "--for=condition=Ready", "--timeout=60s", "pod/hello-1", "pod/hello-2", "pod/db-0"];
    run(&mut cluster.kube(&pods))?;
    let both = ["hello-1", "hello-2"];

    // From a pod that is itself a backend, and from the node.
    until("the Service's name", 10, || page_in(&cluster, "hello-1", "http://hello/").map(Some))?;
    answered_by(&both, || page_in(&cluster, "hello-1", "http://hello/"))?;
    answered_by(&both, || page_in(&cluster, "db-0", "http://hello.default.svc.cluster.local/"))?;
    let address = format!("{}:80", spec(&cluster, "hello")?["clusterIP"].as_str().context("no address")?);
    answered_by(&both, || page(&address))?;
    // Pods have their own DNS names, and names can be aliases.
    for url in ["http://db:8080/", "http://db-0.db:8080/", "http://alias:8080/"] {
        let told = until(url, 10, || page_in(&cluster, "hello-1", url).map(Some))?;
        ensure!(told == "db-0", "{url}: {told}");
    }

    // A port of the node, on its loopback address too.
    run(&mut cluster.kube(&["patch", "service", "hello", "-p", r#"{"spec": {"type": "NodePort"}}"#]))?;
    let port = spec(&cluster, "hello")?["ports"][0]["nodePort"].as_u64().context("no node port")?;
    let local = format!("127.0.0.1:{port}");
    until("the node's port", 10, || page(&local).map(Some))?;
    answered_by(&both, || page(&local))?;

    // A deleted backend gets no more calls. With no backends, calls are refused instead of timing out.
    run(&mut cluster.kube(&["delete", "pod", "hello-2"]))?;
    until("ten answers of the one who is left", 20, || {
        let all: Vec<String> = (0..10).map(|_| page(&address)).collect::<Result<_>>()?;
        Ok(all.iter().all(|name| name == "hello-1").then_some(()))
    })?;
    run(&mut cluster.kube(&["delete", "pod", "hello-1"]))?;
    until("a refusal", 10, || {
        let refused = page(&address).err().and_then(|error| Some(error.downcast_ref::<std::io::Error>()?.kind()));
        Ok((refused == Some(std::io::ErrorKind::ConnectionRefused)).then_some(()))
    })?;

    run(&mut cluster.kube(&["delete", "service", "hello"]))?;
    until("the slices to go with their Service", 10, || {
        let left = capture(&mut cluster.kube(&["get", "endpointslices", "-o", "name"]))?;
        Ok((!left.contains("hello-")).then_some(()))
    })?;

    no_request_fails_in_a_rolling_update(&cluster)?;

    // The rule table is named after the pods' bridge, whose name contains the API server's port.
    let kubeconfig = std::fs::read_to_string(cluster.dir().join("kubeconfig"))?;
    let port = kubeconfig.split("https://127.0.0.1:").nth(1).context("no address in the kubeconfig")?;
    let port: String = port.chars().take_while(char::is_ascii_digit).collect();
    let table = format!("table ip cairn{port}\n");
    ensure!(tables()?.contains(&table), "{table} is not there");
    run(&mut cluster.cairn(&["down"]))?;
    ensure!(!tables()?.contains(&table), "{table} is left");
    cluster.reset()
}

/// New pods refuse calls for their first second, and old ones end at once when they are told to.
fn no_request_fails_in_a_rolling_update(cluster: &Cluster) -> Result<()> {
    let rolled_out = || run(&mut cluster.kube(&["rollout", "status", "deployment/shop", "--timeout=90s"]));
    run(&mut cluster.kube(&["apply", "-f", "examples/rolling-update.yaml"]))?;
    rolled_out()?;
    let address = format!("{}:80", spec(cluster, "shop")?["clusterIP"].as_str().context("no address")?);
    answered_by(&["1"], || page(&address))?;
    let old = capture(&mut cluster.kube(&["get", "pods", "-l", "app=shop", "-o", "name"]))?;
    let mut answers: BTreeMap<String, u32> = BTreeMap::new();
    std::thread::scope(|scope| {
        let update = scope.spawn(|| {
            run(&mut cluster.kube(&["set", "env", "deployment/shop", "VERSION=2"]))?;
            rolled_out()?;
            run(cluster.kube(&["wait", "--for=delete", "--timeout=60s"]).args(old.lines()))
        });
        while !update.is_finished() {
            *answers.entry(page(&address).unwrap_or_else(|error| error.to_string())).or_default() += 1;
            std::thread::sleep(Duration::from_millis(5));
        }
        update.join().expect("it does not panic")
    })?;
    ensure!(answers.keys().eq(["1", "2"]), "both versions answer, and nothing else happens: {answers:?}");
    println!("figure: rolling update behind a Service: 0 of {} requests failed", answers.values().sum::<u32>());
    run(&mut cluster.kube(&["delete", "-f", "examples/rolling-update.yaml"]))
}
