//! A real S3 server (MinIO) on loopback, with one bucket.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::shell::{capture, find_program, until};

/// A running server. Dropping it stops the server.
pub struct S3Server {
    process: Child,
    address: SocketAddr,
    dir: PathBuf,
}

impl S3Server {
    /// The name of its bucket.
    pub const BUCKET: &str = "backups";
    /// Its self-signed certificate, relative to its directory.
    pub const CERTIFICATE: &str = ".minio/certs/public.crt";
    /// The id of its access key.
    pub const KEY_ID: &str = "cairn-test";
    /// The secret of that key.
    pub const SECRET: &str = "not-a-real-secret/+";

    /// Starts `program`, or else `minio` from the PATH, with its files in `dir`. It serves TLS if [`Self::CERTIFICATE`]
    /// and `private.key` beside it exist there.
    ///
    /// # Errors
    /// When the program is missing, or does not answer.
    pub fn start(program: Option<PathBuf>, dir: &Path) -> Result<Self> {
        let program = program
            .or_else(|| find_program("minio"))
            .context("minio is not in PATH; `cargo xtask test` installs it")?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        std::fs::create_dir_all(dir)?;
        let mut command = Command::new(program);
        command.args(["server", "--quiet", "--address", &address.to_string()]).arg(dir.join("data")).env_clear();
        command.env("HOME", dir).env("MINIO_ROOT_USER", Self::KEY_ID).env("MINIO_ROOT_PASSWORD", Self::SECRET);
        // No update check, which would leave loopback, and no console, which would listen on every address.
        command.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off").env("PATH", "/usr/bin:/bin");
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().context("cannot start minio")?;
        let server = Self { process, address, dir: dir.to_owned() };
        until("MinIO to create a bucket", 60, || server.request("PUT", "").map(Some))?;
        Ok(server)
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Writes a credentials file, and returns its path.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn credentials_file(&self) -> Result<PathBuf> {
        let file = self.dir.join("credentials");
        std::fs::write(&file, format!("AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}\n", Self::KEY_ID, Self::SECRET))?;
        Ok(file)
    }

    /// Sends a request without a body for `path` in the bucket. A range such as `[1-9]` in it makes one for each number.
    ///
    /// # Errors
    /// When the server refuses.
    pub fn request(&self, method: &str, path: &str) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--fail-with-body", "--noproxy", "*", "--max-time", "30", "-X", method]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{}:{}", Self::KEY_ID, Self::SECRET)]);
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "Content-Length: 0"]);
        let certificate = self.dir.join(Self::CERTIFICATE);
        let scheme = if certificate.exists() { "https" } else { "http" };
        curl.env("CURL_CA_BUNDLE", certificate);
        capture(curl.arg(format!("{scheme}://{}/{}{path}", self.address, Self::BUCKET)))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
