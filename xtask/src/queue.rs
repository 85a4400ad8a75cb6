//! Programs that run side by side. What each prints goes to a file of its own in `target/logs`, so that nothing is mixed;
//! the terminal gets a line when one ends, and all that a failed one printed after the last.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::binary;

/// One program to run.
pub(crate) struct Job {
    /// Shown, and the name of its file.
    pub(crate) name: String,
    pub(crate) command: Command,
    /// Which of its lines are shown even if it passes.
    pub(crate) shown: fn(&str) -> bool,
    /// What it may take; it fails beyond ten times that.
    pub(crate) bar: Option<Duration>,
}

/// A job that did not pass.
pub(crate) struct Failure {
    name: String,
    error: anyhow::Error,
}

impl Job {
    /// A job of which the figures are shown.
    pub(crate) fn new(name: impl Into<String>, command: Command) -> Self {
        Self { name: name.into(), command, shown: |line| line.contains("figure: "), bar: None }
    }

    /// The same, given a processor only while nobody else wants it.
    pub(crate) fn yielding(self) -> Self {
        let mut chrt = Command::new("chrt");
        chrt.args(["--idle", "0"]);
        let mut command = binary::under(chrt, &self.command);
        command.current_dir(self.command.get_current_dir().map_or_else(cairn_tests::root, PathBuf::from));
        Self { command, ..self }
    }

    fn run(mut self) -> Option<Failure> {
        let start = Instant::now();
        let outcome = self.run_into_log().and_then(|()| match self.bar {
            Some(bar) => cairn_tests::against_bar(&self.name, start.elapsed(), bar),
            None => Ok(()),
        });
        let verdict = if outcome.is_ok() { "passed" } else { "FAILED" };
        let printed = printed(&self.name);
        let shown: String =
            printed.lines().filter(|line| (self.shown)(line)).flat_map(|line| ["\n    ", line]).collect();
        println!("{verdict} {:>5} s  {}{shown}", start.elapsed().as_secs(), self.name);
        outcome.err().map(|error| Failure { name: self.name, error })
    }

    fn run_into_log(&mut self) -> Result<()> {
        let log = log(&self.name);
        let file = log.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| File::create(&log));
        let file = file.with_context(|| format!("cannot write {}", log.display()))?;
        let status = self.command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).status();
        let status = status.with_context(|| format!("cannot start {}", self.command.get_program().display()))?;
        ensure!(status.success(), "it ended with {status}");
        Ok(())
    }
}

/// Runs every job, in their order and `width` at a time, whatever becomes of the others.
pub(crate) fn run(jobs: Vec<Job>, width: usize) -> Vec<Failure> {
    let jobs = Mutex::new(jobs.into_iter());
    let next = || jobs.lock().expect("taking a job does not panic").next();
    let work = || std::iter::from_fn(next).filter_map(Job::run).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..width).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("running a job does not panic")).collect()
    })
}

/// Shows what those that failed printed, and is an error that names them.
pub(crate) fn verdict(failures: &[Failure]) -> Result<()> {
    for Failure { name, error } in failures {
        println!("\n---- {name}\n{}{name}: {error:#}", printed(name));
    }
    if !failures.is_empty() {
        let names: Vec<&str> = failures.iter().map(|failure| failure.name.as_str()).collect();
        bail!("these failed: {}; what each printed is above, and in target/logs", names.join(", "));
    }
    Ok(())
}

fn log(name: &str) -> PathBuf {
    cairn_tests::root().join(format!("target/logs/{}.log", name.replace([' ', '/'], "-")))
}

fn printed(name: &str) -> String {
    String::from_utf8_lossy(&fs::read(log(name)).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(name: &str, line: &str) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", line]).env("WORD", "heard");
        Job::new(name, command)
    }

    #[test]
    fn a_failure_is_named_and_stops_nobody() {
        let names = ["queue/fails", "queue/missing", "queue/slow", "queue/passes"];
        let jobs = vec![
            shell(names[0], "echo why >&2; exit 3"),
            Job::new(names[1], Command::new("there-is-no-such-program")),
            Job { bar: Some(Duration::from_millis(1)), ..shell(names[2], "sleep 0.02") },
            shell(names[3], "echo $WORD; chrt --pid $$").yielding(),
        ];
        let error = verdict(&run(jobs, 1)).unwrap_err().to_string();
        let (failed, passed) = (printed(names[0]), printed(names[3]));
        names.iter().for_each(|name| fs::remove_file(log(name)).unwrap());
        assert!(error.starts_with("these failed: queue/fails, queue/missing, queue/slow;"), "{error}");
        assert_eq!(failed, "why\n");
        assert!(passed.starts_with("heard\n") && passed.contains("SCHED_IDLE"), "{passed}");
    }
}
