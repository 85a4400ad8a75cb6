//! Requests without a login, TLS with client certificates, and options that are refused.

use std::net::TcpListener;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, Dashboard, capture, output, tool, until};

use super::{TIMEOUT_S, cairn};

/// `volume` is the page of the claim `shop/orders`.
pub(super) fn requests_without_a_session_are_refused(cluster: &Cluster, volume: &str) -> Result<()> {
    let viewer = issue(cluster, "viewer:screen")?;
    let dashboard = Dashboard::start(&mut cluster.cairn(&["dashboard", "--credentials", &viewer]))?;
    let link = &dashboard.login_url;
    let status =
        |method, target: &str, headers: &[&str]| dashboard.request(method, target, headers).map(|reply| reply.status);
    ensure!(status("GET", &link[..link.len() - 1], &[])? == 401 && status("HEAD", link, &[])? == 401);
    let cookie = dashboard.log_in(link)?;
    ensure!(status("GET", link, &[])? == 401, "a link works once");

    let token = link.split_once("token=").context("no token")?.1;
    let with_link_token = format!("{}={token}", cookie.split_once('=').context("no value")?.0);
    let login_page = dashboard.request("GET", "/", &[])?.body;
    ensure!(login_page.contains("Log in") && !login_page.contains("Cluster"), "{login_page}");
    for path in ["/", "/hosts", "/osds/0", "/pools", "/volumes", "/volumes?q=shop", volume, "/movement", "/unknown"] {
        for headers in [&[][..], &[with_link_token.as_str()], &[&cookie[..cookie.len() - 1]]] {
            let refused = dashboard.request("GET", path, headers)?;
            ensure!(refused.status == 401 && refused.body == login_page, "{path} {headers:?}: {refused:?}");
        }
        // A viewer's credential can read everything that a page shows.
        let page = until(path, TIMEOUT_S, || {
            let page = dashboard.request("GET", path, &[&cookie])?;
            ensure!(
                ["Cannot read", "cannot be read", "Reading ", "Waiting"].iter().all(|text| !page.body.contains(text)),
                "{page:?}"
            );
            Ok(Some(page))
        })?;
        ensure!(page.status == if path == "/unknown" { 404 } else { 200 }, "{path}: {page:?}");
        ensure!(page.header("content-security-policy").is_some_and(|policy| policy.starts_with("default-src 'none'")));
        ensure!(page.header("cache-control") == Some("no-store"));
    }

    ensure!(status("GET", "/", &[&cookie, "Host: other.test"])? == 421);
    ensure!(status("GET", &format!("/volumes?q={}", "a".repeat(5000)), &[&cookie])? == 414);
    ensure!(status("GET", "/volumes?page=x", &[&cookie])? == 400);
    ensure!(status("DELETE", volume, &[&cookie])? == 405 && status("DELETE", volume, &[])? == 401);
    ensure!(status("POST", "/link", &["Content-Length: 1"])? == 413);
    ensure!(status("POST", "/logout", &[&cookie, "Sec-Fetch-Site: cross-site"])? == 403);
    ensure!(status("GET", "/", &[&cookie])? == 200);
    ensure!(status("POST", "/logout", &[&cookie])? == 303 && status("GET", "/", &[&cookie])? == 401);
    dashboard.stop()
}

pub(super) fn bad_options_get_one_error(cluster: &Cluster) -> Result<()> {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    cairn(cluster, "tenant create team --pool default")?;
    let tenant = issue(cluster, "tenant:team")?;
    for (flags, code, message) in [
        ("--listen=7380", 2, "write an IP address and a port"),
        ("--tls-cert=/nonexistent", 2, "--tls-key"),
        ("--listen=0.0.0.0:0", 1, "so it needs TLS"),
        ("--listen=127.0.0.1:0 --hostname=https://a", 1, "is not a hostname"),
        ("--listen=127.0.0.1:0 --tls-cert=/dev/null --tls-key=/dev/null", 1, "it has no certificate"),
        (&format!("--listen={}", taken.local_addr()?), 1, "choose another address or port"),
        (&format!("--listen=127.0.0.1:0 --credentials={tenant}"), 1, "needs a viewer or admin credential"),
    ] {
        let refused = output(cluster.cairn(&["dashboard"]).args(flags.split(' ')))?;
        let is_explained = String::from_utf8_lossy(&refused.stderr).contains(message);
        ensure!(
            refused.status.code() == Some(code) && is_explained && refused.stdout.is_empty(),
            "{flags}: {refused:?}"
        );
    }
    Ok(())
}

/// Returns the credential's directory.
fn issue(cluster: &Cluster, principal: &str) -> Result<String> {
    let dir = cluster.dir().join(principal.replace(':', "-")).to_string_lossy().into_owned();
    capture(&mut cluster.cairn(&["security", "issue", principal, "--out", &dir]))?;
    Ok(dir)
}

/// Writes a new `cert.pem` for 127.0.0.1, and its `key.pem`.
fn self_sign(dir: &Path) -> Result<()> {
    let line = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=viewer:alice \
                -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem";
    capture(tool("openssl")?.args(line.split(' ')).current_dir(dir)).map(drop)
}

pub(super) fn over_tls_a_viewers_certificate_is_a_login(cluster: &Cluster) -> Result<()> {
    let own = cluster.dir().to_string_lossy();
    let [certificate, key, jar] = ["cert.pem", "key.pem", "cookies"].map(|file| format!("{own}/{file}"));
    self_sign(cluster.dir())?;
    let dashboard =
        Dashboard::start(&mut cluster.cairn(&["dashboard", "--tls-cert", &certificate, "--tls-key", &key]))?;
    // The response with its headers.
    let curl = |url: &str, flags: &[&str]| {
        capture(
            tool("curl")?
                .args(["-sSi", "--noproxy", "*", "--max-time", "60", "--cacert", &certificate, url])
                .args(flags),
        )
    };
    let answer = |dir: &str, status: u16, text: &str| {
        until(&format!("status {status} for {dir}"), TIMEOUT_S, || {
            let page =
                curl(&dashboard.url, &["--cert", &format!("{dir}/cert.pem"), "--key", &format!("{dir}/key.pem")])?;
            ensure!(page.starts_with(&format!("HTTP/1.1 {status}")) && page.contains(text), "{page}");
            Ok(Some(()))
        })
    };
    ensure!(curl(&dashboard.url, &[])?.starts_with("HTTP/1.1 401"));
    ensure!(dashboard.request("GET", "/", &[])?.body.contains("Write https://"));
    ensure!(curl(&dashboard.login_url, &["--cookie-jar", &jar])?.contains("HttpOnly; SameSite=Strict; Secure"));
    ensure!(curl(&dashboard.url, &["--cookie", &jar])?.contains("OSDs up"));

    let alice = issue(cluster, "viewer:alice")?;
    answer(&alice, 200, "OSDs up")?;
    answer(&issue(cluster, "backup:nightly")?, 401, "is not that of a viewer or an admin")?;
    // The cluster's CA has not signed this one.
    answer(&own, 401, "Log in")?;
    cairn(cluster, "security revoke viewer:alice")?;
    answer(&alice, 401, "is revoked")?;

    // curl now trusts only the new certificate.
    self_sign(cluster.dir())?;
    ensure!(curl(&dashboard.url, &["--cookie", &jar])?.contains("OSDs up"));
    dashboard.stop()
}
