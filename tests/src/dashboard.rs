//! A running `cairn dashboard`, and plain HTTP requests to it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A dashboard on a free loopback port. Dropping it kills the process.
pub struct Dashboard {
    process: Child,
    printed: Receiver<Value>,
    /// Its scheme, host and port.
    pub url: String,
    /// The login link that it printed at the start.
    pub login_url: String,
}

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// Its status code.
    pub status: u16,
    /// Its body.
    pub body: String,
    head: String,
}

impl Response {
    /// The value of a header. `name` is in lower case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl Dashboard {
    /// Runs a `cairn dashboard` command, and returns when it listens.
    ///
    /// # Errors
    /// If it prints no link.
    pub fn start(command: &mut Command) -> Result<Self> {
        command.args(["--listen=127.0.0.1:0", "--output=json"]).env_remove("KUBECONFIG");
        let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let (stdout, (sender, printed)) = (process.stdout.take().context("no pipe")?, channel());
        std::thread::spawn(move || {
            let mut values = serde_json::Deserializer::from_reader(stdout).into_iter().map_while(Result::ok);
            values.try_for_each(|value| sender.send(value))
        });
        let mut dashboard = Self { process, printed, url: String::new(), login_url: String::new() };
        dashboard.login_url = dashboard.next_link()?;
        dashboard.url = dashboard.login_url.split_once("/login").context("not a login link")?.0.to_owned();
        Ok(dashboard)
    }

    /// Waits for the next login link that it prints.
    ///
    /// # Errors
    /// If it prints none.
    pub fn next_link(&self) -> Result<String> {
        let value = self.printed.recv_timeout(TIMEOUT).context("the dashboard printed no link")?;
        Ok(value["login_url"].as_str().with_context(|| format!("no link in {value}"))?.to_owned())
    }

    /// Sends one request without TLS. `target` is a path or one of its links. `Host` is added unless `headers` have it.
    ///
    /// # Errors
    /// If there is no valid response.
    pub fn request(&self, method: &str, target: &str, headers: &[&str]) -> Result<Response> {
        let address = self.url.split_once("://").context("no scheme")?.1;
        let host = format!("Host: {address}");
        let host = headers.iter().all(|header| !header.starts_with("Host:")).then_some(host.as_str());
        let headers = [headers, host.as_slice(), &["Connection: close"]].concat().join("\r\n");
        let path = target.strip_prefix(&self.url).unwrap_or(target);
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let (head, body) = text.split_once("\r\n\r\n").with_context(|| format!("{path}: no response: {text}"))?;
        let status = head.split(' ').nth(1).context("no status")?.parse()?;
        Ok(Response { status, body: body.to_owned(), head: head.to_owned() })
    }

    /// Follows a login link, and returns the `Cookie` header of the session.
    ///
    /// # Errors
    /// If the link is refused.
    pub fn log_in(&self, link: &str) -> Result<String> {
        let response = self.request("GET", link, &[])?;
        let cookie = response.header("set-cookie").and_then(|cookie| cookie.split(';').next());
        Ok(format!("Cookie: {}", cookie.with_context(|| format!("no cookie in {response:?}"))?))
    }

    /// The id of its process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Sends SIGTERM.
    ///
    /// # Errors
    /// Unless it exits with 0.
    pub fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.process), Signal::TERM)?;
        let status = crate::wait_for("the dashboard's exit", TIMEOUT, || Ok(self.process.try_wait()?))?;
        ensure!(status.success(), "the dashboard ended with {status}");
        Ok(())
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
