//! Runs other programs, prints their command lines, and turns failures into errors. Also has the polling helpers.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::interrupt;

/// The checkout this program was built from.
#[must_use]
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the harness is in the workspace root").to_path_buf()
}

/// A cargo command in the checkout.
#[must_use]
pub fn cargo(args: &[&str]) -> Command {
    let mut command = in_checkout(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args);
    command
}

/// Cargo, or a program that calls it, in the checkout.
#[must_use]
pub fn in_checkout(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root());
    // `cargo run` set these for this process. A nested cargo must determine its own.
    // Some build scripts watch them, and would be run again with all that depends on them.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|start| name.to_string_lossy().starts_with(start)) {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command on our terminal and waits for it. A non-zero exit code is an error.
///
/// # Errors
/// If the command cannot be started, or fails. The error quotes the command.
pub fn run(command: &mut Command) -> Result<()> {
    let shown = show(command);
    println!("$ {shown}");
    let status = command.status().with_context(|| format!("cannot start `{shown}`"))?;
    if !status.success() {
        bail!("`{shown}` ended with {status}");
    }
    Ok(())
}

/// Runs a command and returns its standard output. A non-zero exit code is an error that quotes stderr.
///
/// # Errors
/// If the command cannot be started, or fails. The error quotes the command.
pub fn capture(command: &mut Command) -> Result<String> {
    let shown = show(command);
    let output = output(command)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("`{shown}` ended with {}: {}", output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command and returns its output, whatever its exit code.
///
/// # Errors
/// If the command cannot be started.
pub fn output(command: &mut Command) -> Result<Output> {
    let shown = show(command);
    command.stdin(Stdio::null()).output().with_context(|| format!("cannot start `{shown}`"))
}

/// Finds a program on the PATH or in the system's sbin folders.
#[must_use]
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
    folders.extend(["/usr/sbin", "/sbin", "/usr/local/bin"].map(PathBuf::from));
    folders.into_iter().map(|folder| folder.join(name)).find(|file| file.is_file())
}

/// Polls every 20 ms until `ask` returns a value, for at most `limit`.
///
/// # Errors
/// On timeout. The message includes the last error from `ask`.
pub fn wait_for<T>(what: &str, limit: Duration, mut ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let start = Instant::now();
    let mut last = None;
    loop {
        interrupt::check()?;
        match ask() {
            Ok(Some(answer)) => return Ok(answer),
            Ok(None) => {}
            Err(error) => last = Some(error),
        }
        if start.elapsed() > limit {
            let seen = last.map_or_else(String::new, |error| format!("; last seen: {error:#}"));
            bail!("timed out after {} s waiting for: {what}{seen}", limit.as_secs());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The size of an open device or file, in bytes.
///
/// # Errors
/// If seeking to the end fails.
pub fn device_len(mut device: &std::fs::File) -> Result<u64> {
    use std::io::Seek;
    device.seek(std::io::SeekFrom::End(0)).context("cannot seek to the end of the device")
}

/// The SHA-256 of some bytes, in hexadecimal.
///
/// # Errors
/// When `sha256sum` cannot be run.
pub fn sha256(bytes: &[u8]) -> Result<String> {
    let mut sum = Command::new("sha256sum");
    let mut child = sum.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start `sha256sum`")?;
    std::io::Write::write_all(&mut child.stdin.take().expect("it is piped"), bytes)?;
    let line = String::from_utf8(child.wait_with_output()?.stdout)?;
    Ok(line.split_whitespace().next().context("`sha256sum` printed nothing")?.to_owned())
}

fn show(command: &Command) -> String {
    let mut words =
        vec![Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned()];
    words.extend(command.get_args().map(|arg| arg.to_string_lossy().into_owned()));
    words.join(" ")
}

/// As [`wait_for`], with the timeout in seconds.
///
/// # Errors
/// On timeout. The message includes the last error from `ask`.
pub fn until<T>(what: &str, seconds: u64, ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    wait_for(what, Duration::from_secs(seconds), ask)
}
