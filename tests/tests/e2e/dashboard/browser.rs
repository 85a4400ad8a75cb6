//! Drives one tab of headless Chromium over the DevTools protocol, through a pipe.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::{tool, until};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::TIMEOUT_S;

/// Chromium contacts nothing by itself, and can resolve no host but 127.0.0.1.
const FLAGS: [&str; 12] = [
    "--headless",
    "--remote-debugging-pipe",
    // The tests run as root.
    "--no-sandbox",
    "--disable-gpu",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-extensions",
    "--disable-breakpad",
];

pub(super) struct Browser {
    process: Child,
    messages: Receiver<Value>,
    last_id: u64,
    /// That of the tab.
    session: Option<Value>,
    /// The dashboard's URL.
    origin: String,
    /// Script errors, dialogs, violations of the content security policy, and requests to other origins.
    problems: Vec<Value>,
    _home: TempDir,
}

impl Browser {
    pub(super) fn start(origin: &str) -> Result<Self> {
        let home = tempfile::tempdir()?;
        // Chromium reads commands from descriptor 3, and writes to 4.
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null"#]).arg(tool("chromium")?.get_program());
        command.args(FLAGS).arg(format!("--user-data-dir={}/profile", home.path().display()));
        command.env("HOME", home.path()).env("TMPDIR", home.path()).process_group(0);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let (stdout, (sender, messages)) = (process.stdout.take().context("no pipe")?, channel());
        std::thread::spawn(move || {
            let parse = |bytes: std::io::Result<Vec<u8>>| serde_json::from_slice(&bytes.ok()?).ok();
            BufReader::new(stdout).split(0).map_while(parse).try_for_each(|message: Value| sender.send(message))
        });
        let (origin, problems) = (origin.to_owned(), Vec::new());
        let mut browser = Self { process, messages, last_id: 0, session: None, origin, problems, _home: home };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let attached = browser.call("Target.attachToTarget", json!({"targetId": tab["targetId"], "flatten": true}))?;
        browser.session = Some(attached["sessionId"].clone());
        for domain in ["Page", "Runtime", "Log", "Network"] {
            browser.call(&format!("{domain}.enable"), json!({}))?;
        }
        browser.resize(1280)?;
        Ok(browser)
    }

    fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.process.stdin.as_mut().context("no pipe")?.write_all(format!("{request}\0").as_bytes())?;
        loop {
            let message = self.messages.recv_timeout(Duration::from_secs(TIMEOUT_S));
            let mut message =
                message.with_context(|| format!("Chromium did not answer {method}: {:?}", self.problems))?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
            if self.is_problem(&message) {
                self.problems.push(message);
            }
        }
    }

    fn is_problem(&self, event: &Value) -> bool {
        let params = &event["params"];
        match event["method"].as_str().unwrap_or_default() {
            "Runtime.exceptionThrown" | "Page.javascriptDialogOpening" => true,
            // The network's errors are statuses such as 401, which the tests expect.
            "Log.entryAdded" => params["entry"]["level"] == "error" && params["entry"]["source"] != "network",
            "Network.requestWillBeSent" => {
                !params["request"]["url"].as_str().is_some_and(|url| url.starts_with(&format!("{}/", self.origin)))
            }
            _ => false,
        }
    }

    pub(super) fn resize(&mut self, width: u32) -> Result<()> {
        let metrics = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics).map(drop)
    }

    /// `light` or `dark`.
    pub(super) fn prefer(&mut self, scheme: &str) -> Result<()> {
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", features).map(drop)
    }

    /// Loads a path of the dashboard, or one of its links.
    pub(super) fn open(&mut self, target: &str) -> Result<()> {
        let url = format!("{}{}", self.origin, target.strip_prefix(&self.origin).unwrap_or(target));
        let result = self.call("Page.navigate", json!({"url": url}))?;
        ensure!(result["errorText"].is_null(), "{url}: {result}");
        self.wait("document.readyState === 'complete'")
    }

    pub(super) fn evaluate(&mut self, script: &str) -> Result<Value> {
        let mut result = self.call("Runtime.evaluate", json!({"expression": script, "returnByValue": true}))?;
        ensure!(result["exceptionDetails"].is_null(), "{script}: {}", result["result"]["description"]);
        Ok(result["result"]["value"].take())
    }

    /// Waits until an expression is true.
    pub(super) fn wait(&mut self, condition: &str) -> Result<()> {
        until(condition, TIMEOUT_S, || Ok((self.evaluate(condition)? == true).then_some(())))
            .with_context(|| format!("the page: {:?}", self.texts("main")))
    }

    /// The text of each element that matches a CSS selector.
    pub(super) fn texts(&mut self, selector: &str) -> Result<Vec<String>> {
        let script =
            format!("[...document.querySelectorAll({})].map((element) => element.textContent)", json!(selector));
        Ok(serde_json::from_value(self.evaluate(&script)?)?)
    }

    /// Waits until a matching element contains `text`. It does not reload the page, so this tests the refresh too.
    pub(super) fn shows(&mut self, selector: &str, text: &str) -> Result<()> {
        let (selector, text) = (json!(selector), json!(text));
        self.wait(&format!(
            "[...document.querySelectorAll({selector})].some((one) => one.textContent.includes({text}))"
        ))
    }

    pub(super) fn click(&mut self, selector: &str) -> Result<()> {
        self.wait(&format!("document.readyState === 'complete' && !!document.querySelector({})", json!(selector)))?;
        self.evaluate(&format!("document.querySelector({}).click()", json!(selector))).map(drop)
    }

    /// Replaces the text of the search field, as a user would.
    pub(super) fn search(&mut self, text: &str) -> Result<()> {
        self.evaluate("document.getElementById('q').focus(); document.getElementById('q').select()")?;
        self.call("Input.insertText", json!({"text": text})).map(drop)
    }

    /// Closes the browser. Fails if any page had a problem.
    pub(super) fn close(mut self) -> Result<()> {
        self.evaluate("0")?;
        ensure!(self.problems.is_empty(), "{:#?}", self.problems);
        Ok(())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium exits, and ends its helpers, when the pipe closes.
        drop(self.process.stdin.take());
        if until("Chromium's exit", 20, || Ok(self.process.try_wait()?)).is_err() {
            let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
            let _ = self.process.wait();
        }
    }
}
