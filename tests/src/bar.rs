//! Times that are held against their bars. Correctness decides and machines are noisy: a time is printed, and fails only
//! beyond ten times its bar.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::history::History;
use crate::{Cluster, capture, run};

/// What 99 of 100 requests of a client may take beside background work.
const CLIENT_BAR: Duration = Duration::from_millis(20);
/// What is unanswered for so long is lost.
const ANSWERS: Duration = Duration::from_secs(120);

/// Prints a figure.
///
/// # Errors
/// Beyond ten times its bar.
pub fn against_bar(what: &str, took: Duration, bar: Duration) -> Result<()> {
    println!("figure: {what}: {took:.1?} (bar {bar:?})");
    ensure!(took <= bar * 10, "{what}: {took:.1?}, more than ten times the bar of {bar:?}");
    Ok(())
}

/// Does something while a client reads and writes a volume of its own.
///
/// # Errors
/// When the client reads what it may not, or its requests take too long.
pub fn beside_a_client(cluster: &Cluster, what: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    run(&mut cluster.cairn(&["volume", "create", "client", "--size", "64Mi"]))?;
    let device = capture(&mut cluster.cairn(&["volume", "attach", "client"]))?;
    let mut client = History::start(Path::new(device.trim()), 1)?;
    let began = client.now();
    work()?;
    let latency = client.latency(began, client.now());
    client.stop(ANSWERS)?;
    ensure!(client.wrong().is_empty(), "{:?}", client.wrong().first());
    ensure!(latency.requests > 0, "no request was answered while {what}");
    against_bar(&format!("p99 of {} requests while {what}", latency.requests), latency.p99, CLIENT_BAR)?;
    run(&mut cluster.cairn(&["volume", "detach", "client"]))
}
