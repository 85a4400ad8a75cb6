//! A verifying client that runs alongside other work, and whose latency is compared with its target.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::history::History;
use crate::{Cluster, against_target, capture, run};

/// Target for the client's p99 latency during background work.
const CLIENT_TARGET: Duration = Duration::from_millis(20);
/// A request that is pending for this long counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `work` while a client reads and writes its own volume.
///
/// # Errors
/// If the client reads wrong data, or its requests take too long.
pub fn beside_a_client(cluster: &Cluster, what: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    run(&mut cluster.cairn(&["volume", "create", "client", "--size", "64Mi"]))?;
    let device = capture(&mut cluster.cairn(&["volume", "attach", "client"]))?;
    let mut client = History::start(Path::new(device.trim()), 1)?;
    let began = client.now();
    work()?;
    let latency = client.latency(began, client.now());
    client.stop(REQUEST_TIMEOUT)?;
    ensure!(client.wrong().is_empty(), "{:?}", client.wrong().first());
    ensure!(latency.requests > 0, "no request was answered while {what}");
    against_target(&format!("p99 of {} requests while {what}", latency.requests), latency.p99, CLIENT_TARGET)?;
    run(&mut cluster.cairn(&["volume", "detach", "client"]))
}
