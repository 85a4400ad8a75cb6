//! Measures the orchestrator on real processes: memory, the time until claims are bound and pods run, and API server
//! throughput. Each result is printed on a line that begins with `figure:`. Times run from before the first request until a
//! watch shows the outcome.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, Verdict, against_target, run};
use futures::future::try_join_all;
use futures::stream::{self, LocalBoxStream};
use futures::{AsyncBufReadExt, StreamExt, TryStreamExt};
use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

const HERE: &str = "/api/v1/namespaces/default";
const CLAIMS: &str = "persistentvolumeclaims";
const MEMORY_TARGET_MIB: f64 = 150.0;
const BURST: usize = 100;
const OBJECTS: usize = 10_000;
const WRITERS: usize = 64;
const WATCHERS: usize = 1000;
/// Timeout for the next event of a watch.
const SILENCE: Duration = Duration::from_secs(60);

#[test]
fn what_the_orchestrator_costs() -> Result<()> {
    // Each watcher has a connection of its own.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let mut cluster = Cluster::up(UpOptions { osd_size: Some("16Gi"), ..UpOptions::default() })?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let kubeconfig = Kubeconfig::read_from(cluster.dir().join("kubeconfig"))?;
        let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        config.proxy_url = None;
        let client = Client::try_from(config)?;
        // Idle is measured after every part has done its work once.
        pods(&client).await?;
        run(&mut cluster.kube(&["delete", "pods", "--all"]))?;
        let idle = memory(&cluster, "idle")?;
        let verdict = Verdict::of(idle, MEMORY_TARGET_MIB);
        println!("figure: summed RSS when idle: {idle:.1} MiB (target {MEMORY_TARGET_MIB} MiB, {verdict})");
        ensure!(verdict != Verdict::Failed, "more than ten times the target");
        claims(&client).await?;
        watchers(&client).await?;
        objects(&client).await?;
        memory(&cluster, "after all this")
    })?;
    cluster.reset()
}

/// Returns the sum of RSS, which counts the pages of the one binary in every process; PSS shares them out.
fn memory(cluster: &Cluster, when: &str) -> Result<f64> {
    let of = |role: &str| -> Result<(f64, f64)> {
        let pid = cluster.pid(role)?.with_context(|| format!("{role} does not run"))?;
        let sums = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
        let mib = |name: &str| -> Result<f64> {
            let kib = sums.split_whitespace().skip_while(|word| *word != name).nth(1);
            Ok(kib.context("the kernel does not say")?.parse::<f64>()? / 1024.0)
        };
        let (rss, pss) = (mib("Rss:")?, mib("Pss:")?);
        println!("figure: {role}, {when}: RSS {rss:.1} MiB, PSS {pss:.1} MiB");
        Ok((rss, pss))
    };
    let (mut rss, mut pss) = (0.0, 0.0);
    for role in ["apiserver", "controllers", "scheduler", "agent"] {
        let one = of(role)?;
        (rss, pss) = (rss + one.0, pss + one.1);
    }
    println!("figure: these four, {when}: RSS {rss:.1} MiB, PSS {pss:.1} MiB");
    ["meta-1", "csi", "containerd"].into_iter().try_for_each(|role| of(role).map(drop))?;
    Ok(rss)
}

async fn pods(client: &Client) -> Result<()> {
    let mut watch = Watch::of(client, "pods").await?;
    median("a new claim and its pod, until Running", 3, 5000, async |round| {
        let name = format!("pod-{round}");
        create(client, CLAIMS, claim(&name)).await?;
        let container = json!({"name": "shell", "image": "busybox", "imagePullPolicy": "IfNotPresent",
            "command": ["sleep", "infinity"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]});
        create(client, "pods", json!({"metadata": {"name": name}, "spec": spec})).await?;
        watch.until("Running", [name].into()).await
    })
    .await
}

async fn claims(client: &Client) -> Result<()> {
    let mut watch = Watch::of(client, CLAIMS).await?;
    let mut bind = async |names: BTreeSet<String>| {
        let made = try_join_all(names.iter().map(|name| create(client, CLAIMS, claim(name))));
        tokio::try_join!(made, watch.until("Bound", names.clone())).map(drop)
    };
    median("a claim until Bound", 15, 200, async |round| bind([format!("single-{round}")].into()).await).await?;
    let began = Instant::now();
    bind((0..BURST).map(|number| format!("burst-{number}")).collect()).await?;
    against_target(&format!("{BURST} claims at once until all are Bound"), began.elapsed(), Duration::from_secs(5))
}

async fn watchers(client: &Client) -> Result<()> {
    let opening = stream::iter(0..WATCHERS).map(|_| Watch::of(client, "secrets"));
    let mut watches: Vec<Watch> = opening.buffer_unordered(WRITERS).try_collect().await?;
    median(&format!("a create until {WATCHERS} watchers have it"), 9, 1000, async |round| {
        let name = format!("seen-{round}");
        create(client, "secrets", json!({"metadata": {"name": name}})).await?;
        let seen = try_join_all(watches.iter_mut().map(Watch::next)).await?;
        ensure!(seen.iter().all(|object| object["metadata"]["name"] == name), "a watcher got something else");
        Ok(())
    })
    .await
}

async fn objects(client: &Client) -> Result<()> {
    let map = |number: usize| json!({"metadata": {"name": format!("map-{number}")}, "data": {"text": "x".repeat(256)}});
    let began = Instant::now();
    let writes = stream::iter(0..OBJECTS).map(|number| create(client, "configmaps", map(number)));
    writes.buffer_unordered(WRITERS).try_collect::<()>().await?;
    let rate = OBJECTS as f64 / began.elapsed().as_secs_f64();
    let what = format!("{OBJECTS} creates by {WRITERS} clients, {rate:.0} a second");
    against_target(&what, began.elapsed(), Duration::from_secs(20))?;
    let mut list = String::new();
    median(&format!("a list of {OBJECTS} objects"), 3, 1000, async |_| {
        list = client.request_text(http::Request::get(format!("{HERE}/configmaps")).body(Vec::new())?).await?;
        Ok(())
    })
    .await?;
    ensure!(list.matches("\"map-").count() == OBJECTS, "the list is not whole");
    Ok(())
}

async fn median(
    what: &str,
    rounds: usize,
    target_ms: u64,
    mut round: impl AsyncFnMut(usize) -> Result<()>,
) -> Result<()> {
    let mut took = Vec::new();
    for number in 0..rounds {
        let began = Instant::now();
        round(number).await.with_context(|| what.to_owned())?;
        took.push(began.elapsed());
    }
    took.sort_unstable();
    let what = format!("{what}, p50 of {rounds} ({:.1?} to {:.1?})", took[0], took[rounds - 1]);
    against_target(&what, took[rounds / 2], Duration::from_millis(target_ms))
}

fn claim(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"storageClassName": "cairn-block", "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "64Mi"}}}})
}

async fn create(client: &Client, plural: &str, object: Value) -> Result<()> {
    let request = http::Request::post(format!("{HERE}/{plural}")).header("content-type", "application/json");
    client.request_text(request.body(object.to_string().into_bytes())?).await?;
    Ok(())
}

/// The lines of an open watch.
struct Watch(LocalBoxStream<'static, std::io::Result<String>>);

impl Watch {
    async fn of(client: &Client, plural: &str) -> Result<Self> {
        let request = http::Request::get(format!("{HERE}/{plural}?watch=true")).body(Vec::new())?;
        Ok(Self(client.request_stream(request).await?.lines().boxed_local()))
    }

    async fn next(&mut self) -> Result<Value> {
        let line = tokio::time::timeout(SILENCE, self.0.next()).await?.context("the watch has ended")??;
        Ok(serde_json::from_str::<Value>(&line)?["object"].take())
    }

    /// Waits until each object was seen in this phase.
    async fn until(&mut self, phase: &str, mut names: BTreeSet<String>) -> Result<()> {
        while !names.is_empty() {
            let object = self.next().await.with_context(|| format!("not {phase}: {names:?}"))?;
            if object["status"]["phase"] == phase {
                names.remove(object["metadata"]["name"].as_str().unwrap_or_default());
            }
        }
        Ok(())
    }
}
