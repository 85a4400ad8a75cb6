//! Security as an administrator, a tenant and a viewer see it: credentials, roles, the audit log, metrics and rotation.

mod rotation;
mod secrets;
mod tenants;

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use cairn_identity::{Certificate, Credentials, Grant, now_s};
use cairn_tests::{Cluster, UpOptions, binary, capture, output, tool, until};
use serde_json::Value;

/// A cluster, and a directory outside it in which commands run and credentials are kept.
struct Site {
    cluster: Cluster,
    files: tempfile::TempDir,
    member: String,
}

impl Site {
    fn new() -> Result<Self> {
        let cluster = Cluster::up(UpOptions { storage_only: true, members: Some(1), ..UpOptions::default() })?;
        let member = cluster.cairn_json(&["meta", "ls"])?[0]["address"].as_str().context("no member")?.to_owned();
        Ok(Self { cluster, files: tempfile::tempdir()?, member })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// A command of the host's administrator.
    fn admin(&self, line: &str) -> Command {
        let mut command = self.cluster.cairn(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.files.path()).env_remove("CAIRN_CREDENTIALS");
        command
    }

    fn run(&self, line: &str) -> Result<String> {
        Ok(capture(&mut self.admin(line))?.trim().to_owned())
    }

    /// A command on another machine, which has only the member's address and the credential directory `who`.
    fn remote(&self, who: &str, line: &str) -> Command {
        let mut command = Command::new(std::path::absolute(binary().unwrap()).unwrap());
        command.args(line.split(' ')).args(["--meta", &self.member]).current_dir(self.files.path());
        command.env("CAIRN_DIR", self.path("no-cluster")).env_remove("CAIRN_CREDENTIALS");
        command.args(["--credentials", who].into_iter().filter(|_| !who.is_empty()));
        command
    }

    /// Replaces the certificate in a directory with one that expired a day ago.
    fn expire(&self, who: &str) -> Result<()> {
        let authority = Credentials::open(&self.cluster.credentials("meta"))?.authority();
        let Certificate { caller, public_key, .. } = self.certificate(who)?;
        let (principal, epoch, now_s) = (&caller.principal, caller.issued, now_s() - 2 * 86_400);
        let grant = Grant { principal, public_key: &public_key, epoch, now_s, lifetime_s: 86_400 };
        Ok(Credentials::open(&self.path(who))?.store_certificate(&authority.sign(&caller.root, &grant)?)?)
    }

    fn certificate(&self, who: &str) -> Result<Certificate> {
        Ok(Certificate::from_pem(&std::fs::read_to_string(self.path(who).join("cert.pem"))?)?)
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        capture(Command::new("cp").args(["-r", from, to]).current_dir(self.files.path())).map(drop)
    }

    /// The principals in the audit log that did `action`, each with whether it was refused.
    fn audited(&self, action: &str) -> Result<Vec<(String, bool)>> {
        let events = json(self.admin("security audit"))?;
        let events = events.as_array().context("no list")?.iter().filter(|event| event["action"] == action);
        Ok(events
            .map(|event| (event["principal"].as_str().unwrap_or("").to_owned(), !event["error"].is_null()))
            .collect())
    }
}

fn json(mut command: Command) -> Result<Value> {
    Ok(serde_json::from_str(&capture(command.args(["-o", "json"]))?)?)
}

/// Checks that a command fails with this exit code, and with one line that has all of `words`.
fn fails(mut command: Command, code: i32, words: &[&str]) -> Result<()> {
    let answer = output(&mut command)?;
    let error = String::from_utf8_lossy(&answer.stderr);
    let is_expected = error.lines().count() == 1 && words.iter().all(|word| error.contains(word));
    ensure!(answer.status.code() == Some(code) && is_expected, "{command:?}: {}: {error}", answer.status);
    Ok(())
}

/// The command in a mount namespace of its own, in which `dir` is read-only like a mounted Secret.
fn with_read_only(dir: &str, inner: &Command) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind -o ro "$0" "$0" && exec "$@""#, dir]);
    command.arg(inner.get_program()).args(inner.get_args()).current_dir(inner.get_current_dir().unwrap());
    command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command
}

#[test]
fn a_new_cluster_serves_only_valid_credentials_and_says_what_is_wrong_with_others() -> Result<()> {
    let mut site = Site::new()?;
    let status = json(site.admin("security status"))?;
    ensure!(status["mode"] == "enforced", "{status}");
    fails(site.remote("", "volume ls"), 1, &["--credentials", "cairn security issue"])?;
    fails(site.remote("missing", "volume ls"), 1, &["--credentials missing: there is no such directory"])?;
    // On the host itself, --meta with one of its members keeps the default credential.
    site.run(&format!("volume ls --meta {}", site.member))?;

    site.run("security issue admin:alice --out alice")?;
    fails(site.admin("security issue admin:bob --out alice"), 1, &["alice is not empty"])?;
    ensure!(json(site.remote("alice", "security status"))?["caller"] == "admin:alice");
    std::fs::write(site.path("bob.tar"), output(&mut site.admin("security issue viewer:bob --out -"))?.stdout)?;
    capture(Command::new("tar").args(["-xf", "bob.tar", "--one-top-level=bob"]).current_dir(site.files.path()))?;
    capture(&mut site.remote("bob", "volume ls"))?;

    site.copy("alice", "mixed")?;
    site.copy("bob/key.pem", "mixed")?;
    fails(site.remote("mixed", "volume ls"), 1, &["mixed/key.pem", "not the key of cert.pem"])?;

    let other_ca = cairn_identity::Authority::at(&site.path("other-ca"));
    other_ca.enrol_locally(
        &site.path("foreign"),
        &"admin:alice".parse()?,
        cairn_types::security::SecurityMode::Enforced,
    )?;
    fails(site.remote("foreign", "volume ls"), 1, &["the server's certificate is from another cluster"])?;
    site.copy("alice/ca.pem", "foreign")?;
    fails(site.remote("foreign", "volume ls"), 1, &["the certificate of admin:alice is from another cluster"])?;

    site.expire("alice")?;
    let read_only = |line| with_read_only("alice", &site.remote("alice", line));
    fails(read_only("volume ls"), 1, &["the certificate of admin:alice expired at", "cairn security renew"])?;
    fails(read_only("security renew"), 1, &["alice is read-only"])?;
    capture(&mut site.remote("alice", "volume create v --size 4Mi"))?;
    ensure!(site.certificate("alice")?.expires_at_s > now_s(), "the command did not renew its certificate");
    capture(&mut site.remote("alice", "volume rm v"))?;
    ensure!(site.audited("delete-volume")? == [("admin:alice".to_owned(), false)]);

    fails(site.remote("alice", "security revoke admin:alice"), 1, &["which it would revoke"])?;
    site.run("security revoke admin:alice")?;
    for line in ["volume ls", "security renew"] {
        fails(site.remote("alice", line), 1, &["admin:alice", "revoked"])?;
    }
    fails(site.admin("security issue admin:alice --out again"), 1, &["revoked"])?;
    ensure!(!site.path("again").exists(), "a refused command left its directory");
    site.run("security reinstate admin:alice")?;
    site.run("security issue admin:alice --out again")?;
    capture(&mut site.remote("again", "volume ls"))?;
    fails(site.remote("alice", "volume ls"), 1, &["admin:alice", "revoked"])?;

    metrics_need_a_viewer(&site)?;
    a_revoked_node_loses_its_volume(&site)?;
    site.cluster.reset()
}

/// A daemon that the test started.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn metrics_need_a_viewer(site: &Site) -> Result<()> {
    site.run("security issue csi-controller:spare --out daemon")?;
    site.expire("daemon")?;
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let mut daemon =
        site.remote("daemon", &format!("csi --mode controller --endpoint csi.sock --metrics 127.0.0.1:{port}"));
    let _daemon = Daemon(daemon.stderr(Stdio::null()).spawn()?);
    let scrape = |scheme: &str, who: &str| {
        let mut curl = tool("curl")?;
        curl.args(["-sS", "--noproxy", "*", "-w", "%{http_code}", "--cacert", "bob/ca.pem"])
            .current_dir(site.files.path());
        if !who.is_empty() {
            curl.args(["--cert", &format!("{who}/cert.pem"), "--key", &format!("{who}/key.pem")]);
        }
        let (resolve, url) =
            (format!("metrics.cairn:{port}:127.0.0.1"), format!("{scheme}://metrics.cairn:{port}/metrics"));
        capture(curl.args(["--resolve", &resolve, &url]))
    };
    // This also shows that the daemon has renewed its certificate.
    let page = until("the metrics endpoint", 30, || scrape("https", "bob").map(Some))?;
    ensure!(page.contains("process_resident_memory_bytes") && page.ends_with("200"), "{page}");
    let refusals = [
        ("http", "", "need TLS", "401"),
        ("https", "", "need a client certificate", "401"),
        ("https", "foreign", "from another cluster", "401"),
        ("https", "alice", "admin:alice is revoked", "401"),
        ("https", "daemon", "csi-controller:spare may not read metrics", "403"),
    ];
    for (scheme, who, cause, status) in refusals {
        let answer = scrape(scheme, who)?;
        ensure!(answer.contains(cause) && answer.ends_with(status), "{scheme} as {who}: {answer}");
    }
    site.run("security revoke viewer:bob")?;
    until("the revocation to reach the endpoint", 10, || Ok(scrape("https", "bob")?.ends_with("401").then_some(())))
}

fn a_revoked_node_loses_its_volume(site: &Site) -> Result<()> {
    site.run("volume create held --size 4Mi")?;
    site.run("volume attach held --nbd")?;
    let node = json(site.admin("node ls"))?[0]["name"].as_str().context("no node")?.to_owned();
    fails(site.admin(&format!("security revoke --node {node}")), 1, &["which it would revoke"])?;
    ensure!(json(site.admin(&format!("security revoke node:{node}")))?["detached"] == 1);
    ensure!(json(site.admin("volume info held"))?["attachments"] == serde_json::json!([]));

    site.run("security issue osd:spare --out spare-osd")?;
    let revoked = json(site.admin("security revoke --node spare"))?;
    ensure!(revoked["revoked"] == serde_json::json!(["osd:spare", "node:spare", "csi-controller:spare"]), "{revoked}");
    ensure!(json(site.admin("security reinstate --node spare"))?["reinstated"] == revoked["revoked"]);
    Ok(())
}
