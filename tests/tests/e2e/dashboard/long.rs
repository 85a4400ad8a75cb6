//! An open page follows a cluster through load, data movement and outages; suggested commands work; claims have their chain.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, binary, capture, nbd, tool, until};
use rustix::process::{Pid, Signal, kill_process};

use super::browser::Browser;
use super::{MARKUP, TIMEOUT_S, cairn, create, create_claimed, login, view};

/// fio, which writes until this is dropped.
struct Writes(Child);

impl Writes {
    fn start(uri: &str) -> Result<Self> {
        let flags = "--name=job --thread --ioengine=nbd --rw=randwrite --bs=4k --size=16m --iodepth=4 --time_based --runtime=600";
        let mut fio = tool("fio")?;
        fio.args(flags.split(' ')).arg(format!("--uri={uri}"));
        Ok(Self(fio.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?))
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A daemon that hangs until this is dropped.
struct Stopped(Pid);

impl Stopped {
    fn new(cluster: &Cluster, role: &str) -> Result<Self> {
        let pid = cluster.pid(role)?.and_then(|pid| Pid::from_raw(pid as i32)).with_context(|| format!("no {role}"))?;
        kill_process(pid, Signal::STOP)?;
        Ok(Self(pid))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

/// Runs a line that a page suggests, as if it were pasted into a shell.
fn paste(line: &str) -> Result<()> {
    let script = format!("cairn() {{ \"$0\" \"$@\"; }}; {line}");
    capture(Command::new("sh").args(["-c", &script]).arg(binary()?)).map(drop)
}

/// Runs the one suggested command that contains `words`.
fn paste_from(browser: &mut Browser, words: &str) -> Result<()> {
    browser.shows(".command code", words)?;
    paste(browser.texts(".command code")?.iter().find(|line| line.contains(words)).context("the command is gone")?)
}

#[test]
fn an_open_page_follows_load_movement_and_outages() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { storage_only: true, osds: Some(4), ..UpOptions::default() })?;
    let (dashboard, mut browser) = view(&cluster)?;
    browser.shows(".verdict", "Healthy")?;
    browser.shows("#busiest", "No volumes yet")?;

    // The limit makes the rate known, however fast the machine is.
    let orders = create_claimed(&cluster, "pvc-1", "shop", "orders")?;
    cairn(&cluster, "volume set pvc-1 --iops 50")?;
    let writes = Writes::start(&nbd(&cluster, "pvc-1")?)?;
    let is_at_limit = |selector: &str| format!("Math.abs(document.querySelector('{selector}')?.textContent - 50) < 10");
    browser.shows("#busiest", "shop/orders")?;
    browser.wait(&is_at_limit("#busiest td.num"))?;
    browser.wait(&is_at_limit(".chart .figure"))?;
    browser.wait("document.querySelector('.write .line').getTotalLength() > 0")?;
    browser.click("#busiest .name")?;
    browser.shows("#states", "held at its limit")?;
    browser.wait(&is_at_limit(".chart .figure"))?;
    drop(writes);

    browser.open("/")?;
    let osd = Stopped::new(&cluster, "osd-1")?;
    browser.shows("#check-OSD_DOWN-0 summary", "Remedy: ")?;
    browser.shows("#health", "3 / 4OSDs up")?;
    browser.click("#check-OSD_DOWN-0 summary")?;
    paste_from(&mut browser, "health mute OSD_DOWN")?;
    browser.shows("#check-OSD_DOWN-0[open] summary", "muted for")?;
    browser.open("/hosts")?;
    browser.shows("tr[id^=osd-]:has(.error)", "unknown")?;
    drop(osd);
    browser.shows("tr.group", "4 of 4 up")?;

    browser.open("/movement")?;
    paste_from(&mut browser, "osd set norebalance")?;
    cairn(&cluster, "osd drain 3")?;
    browser.shows("#moves", "osd-3")?;
    browser.shows("#progress", "left to copy")?;
    paste_from(&mut browser, "osd unset norebalance")?;
    browser.shows("#progress", "Nothing to move")?;

    browser.open(&orders)?;
    let roles = cluster.processes()?.into_iter().map(|(role, _)| role).filter(|role| role.starts_with("meta-"));
    let members = roles.skip(1).map(|role| Stopped::new(&cluster, &role)).collect::<Result<Vec<_>>>()?;
    browser.shows("#outage", "cannot be read")?;
    browser.wait("document.querySelectorAll('#outage .badge.error').length === 2")?;
    browser.shows("#outage .badge.ok", "answers")?;
    browser.shows("aside", "Health unknown")?;
    browser.shows("#details", "shop/orders")?;
    drop(members);
    browser.wait("!document.getElementById('outage')")?;

    dashboard.stop()?;
    browser.shows("#offline:not([hidden])", "out of date")?;
    browser.close()?;
    until("the detach", TIMEOUT_S, || cairn(&cluster, "volume detach pvc-1").map(Some))?;
    cluster.reset()
}

#[test]
fn suggested_commands_work_lists_have_pages_and_tls_takes_certificates() -> Result<()> {
    let options = UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() };
    let mut cluster = Cluster::up(options)?;
    let name = format!("$(exit 1); `false` {MARKUP}");
    let page = create(&cluster, &name, &[])?;
    capture(&mut cluster.cairn(&["snapshot", "create", "first", "--volume", &name]))?;
    for number in 1..=51 {
        cairn(&cluster, &format!("volume create v{number:02} --size {number}Mi"))?;
    }
    let (dashboard, mut browser) = view(&cluster)?;
    browser.open("/volumes")?;
    browser.click("a[rel=next]")?;
    browser.shows("#pager", "51–52 of 52")?;
    ensure!(browser.texts("#list .name")? == ["v50", "v51"]);
    browser.click("a[href$='sort=size']")?;
    browser.shows("#pager", "1–50 of 52")?;
    ensure!(browser.texts("#list .name")?[..2] == ["v51", "v50"]);

    for (path, count) in [(page.as_str(), 5), ("/pools", 4)] {
        browser.open(path)?;
        browser.shows(".command code", "cairn")?;
        let lines = browser.texts("#commands code, .drawer code")?;
        ensure!(lines.len() == count, "{lines:?}");
        lines.iter().try_for_each(|line| paste(line))?;
    }
    browser.open(&page)?;
    for (selector, text) in [("#snapshots", "snap-2"), ("#details", "1000 IOPS"), ("#details", "32 MiB")] {
        browser.shows(selector, text)?;
    }
    browser.close()?;
    dashboard.stop()?;

    login::over_tls_a_viewers_certificate_is_a_login(&cluster)?;
    cluster.reset()
}

#[test]
fn the_page_of_a_provisioned_volume_has_its_kubernetes_objects() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    let manifest = cluster.class_and_claim("shown", "pool: default")?;
    capture(&mut cluster.kube(&["apply", "-f", &manifest]))?;
    let bound =
        || Ok(cluster.object("pvc", "data")?.and_then(|claim| Some(claim["spec"]["volumeName"].as_str()?.to_owned())));
    let volume = until("the claim to be bound", TIMEOUT_S, bound)?;

    let (dashboard, mut browser) = view(&cluster)?;
    browser.open(&format!("/volumes?q={volume}"))?;
    browser.click("#list .name")?;
    browser.shows("#chain li.ok h3", "claim default/data")?;
    let explained = cluster.cairn_json(&["explain", "volume", &volume])?;
    let links = explained["links"].as_array().context("no links")?;
    ensure!(links.len() > 2, "{explained}");
    for link in links {
        browser.shows("#chain li.ok h3", link["link"].as_str().context("no name")?)?;
    }
    browser.close()?;
    dashboard.stop()?;
    cluster.reset()
}
