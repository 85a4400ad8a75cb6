//! `cairn dashboard` on a real cluster: its pages in Chromium, and who may see them.

mod browser;
mod login;
mod long;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, Dashboard, UpOptions, capture};
use serde_json::json;

use self::browser::Browser;

const TIMEOUT_S: u64 = 90;
/// It would leave an attribute, the title or a text, and add an element.
const MARKUP: &str = r#"'"></title><img class=injected src=x onerror=alert(1)>&amp;"#;

fn cairn(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.cairn(&line.split(' ').collect::<Vec<_>>()))
}

/// Creates a volume, and returns the path of its page.
fn create(cluster: &Cluster, name: &str, flags: &[&str]) -> Result<String> {
    capture(cluster.cairn(&["volume", "create", name, "--size=16Mi"]).args(flags))?;
    let id = cluster.cairn_json(&["volume", "info", name])?["id"].as_u64().context("the volume has no id")?;
    Ok(format!("/volumes/{id}"))
}

fn create_claimed(cluster: &Cluster, name: &str, namespace: &str, claim: &str) -> Result<String> {
    let label = |key, value| format!("--label=csi.storage.k8s.io/pvc/{key}={value}");
    create(cluster, name, &[&label("namespace", namespace), &label("name", claim)])
}

/// A dashboard, and a browser that is logged in and shows the overview.
fn view(cluster: &Cluster) -> Result<(Dashboard, Browser)> {
    let dashboard = Dashboard::start(&mut cluster.cairn(&["dashboard"]))?;
    let mut browser = Browser::start(&dashboard.url)?;
    browser.open(&dashboard.login_url)?;
    browser.shows("h1", "Overview")?;
    Ok((dashboard, browser))
}

#[test]
fn pages_need_a_login_and_show_names_as_text() -> Result<()> {
    let options = UpOptions { storage_only: true, members: Some(1), osds: Some(1), ..UpOptions::default() };
    let mut cluster = Cluster::up(options)?;
    let orders = create_claimed(&cluster, "pvc-1", "shop", "orders")?;
    let [name, snapshot, clone, claim] =
        ["volume", "snapshot", "clone", "claim"].map(|kind| format!("{kind} {MARKUP}"));
    let marked = create(&cluster, &name, &[&format!("--label=note={MARKUP}")])?;
    let claimed = create_claimed(&cluster, "pvc-2", MARKUP, &claim)?;
    capture(&mut cluster.cairn(&["snapshot", "create", &snapshot, "--volume", &name]))?;
    let cloned = create(&cluster, &clone, &["--from", &format!("{name}@{snapshot}")])?;

    login::requests_without_a_session_are_refused(&cluster, &orders)?;
    login::bad_options_get_one_error(&cluster)?;

    let (dashboard, mut browser) = view(&cluster)?;
    let pages: [(&str, &[(&str, &str)]); 12] = [
        ("/", &[("#health", "1 / 1OSDs up"), ("#health", "4Volumes"), ("#capacity", "No forecast yet")]),
        ("/hosts", &[("#osd-0", "up, in"), ("#members", "leader")]),
        ("/osds/0", &[("h1", "osd-0"), ("#commands", "cairn osd drain 0 --wait --dir=")]),
        ("/pools", &[(".pool h2", "default"), (".pool", "4 volumes")]),
        ("/movement", &[("#progress", "Nothing to move")]),
        ("/volumes", &[("#list", "shop/orders"), ("#list", &name), ("#list", &claim)]),
        (&orders, &[("h1", "shop/orders"), ("#chain li", "pvc-1"), ("#commands", "kubectl patch pvc/orders")]),
        (&marked, &[("title", &name), (".labels", MARKUP), ("#snapshots", &snapshot), ("#lineage", &clone)]),
        (&claimed, &[("h1", &format!("{MARKUP}/{claim}"))]),
        (&cloned, &[("#lineage", &name), ("#lineage", &snapshot), ("#chain li", &clone)]),
        ("/volumes/999", &[("main", "There is no such volume")]),
        ("/osds/%3Cb%3E", &[("main", "There is no such OSD")]),
    ];
    for (path, texts) in pages {
        browser.open(path)?;
        texts.iter().try_for_each(|(selector, text)| browser.shows(selector, text))?;
        ensure!(browser.texts(".injected")?.is_empty(), "{path} turned a name into an element");
        for width in [360, 1280] {
            browser.resize(width)?;
            let overflow = browser.evaluate("document.documentElement.scrollWidth - innerWidth")?;
            ensure!(overflow.as_i64() <= Some(0), "{path} is {overflow} px wider than a window of {width} px");
        }
    }

    browser.open("/volumes")?;
    browser.search("SHOP/ord")?;
    browser.shows("#total", "1 of 4 volumes")?;
    ensure!(browser.texts("#list .name")? == ["shop/orders"]);
    browser.search(MARKUP)?;
    browser.shows("#total", "3 of 4 volumes")?;
    // The server writes the search into the field and into links.
    let address = browser.evaluate("location.href")?;
    browser.open(address.as_str().context("no address")?)?;
    ensure!(browser.evaluate("document.getElementById('q').value")? == json!(MARKUP));
    ensure!(browser.texts(".injected")?.is_empty());

    let background = |browser: &mut Browser, scheme| {
        browser.prefer(scheme)?;
        browser.evaluate("getComputedStyle(document.body).backgroundColor")
    };
    ensure!(background(&mut browser, "dark")? != background(&mut browser, "light")?);

    ensure!(browser.evaluate("document.cookie")? == "", "scripts can read the session");
    browser.click("aside button")?;
    browser.shows("h1", "Log in")?;
    browser.click("button.primary")?;
    browser.open(&dashboard.next_link()?)?;
    browser.shows("h1", "Overview")?;
    browser.close()?;
    dashboard.stop()?;
    cluster.reset()
}
