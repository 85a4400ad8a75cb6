//! Activity while daemons stall, restart and die.

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, nbd, until};
use rustix::process::{Pid, Signal, kill_process};

use super::terminal::Session;
use super::{Background, TIMEOUT_S, cairn, create_claimed, number, series, top_until};

/// A daemon that is stopped until this is dropped.
struct Paused(Pid);

impl Paused {
    fn new(cluster: &Cluster, role: &str) -> Result<Self> {
        let pid = cluster.pid(role)?.and_then(|pid| Pid::from_raw(pid as i32)).context("it does not run")?;
        kill_process(pid, Signal::STOP)?;
        Ok(Self(pid))
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

#[test]
fn top_shows_stalls_and_survives_lost_daemons() -> Result<()> {
    let options = UpOptions { storage_only: true, members: Some(3), osds: Some(1), ..UpOptions::default() };
    let mut cluster = Cluster::up(options)?;
    create_claimed(&cluster, "db")?;
    cairn(&cluster, "volume set db --iops 100")?;
    let writes = Background::writes(&nbd(&cluster, "db")?)?;
    let is_writing = |top: &serde_json::Value| number(&top["rows"][0]["write_iops"]) > 0.0;
    top_until(&cluster, "--by volume", is_writing)?;

    let osd = Paused::new(&cluster, "osd-0")?;
    top_until(&cluster, "--by osd", |top| {
        top["row_count"] == 0 && top["silent"][0].as_str().is_some_and(|name| name.starts_with("osd-0 on "))
    })?;
    let top = top_until(&cluster, "--by volume", |top| number(&top["rows"][0]["oldest_request_s"]) > 2.0)?;
    ensure!(top["rows"][0]["in_flight"] == 4 && top["total"]["write_iops"] == 0.0, "{top}");
    let page = cluster.metrics("attach")?;
    ensure!(
        series(&page, "oldest_request_seconds", &[])? > 2.0 && series(&page, "requests_in_flight", &[])? == 4.0,
        "{page}"
    );
    drop(osd);
    top_until(&cluster, "--by volume", is_writing)?;

    // One running view outlives all members. Two of them are enough to continue.
    let mut session = Session::start(&cluster)?;
    session.expect("\x1b[Kdb ")?;
    let mut members = (1..=3).map(|id| Paused::new(&cluster, &format!("meta-{id}"))).collect::<Result<Vec<_>>>()?;
    session.expect("Not updated for ")?;
    members.truncate(1);
    session.press("o")?;
    session.expect_screen(|screen| screen.contains("\x1b[Kosd-0 ") && !screen.contains("Not updated"))?;
    top_until(&cluster, "--by volume", is_writing)?;
    drop(members);
    session.press("q")?;
    session.expect_clean_exit()?;

    drop(writes);
    // The members close the connections of a daemon that stays stopped.
    let stopped = [Paused::new(&cluster, "attach")?, Paused::new(&cluster, "osd-0")?];
    for (flags, daemon) in [("--by volume", "attach on "), ("--by osd", "osd-0 on ")] {
        top_until(&cluster, flags, |top| top["missing"][0].as_str().is_some_and(|name| name.starts_with(daemon)))?;
    }
    drop(stopped);
    cluster.kill("attach")?;
    until("the restarted attach daemon to count from zero", TIMEOUT_S, || {
        let page = cluster.metrics("attach")?;
        let is_served = series(&page, "state", &[("pvc", "data"), ("state", "serving")])? == 1.0;
        Ok((is_served && series(&page, "operations_total", &[("op", "write")])? == 0.0).then_some(()))
    })?;
    top_until(&cluster, "--by claim", |top| top["rows"][0]["name"] == "shop/data" && top["missing"][0].is_null())?;
    cluster.reset()
}
