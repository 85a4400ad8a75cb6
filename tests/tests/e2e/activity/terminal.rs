//! `cairn top` on a pseudo-terminal, which `script` provides.

use std::fs::File;
use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, tool, until};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use super::{Background, TIMEOUT_S};

const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// A shell that runs `cairn top`, and prints the terminal's modes before and after it.
pub(super) struct Session {
    script: Background,
    output: NamedTempFile,
    /// Where the output that has not been matched yet begins.
    seen: usize,
    pid: Pid,
}

impl Session {
    pub(super) fn start(cluster: &Cluster) -> Result<Self> {
        let top = r#"sh -c 'echo "pid $$."; exec "$CAIRN" top --interval 500ms'"#;
        let line =
            format!(r#"trap : INT; stty rows 12 cols 120; stty -g; {top}; echo "exit $?."; stty -g; echo done."#);
        let (mut script, output) = (tool("script")?, NamedTempFile::new()?);
        script.args(["-qec", &line, "/dev/null"]).envs([("TERM", "xterm"), ("SHELL", "/bin/sh")]);
        script.env("CAIRN", cluster.cairn(&[]).get_program()).env("CAIRN_DIR", cluster.dir());
        let script = Background(script.stdin(Stdio::piped()).stdout(File::create(output.path())?).spawn()?);
        let pid = until("cairn top to start", TIMEOUT_S, || {
            let text = std::fs::read_to_string(output.path())?;
            Ok(text.split_once("pid ").and_then(|(_, rest)| Pid::from_raw(rest.split_once('.')?.0.parse().ok()?)))
        })?;
        Ok(Self { script, output, seen: 0, pid })
    }

    /// Waits for `wanted` in the output that follows the previous match.
    pub(super) fn expect(&mut self, wanted: &str) -> Result<()> {
        self.seen += until(&format!("{wanted:?} on the terminal"), TIMEOUT_S, || {
            let text = std::fs::read_to_string(self.output.path())?.split_off(self.seen);
            let at = text.find(wanted).with_context(|| format!("{:?}", text.rsplit("\x1b[H").next()))?;
            Ok(Some(at + wanted.len()))
        })?;
        Ok(())
    }

    /// Waits until the last complete screen is `wanted`.
    pub(super) fn expect_screen(&self, wanted: impl Fn(&str) -> bool) -> Result<()> {
        until("a certain screen", TIMEOUT_S, || {
            let text = std::fs::read_to_string(self.output.path())?;
            let screen = text.rsplit("\x1b[H").find(|screen| screen.contains("q quit")).context("no screen")?;
            ensure!(wanted(screen), "{screen:?}");
            Ok(Some(()))
        })
    }

    pub(super) fn press(&mut self, keys: &str) -> Result<()> {
        Ok(self.script.0.stdin.as_mut().context("it is piped")?.write_all(keys.as_bytes())?)
    }

    pub(super) fn expect_clean_exit(mut self) -> Result<()> {
        [LEAVE_SCREEN, "exit 0.", "done."].into_iter().try_for_each(|wanted| self.expect(wanted))?;
        let text = std::fs::read_to_string(self.output.path())?;
        let (before, after) = (text.lines().next(), text.lines().rev().nth(1));
        ensure!(before == after && before.is_some_and(|modes| modes.contains(':')), "modes {before:?}, then {after:?}");
        Ok(())
    }
}

pub(super) fn keys_switch_views_and_every_exit_restores_the_terminal(cluster: &Cluster) -> Result<()> {
    let mut session = Session::start(cluster)?;
    session.expect("\x1b[Kdb ")?;
    for (keys, shown) in
        [("c", "\x1b[Kshop/data "), ("n", "\x1b[Kshop "), ("o", "\x1b[Kosd-0 "), ("s", "sorted by throughput")]
    {
        session.press(keys)?;
        session.expect(shown)?;
    }
    kill_process(session.pid, Signal::TSTP)?;
    session.expect(LEAVE_SCREEN)?;
    let stat = format!("/proc/{}/stat", session.pid.as_raw_nonzero());
    until("cairn top to stop", TIMEOUT_S, || Ok(std::fs::read_to_string(&stat)?.contains(") T ").then_some(())))?;
    kill_process(session.pid, Signal::CONT)?;
    session.expect("\x1b[?1049h")?;
    session.press("q")?;
    session.expect_clean_exit()?;

    for signal in [None, Some(Signal::TERM), Some(Signal::HUP)] {
        let mut session = Session::start(cluster)?;
        session.expect("q quit")?;
        match signal {
            Some(signal) => kill_process(session.pid, signal)?,
            None => session.press("\x03")?,
        }
        session.expect_clean_exit()?;
    }
    Ok(())
}
