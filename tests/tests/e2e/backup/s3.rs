//! A real S3 server, behind a proxy that injects faults.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use cairn_tests::{S3Fault, S3Proxy, S3Server, capture, until};

use super::{MIB, Site, files_in, noise, postgres, small, text};

struct Bucket {
    server: S3Server,
    proxy: S3Proxy,
}

impl Bucket {
    fn start(site: &Site) -> Result<Self> {
        let server = S3Server::start(None, &site.path("minio"))?;
        Ok(Self { proxy: S3Proxy::start(server.address())?, server })
    }

    /// The command that adds it as the target `t`.
    fn add(&self) -> Result<String> {
        let (endpoint, file) = (self.proxy.endpoint(), self.server.credentials_file()?);
        Ok(format!(
            "backup target add t s3://backups/a --endpoint {endpoint} --key-file keys --secret-file {}",
            file.display()
        ))
    }
}

#[test]
fn wrong_settings_are_named_and_a_failing_bucket_is_retried() -> Result<()> {
    let mut site = Site::on(small(true)?)?;
    let bucket = Bucket::start(&site)?;
    let (add, proxy) = (bucket.add()?, &bucket.proxy);
    let without = add.split(" --secret-file").next().unwrap_or_default();
    std::fs::write(site.path("wrong"), format!("AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY=x\n", S3Server::KEY_ID))?;
    site.refuses(without, "needs credentials")?;
    site.refuses(&format!("{without} --secret-file wrong"), "check the target's credentials")?;
    site.refuses(&add.replace("s3://backups", "s3://absent"), "create the bucket")?;
    proxy.set(S3Fault::Down);
    site.refuses(&add, "check that it can be reached")?;
    ensure!(site.list("backup target ls")?.is_empty());

    // More foreign objects than one page of a list has, all before the real ones.
    bucket.server.request("PUT", "/a/states/-[1-1010]")?;
    proxy.set(S3Fault::None);
    site.run(&add)?;
    let mut made = Vec::new();
    for (fault, seed) in [S3Fault::Throttling, S3Fault::Slow(Duration::from_millis(300))].into_iter().zip(0..) {
        site.import(&format!("v{seed}"), &noise(2 * MIB, seed), "")?;
        proxy.set(fault);
        made.push(text(&site.back_up(&format!("v{seed}"))?["id"]));
        site.check_restore(&made[seed as usize], &noise(2 * MIB, seed))?;
    }
    for fault in [S3Fault::Down, S3Fault::Full] {
        proxy.set(fault);
        let (refused, job) = (proxy.counts().refused, site.json("backup create v0 --no-wait")?);
        until("refused requests", 30, || Ok((proxy.counts().refused >= refused + 2).then_some(())))?;
        ensure!(site.ids("")? == made, "a backup is listed that the bucket does not have");
        proxy.set(S3Fault::None);
        let job = site.await_job(&job)?;
        ensure!(job["state"] == "done", "{job}");
        made = site.ids("")?;
    }
    let (endpoint, file) = (proxy.endpoint(), bucket.server.credentials_file()?);
    let listed =
        site.list(&format!("backup bucket ls s3://backups/a --endpoint {endpoint} --secret-file {}", file.display()))?;
    ensure!(listed.len() == 4 && proxy.counts().continued_lists > 0, "{listed:?}");
    ensure!(site.json("backup verify")?["succeeded"] == 4);
    for log in files_in(&site.cluster.dir().join("log"))? {
        ensure!(!std::fs::read_to_string(&log)?.contains(S3Server::SECRET), "{} has the secret", log.display());
    }
    site.cluster.reset()
}

#[test]
fn a_killed_worker_resumes_without_uploading_again() -> Result<()> {
    let mut site = Site::on(small(true)?)?;
    let (bucket, model) = (Bucket::start(&site)?, noise(128 * MIB, 1));
    site.run(&format!("{} --bandwidth 24Mi", bucket.add()?))?;
    site.import("v", &model, "")?;
    let job = site.json("backup create v --no-wait")?;
    let stored = || Ok(bucket.server.request("GET", "?list-type=2")?.matches("<Key>a/packs/").count());
    until("two packs", 60, || stored().map(|packs: usize| (packs >= 2).then_some(())))?;
    site.cluster.kill("backup-worker")?;
    ensure!(site.ids("")?.is_empty());
    let job = site.await_job(&job)?;
    ensure!(job["state"] == "done", "{job}");
    // At most the pack that was under way is sent twice.
    let counts = bucket.proxy.counts();
    ensure!(counts.put_bytes < 162 * MIB as u64 && counts.puts <= 12, "{counts:?}");
    site.check_restore(&site.ids("")?[0], &model)?;
    site.cluster.reset()
}

#[test]
fn a_server_with_tls_is_verified() -> Result<()> {
    let mut site = Site::on(small(true)?)?;
    let certificate = site.path("minio").join(S3Server::CERTIFICATE);
    std::fs::create_dir_all(certificate.with_file_name(""))?;
    let line = "req -x509 -newkey rsa:2048 -nodes -subj /CN=s3 -addext subjectAltName=IP:127.0.0.1 \
                -addext basicConstraints=CA:FALSE -keyout private.key -out public.crt";
    capture(Command::new("openssl").args(line.split_whitespace()).current_dir(certificate.with_file_name("")))?;
    let server = S3Server::start(None, &site.path("minio"))?;
    let (address, secret) = (server.address(), server.credentials_file()?);
    let place = format!("s3://backups --endpoint https://{address} --key-file keys --secret-file {}", secret.display());
    site.refuses(&format!("backup target add t {place}"), "pass its CA")?;
    site.run(&format!("backup target add t {place} --ca-file {}", certificate.display()))?;
    site.import("v", &noise(MIB, 1), "")?;
    let id = text(&site.back_up("v")?["id"]);
    site.check_restore(&id, &noise(MIB, 1))?;
    // As a server with a public CA is verified: by the system's roots.
    ensure!(
        capture(site.command(&format!("backup bucket ls {place}")).env("SSL_CERT_FILE", certificate))?.contains(&id)
    );
    site.cluster.reset()
}

#[test]
fn postgres_survives_the_loss_of_its_cluster() -> Result<()> {
    let site = Site::on(small(false)?)?;
    let bucket = Bucket::start(&site)?;
    postgres::lose_and_restore(site, &bucket.add()?)
}
