//! Measures the time from creating a claim until a watch shows it Bound, for single claims and for 100 at once.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use cairn_tests::Cluster;
use futures::future::try_join_all;
use futures::{AsyncBufReadExt, StreamExt};
use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};

use crate::measurements::Measurements;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn measure(cluster: &Cluster, runs: u32, measurements: &mut Measurements) -> Result<()> {
    let kubeconfig = Kubeconfig::read_from(cluster.dir().join("kubeconfig"))?;
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    config.proxy_url = None;
    let client = Client::try_from(config)?;
    let watch = http::Request::get(format!("{CLAIMS}?watch=true")).body(Vec::new())?;
    let mut watch = client.request_stream(watch).await?.lines().boxed_local();
    let mut numbers = 0..;
    let mut bind = async |count: usize| {
        let mut names: BTreeSet<String> =
            numbers.by_ref().take(count).map(|number| format!("claim-{number}")).collect();
        let made = try_join_all(names.clone().into_iter().map(|name| create(&client, name)));
        let bound = async {
            while !names.is_empty() {
                let line =
                    tokio::time::timeout(WATCH_TIMEOUT, watch.next()).await?.context("the watch has ended")??;
                let claim = serde_json::from_str::<Value>(&line)?["object"].take();
                if claim["status"]["phase"] == "Bound" {
                    names.remove(claim["metadata"]["name"].as_str().unwrap_or_default());
                }
            }
            anyhow::Ok(())
        };
        tokio::try_join!(made, bound).map(drop)
    };
    for (what, rounds, count) in [("a claim until Bound", 15, 1), ("100 claims until all are Bound", 1, 100)] {
        for _ in 0..runs {
            measurements.p50(what, rounds, async |_| bind(count).await).await?;
        }
    }
    Ok(())
}

async fn create(client: &Client, name: String) -> Result<()> {
    let claim = json!({"metadata": {"name": name}, "spec": {"storageClassName": "cairn-block",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}});
    let request = http::Request::post(CLAIMS).header("content-type", "application/json");
    client.request_text(request.body(claim.to_string().into_bytes())?).await?;
    Ok(())
}
