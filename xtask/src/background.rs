//! Background jobs that run alongside the tests. CPU-bound jobs get idle priority, since the tests mostly wait.
//!
//! Each job prints to its own file in `target/logs`. The terminal gets one line when a job ends, and after the last
//! the whole output of those that failed or had normal priority.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::binary;

/// One program to run.
pub(crate) struct Job {
    /// Shown on the terminal, and the name of the log file.
    name: &'static str,
    command: Command,
    /// Target duration. The job fails if it takes more than ten times as long.
    target: Option<Duration>,
    idle: bool,
}

impl Job {
    pub(crate) fn new(name: &'static str, command: Command) -> Self {
        Self { name, command, target: None, idle: true }
    }

    /// For a test on real processes, whose timeouts would expire at idle priority.
    pub(crate) fn at_normal_priority(self) -> Self {
        Self { idle: false, ..self }
    }

    pub(crate) fn with_target(self, target: Duration) -> Self {
        Self { target: Some(target), ..self }
    }

    fn run(&self) -> Result<()> {
        let start = Instant::now();
        let log = log(self.name);
        let file = log.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| File::create(&log));
        let file = file.with_context(|| format!("cannot write {}", log.display()))?;
        let mut chrt = Command::new("chrt");
        chrt.args([if self.idle { "--idle" } else { "--other" }, "0"]);
        let mut command = binary::under(chrt, &self.command);
        let status = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).status();
        let status = status.context("cannot start chrt; Debian's package util-linux has it")?;
        ensure!(status.success(), "the job ended with {status}");
        let what = format!("{}, at idle priority", self.name);
        self.target.map_or(Ok(()), |target| cairn_tests::against_target(&what, start.elapsed(), target))
    }
}

/// Runs the jobs one after the other while `foreground` runs, and waits for both. A failure stops nothing else.
pub(crate) fn beside(jobs: &[Job], foreground: impl FnOnce() -> Result<()>) -> Result<()> {
    let run = |job: &Job| {
        let (start, outcome) = (Instant::now(), job.run());
        let verdict = if outcome.is_ok() { "passed" } else { "FAILED" };
        println!("background: {} {verdict} after {} s", job.name, start.elapsed().as_secs());
        outcome.err().map(|error| (job.name, error))
    };
    let (outcome, failures) = std::thread::scope(|scope| {
        let background = scope.spawn(|| jobs.iter().filter_map(run).collect::<Vec<_>>());
        let outcome = foreground();
        if !background.is_finished() {
            println!("waiting for the background jobs, which print to target/logs");
        }
        (outcome, background.join().expect("running a job does not panic"))
    });
    for job in jobs.iter().filter(|job| !job.idle && failures.iter().all(|(name, _)| *name != job.name)) {
        println!("\n---- {}\n{}", job.name, printed(job.name));
    }
    for (name, error) in &failures {
        println!("\n---- {name}\n{}{name}: {error:#}", printed(name));
    }
    let names: Vec<&str> = failures.iter().map(|(name, _)| *name).collect();
    outcome?;
    ensure!(names.is_empty(), "these failed: {}; their output is above, and in target/logs", names.join(", "));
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

    fn shell(name: &'static str, line: &str) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", line]).env("WORD", "heard");
        Job::new(name, command)
    }

    #[test]
    fn a_failure_is_named_and_stops_no_other_job() {
        let names = ["job/fails", "job/missing", "job/slow", "job/passes"];
        let jobs = [
            shell(names[0], "echo why >&2; exit 3"),
            Job::new(names[1], Command::new("there-is-no-such-program")),
            shell(names[2], "sleep 0.02").with_target(Duration::from_millis(1)),
            shell(names[3], "echo $WORD; chrt --pid $$"),
        ];
        let error = beside(&jobs, || Ok(())).unwrap_err().to_string();
        let (failed, passed) = (printed(names[0]), printed(names[3]));
        names.iter().for_each(|name| fs::remove_file(log(name)).unwrap());
        assert!(error.starts_with("these failed: job/fails, job/missing, job/slow;"), "{error}");
        assert_eq!(failed, "why\n");
        assert!(passed.starts_with("heard\n") && passed.contains("SCHED_IDLE"), "{passed}");
    }

    #[test]
    fn a_job_can_have_normal_priority() {
        let outcome = beside(&[shell("job/normal", "chrt --pid $$").at_normal_priority()], || Ok(()));
        let output = printed("job/normal");
        fs::remove_file(log("job/normal")).unwrap();
        outcome.unwrap();
        assert!(output.contains("SCHED_OTHER"), "{output}");
    }

    #[test]
    fn a_failure_in_the_foreground_is_returned() {
        assert_eq!(beside(&[], || anyhow::bail!("no")).unwrap_err().to_string(), "no");
    }
}
