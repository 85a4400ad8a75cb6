//! Runs a command in a pod through `kubectl exec`, with its local file, its exit code and Ctrl-C.
//!
//! Killing kubectl would leave the command running. So kubectl has its own process group, and the plugin stops the command
//! by closing its standard input. The command then cleans up and reports as it does after SIGTERM.

use std::io::{ErrorKind, Write};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStderr, ChildStdin, ChildStdout};
use tokio_util::sync::CancellationToken;

use super::kubectl::{self, PodContainer};
use super::route::{Options, Transfer, with_flags};
use crate::admin::{Output, Source, frames, open_input};
use crate::failure::{Code, Failure};
use crate::pod_identity::loan::{Loan, ON_STDIN_ENV};

/// In the pod: makes the end of standard input a SIGTERM.
const STOP_ON_EOF: &str = "CAIRN_STOP_ON_EOF";
/// The chart's socket of the attach daemon.
const ATTACH_SOCKET: &str = "CAIRN_ATTACH_SOCKET=/run/cairn/attach.sock";
/// kubectl prints this when the exit code is the command's, and not its own.
const EXIT_NOTE: &[u8] = b"command terminated with exit code ";
/// How long a stopped command may clean up.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest error line, and the longest summary of an export, that is buffered.
const MAX_TEXT: u64 = 64 << 10;

/// The pod's half of an interruption.
pub(crate) fn stop_with_plugin() {
    if std::env::var_os(STOP_ON_EOF).is_some() {
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM);
        });
    }
}

/// The command's exit code.
pub(super) async fn run(
    options: &Options,
    at: &PodContainer,
    loan: Option<Loan>,
    args: Vec<String>,
    transfer: Transfer,
) -> Result<u8, Failure> {
    let stop = CancellationToken::new();
    crate::roles::stop_on_signals(stop.clone()).map_err(Failure::while_("cannot handle signals"))?;
    let (source, mut output) = match &transfer {
        Transfer::None => (None, None),
        Transfer::Import(file) => (Some(open_input(file)?), None),
        Transfer::Export(file) => (None, Some(Output::create(file).await?)),
    };
    let mut exec = kubectl::command(options);
    exec.args(["exec", "--stdin", "--namespace", &at.namespace, "--container", &at.container, &at.pod]);
    exec.args(["--", "env", ATTACH_SOCKET]).args(source.is_none().then(|| format!("{STOP_ON_EOF}=1")));
    exec.args(loan.is_some().then(|| format!("{ON_STDIN_ENV}=1")));
    exec.arg("cairn").args(with_flags(args, (transfer != Transfer::None).then(|| "--framed".to_owned())));
    exec.process_group(0).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = kubectl::spawn(exec.stdout(if output.is_some() { Stdio::piped() } else { Stdio::inherit() }))?;
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());

    let received = async {
        match (stdout, &mut output) {
            (Some(stdout), Some(output)) => receive(stdout, output, &stop).await,
            _ => Ok(Vec::new()),
        }
    };
    let ended = async { tokio::join!(received, relay_errors(stderr.expect("it is piped")), child.wait()) };
    let outcome = tokio::select! {
        (received, is_remote_code, status) = ended => conclude(received, is_remote_code, status.ok().and_then(|s| s.code())),
        () = feed(stdin.expect("it is piped"), loan, source, &stop) => {
            Err(Failure::new(Code::Unreachable, format!("interrupted; the command may still be running in pod {}", at.pod)))
        }
    };
    if let Some(output) = output {
        output.end(matches!(outcome, Ok((0, _)))).await?;
    }
    let (code, summary) = outcome?;
    std::io::stdout().write_all(&summary).map_err(Failure::while_("cannot write to standard output"))?;
    Ok(code)
}

/// Sends a credential and an import, and keeps standard input open. Returns only if the command outlasts a stop.
async fn feed(mut stdin: ChildStdin, loan: Option<Loan>, source: Option<Source>, stop: &CancellationToken) {
    let send = async {
        if let Some(loan) = loan {
            // After a broken pipe the command has ended, and says why.
            let _ = stdin.write_all(&loan.to_line()).await;
        }
        let Some(source) = source else { return stop.cancelled().await };
        match frames::send_import(source, &mut stdin).await {
            // After a broken pipe the command has ended, and says why.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => eprintln!("cannot read the input: {error}"),
            _ => stop.cancelled().await,
        }
    };
    stop.run_until_cancelled(send).await;
    drop(stdin);
    tokio::time::sleep(STOP_TIMEOUT).await;
}

/// Writes an export, and returns the text that follows it.
async fn receive(stdout: ChildStdout, output: &mut Output, stop: &CancellationToken) -> std::io::Result<Vec<u8>> {
    let (mut stdout, mut summary) = (BufReader::new(stdout), Vec::new());
    let received = frames::receive_export(&mut stdout, output).await;
    match received {
        Ok(()) => drop((&mut stdout).take(MAX_TEXT).read_to_end(&mut summary).await?),
        Err(_) => stop.cancel(),
    }
    tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await?;
    received.map(|()| summary)
}

/// Returns whether kubectl said that its exit code is the command's.
async fn relay_errors(stderr: ChildStderr) -> bool {
    let (mut stderr, mut line, mut is_remote_code) = (BufReader::new(stderr), Vec::new(), false);
    while (&mut stderr).take(MAX_TEXT).read_until(b'\n', &mut line).await.is_ok_and(|len| len > 0) {
        is_remote_code |= line.starts_with(EXIT_NOTE);
        if !line.starts_with(EXIT_NOTE) {
            let _ = std::io::stderr().write_all(&line);
        }
        line.clear();
    }
    is_remote_code
}

/// The exit code, and what is left to print.
fn conclude(
    received: std::io::Result<Vec<u8>>,
    is_remote_code: bool,
    code: Option<i32>,
) -> Result<(u8, Vec<u8>), Failure> {
    let is_cut = |error: &std::io::Error| error.kind() == ErrorKind::ConnectionAborted;
    match (received, code.and_then(|code| u8::try_from(code).ok())) {
        (Ok(summary), Some(0)) => Ok((0, summary)),
        (Err(error), _) if !is_cut(&error) => {
            Err(Failure::new(Code::Failed, format!("the export of the volume's data failed: {error}")))
        }
        (_, Some(code @ 1..)) if is_remote_code => Ok((code, Vec::new())),
        _ => Err(Failure::new(Code::Unreachable, "`kubectl exec` failed; it is not known how far the command got")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_commands_own_exit_code_is_passed_on() {
        let code =
            |received, is_remote, code| conclude(received, is_remote, code).map(|done| done.0).map_err(|f| f.code);
        let cut = || Err(ErrorKind::ConnectionAborted.into());
        assert_eq!(code(Ok(Vec::new()), false, Some(0)), Ok(0));
        assert_eq!(code(cut(), true, Some(4)), Ok(4));
        assert_eq!(code(Ok(Vec::new()), false, Some(1)), Err(Code::Unreachable));
        assert_eq!(code(cut(), false, Some(0)), Err(Code::Unreachable), "a truncated export is no success");
        assert_eq!(code(Err(ErrorKind::StorageFull.into()), true, Some(1)), Err(Code::Failed));
    }
}
