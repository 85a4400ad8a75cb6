//! Runs the filesystem tools, and tells their failures apart by exit status. All of it blocks.
//!
//! Only e2fsck documents several codes. resize2fs, mkfs, `xfs_growfs`, btrfs, fstrim (for one path) and losetup report
//! every failure of their own as 1, so their output gives the cause.

use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tonic::Code;

/// Bytes of a tool's output that are kept; the rest is dropped.
const MAX_OUTPUT: u64 = 64 << 10;
/// Characters from each end of that output in an error message.
const EXCERPT: usize = 200;

/// The bits of e2fsck's exit code that are failures, from e2fsck(8). Bits 1 and 2 mean that errors were corrected.
const E2FSCK_FAILURES: [(i32, &str); 5] = [
    (E2FSCK_UNCORRECTED, "filesystem errors were left uncorrected"),
    (8, "operational error: the device is busy or unreadable, or the filesystem is too new or too damaged"),
    (16, "usage error: check the version of e2fsprogs"),
    (32, "the check was canceled"),
    (128, "shared library error: reinstall e2fsprogs"),
];
const E2FSCK_UNCORRECTED: i32 = 4;
const E2FSCK_CORRECTED: i32 = 1 | 2;

/// Why a tool did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ToolError {
    #[error("`{tool}` is not on this machine; install the package {}", package_of(tool))]
    Missing { tool: String },
    #[error("`{tool}` cannot be run ({reason}); check the installation of the package {}", package_of(tool))]
    NotRunnable { tool: String, reason: String },
    #[error("`{tool}` was ended by signal {signal}{}", signal_hint(*signal))]
    Signal { tool: String, signal: i32 },
    #[error("`{tool}` was stopped after {seconds} s; check whether the cluster is slow (`cairn health`)")]
    Timeout { tool: String, seconds: u64 },
    /// e2fsck ran to its end, or to a question that it may not answer, and the filesystem has errors.
    #[error("`e2fsck` found errors that it did not correct (exit code {code}): {output}")]
    Uncorrected { code: i32, output: String },
    #[error("`{tool}` failed with exit code {code}{meaning}: {output}")]
    Failed { tool: String, code: i32, meaning: String, output: String },
}

impl ToolError {
    pub(super) fn code(&self) -> Code {
        match self {
            Self::Missing { .. } | Self::NotRunnable { .. } | Self::Uncorrected { .. } => Code::FailedPrecondition,
            Self::Signal { .. } | Self::Timeout { .. } => Code::Unavailable,
            Self::Failed { .. } => Code::Internal,
        }
    }
}

/// Runs a tool to its end, and returns what it printed.
pub(super) fn run(command: &mut Command) -> Result<String, ToolError> {
    execute(command, None)
}

/// Like [`run`], but kills the tool after `timeout`. Only for tools that print less than a pipe holds.
pub(super) fn run_within(timeout: Duration, command: &mut Command) -> Result<String, ToolError> {
    execute(command, Some(timeout))
}

fn execute(command: &mut Command, timeout: Option<Duration>) -> Result<String, ToolError> {
    let tool = command.get_program().to_string_lossy().into_owned();
    match wait(command, timeout) {
        Ok(Some((status, output))) => classify(tool, status, output),
        Ok(None) => Err(ToolError::Timeout { tool, seconds: timeout.unwrap_or_default().as_secs() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ToolError::Missing { tool }),
        Err(error) => Err(ToolError::NotRunnable { tool, reason: error.to_string() }),
    }
}

/// `None` after the timeout.
fn wait(command: &mut Command, timeout: Option<Duration>) -> io::Result<Option<(ExitStatus, String)>> {
    let (mut reader, writer) = io::pipe()?;
    let spawned = command.env("LC_ALL", "C").stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn();
    // The command holds the pipe open until its descriptors are replaced.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let (mut child, started) = (spawned?, Instant::now());
    while let Some(timeout) = timeout
        && child.try_wait()?.is_none()
    {
        if started.elapsed() > timeout {
            child.kill()?;
            return child.wait().map(|_| None);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let mut output = Vec::new();
    let read = (&mut reader).take(MAX_OUTPUT).read_to_end(&mut output);
    let drained = read.and_then(|_| io::copy(&mut reader, &mut io::sink()));
    drop(reader);
    let status = child.wait()?;
    drained.map(|_| Some((status, String::from_utf8_lossy(&output).trim().to_owned())))
}

fn classify(tool: String, status: ExitStatus, output: String) -> Result<String, ToolError> {
    let Some(code) = status.code() else {
        return Err(ToolError::Signal { tool, signal: status.signal().unwrap_or_default() });
    };
    let is_e2fsck = tool == "e2fsck";
    let failure = if is_e2fsck { code & !E2FSCK_CORRECTED } else { code };
    if failure == 0 {
        return Ok(output);
    }
    let output = excerpt(&output);
    // The codes of the dynamic loader and of shells.
    if matches!(code, 126 | 127) {
        return Err(ToolError::NotRunnable { tool, reason: format!("exit code {code}: {output}") });
    }
    if is_e2fsck && failure == E2FSCK_UNCORRECTED {
        return Err(ToolError::Uncorrected { code, output });
    }
    let bits = E2FSCK_FAILURES.iter().filter(|(bit, _)| is_e2fsck && code & bit != 0);
    let meaning = bits.fold(String::new(), |all, (_, meaning)| all + " (" + meaning + ")");
    Err(ToolError::Failed { tool, code, meaning, output })
}

/// One line with the start and the end of the output.
fn excerpt(output: &str) -> String {
    let line: Vec<char> = output.split_whitespace().collect::<Vec<_>>().join(" ").chars().collect();
    if line.len() <= 2 * EXCERPT {
        return line.into_iter().collect();
    }
    format!("{} ... {}", String::from_iter(&line[..EXCERPT]), String::from_iter(&line[line.len() - EXCERPT..]))
}

fn signal_hint(signal: i32) -> &'static str {
    match rustix::process::Signal::from_named_raw(signal) {
        Some(rustix::process::Signal::KILL) => " (SIGKILL); check the node plugin's memory limit and the kernel log",
        Some(rustix::process::Signal::SEGV | rustix::process::Signal::ABORT) => ": it crashed; try a newer version",
        _ => "",
    }
}

fn package_of(tool: &str) -> &'static str {
    match tool {
        "fstrim" => "util-linux",
        "losetup" => "mount (util-linux)",
        tool if tool.contains("btrfs") => "btrfs-progs",
        tool if tool.contains("xfs") => "xfsprogs",
        _ => "e2fsprogs",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit(tool: &str, code: i32) -> Result<String, ToolError> {
        classify(tool.to_owned(), ExitStatus::from_raw(code << 8), "words".to_owned())
    }

    #[test]
    fn only_uncorrected_errors_of_e2fsck_mean_damage() {
        for code in 0..=3 {
            assert_eq!(exit("e2fsck", code).unwrap(), "words");
        }
        for code in 4..=7 {
            assert!(matches!(exit("e2fsck", code), Err(ToolError::Uncorrected { .. })), "{code}");
        }
        for (code, words) in
            [(8, "operational"), (12, "operational"), (16, "usage"), (33, "canceled"), (128, "library")]
        {
            let error = exit("e2fsck", code).unwrap_err();
            assert!(matches!(error, ToolError::Failed { .. }) && error.to_string().contains(words), "{error}");
        }
        assert!(matches!(exit("e2fsck", 127), Err(ToolError::NotRunnable { .. })));
        assert_eq!(exit("resize2fs", 1).unwrap_err().to_string(), "`resize2fs` failed with exit code 1: words");
        assert!(matches!(exit("mkfs.xfs", 4), Err(ToolError::Failed { .. })));
    }

    #[test]
    fn a_signal_a_timeout_and_a_missing_program_are_told_apart() {
        let killed = run(Command::new("sh").args(["-c", "kill -9 $$"])).unwrap_err();
        assert!(killed.code() == Code::Unavailable && killed.to_string().contains("SIGKILL"), "{killed}");
        let slow = run_within(Duration::ZERO, Command::new("sleep").arg("600"));
        assert!(matches!(slow, Err(ToolError::Timeout { .. })));
        assert!(matches!(run(&mut Command::new("/proc/version")), Err(ToolError::NotRunnable { .. })));
        for (tool, package) in [("mkfs.no-such", "e2fsprogs"), ("no-btrfs", "btrfs-progs"), ("no-xfs", "xfsprogs")] {
            let error = run(&mut Command::new(tool)).unwrap_err().to_string();
            assert!(error.contains(tool) && error.contains(package), "{error}");
        }
    }

    #[test]
    fn long_output_is_cut() {
        let error = run(Command::new("sh").args(["-c", "echo first >&2; seq 100000; false"])).unwrap_err().to_string();
        assert!(error.contains("exit code 1: first 1 2") && error.len() < 500, "{error}");
    }
}
