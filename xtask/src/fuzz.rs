//! `cargo xtask fuzz`: long runs of the fuzz targets, and replays of saved inputs.
//!
//! A target is a test named `fuzz::NAME` in any test program. `docs/design/fuzzing.md` lists them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use cairn_tests::{capture, cargo};
use clap::Args;
use serde_json::Value;

use crate::machine::{self, Need};

/// A target that runs this much longer than asked is killed, and its current input counts as a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(crate) struct Options {
    /// Run only this target. Default: all, one after another.
    target: Option<String>,
    /// How long each target runs.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// The seed of the mutations. Default: from the clock. The ordinary tests use 0.
    #[arg(long)]
    seed: Option<u64>,
    /// Run the target once, on the input in this file.
    #[arg(long, value_name = "FILE", requires = "target", conflicts_with_all = ["seconds", "seed"])]
    replay: Option<PathBuf>,
    /// Print the names of the targets.
    #[arg(long, conflicts_with = "target")]
    list: bool,
}

struct Target {
    program: PathBuf,
    /// The test's full name.
    test: String,
}

/// Runs the selected targets; a failing one does not stop the others.
pub(crate) fn run(options: &Options) -> Result<()> {
    machine::prepare(Need::Build)?;
    let mut targets = discover()?;
    let names = targets.keys().cloned().collect::<Vec<_>>();
    if options.list {
        println!("{}", names.join("\n"));
        return Ok(());
    }
    if let Some(wanted) = &options.target {
        targets.retain(|name, _| name == wanted);
        ensure!(!targets.is_empty(), "there is no fuzz target `{wanted}`; choose one of: {}", names.join(", "));
    }
    if let Some(file) = &options.replay {
        let file = file.canonicalize().with_context(|| format!("cannot open {}", file.display()))?;
        return targets
            .values()
            .try_for_each(|target| cairn_tests::run(target.command().env("CAIRN_FUZZ_REPLAY", &file)));
    }
    let seed = options.seed.unwrap_or_else(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    let directory = cairn_tests::root().join("target/fuzz");
    std::fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    println!("seed {seed}, {} s for each target", options.seconds);
    let mut failures = Vec::new();
    for (name, target) in &targets {
        let input = directory.join(format!("{name}-{seed}"));
        match target.search(seed, options.seconds, &input)? {
            None => std::fs::remove_file(&input).with_context(|| format!("{name} did not run the fuzzer"))?,
            Some(failure) if input.exists() => {
                failures
                    .push(format!("{name} {failure}; replay: cargo xtask fuzz {name} --replay {}", input.display()));
            }
            Some(failure) => failures.push(format!("{name} {failure} on one of its seed inputs")),
        }
    }
    ensure!(failures.is_empty(), "{} of {} targets failed:\n{}", failures.len(), targets.len(), failures.join("\n"));
    Ok(())
}

impl Target {
    fn command(&self) -> Command {
        let mut command = cairn_tests::in_checkout(&self.program);
        command.args(["--exact", &self.test, "--nocapture", "--quiet"]);
        command
    }

    /// Returns how the target failed, if it did. Its last input is then in the file `input`.
    fn search(&self, seed: u64, seconds: u64, input: &Path) -> Result<Option<String>> {
        let mut command = self.command();
        command.env("CAIRN_FUZZ_SEED", seed.to_string()).env("CAIRN_FUZZ_SECONDS", seconds.to_string());
        command.env("CAIRN_FUZZ_CURRENT", input).stdout(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("cannot start {}", self.program.display()))?;
        let started = Instant::now();
        while child.try_wait()?.is_none() {
            if started.elapsed() > Duration::from_secs(seconds).saturating_add(HANG_TIMEOUT) {
                child.kill()?;
                child.wait()?;
                return Ok(Some("hangs".to_owned()));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        // A few lines, which fit into the pipe. Panics go to stderr.
        let output = child.wait_with_output()?;
        for summary in String::from_utf8_lossy(&output.stdout).lines().filter_map(|line| line.strip_prefix("fuzz ")) {
            println!("{summary}");
        }
        Ok((!output.status.success()).then(|| format!("ended with {}", output.status)))
    }
}

/// Builds the test programs as `cargo xtask test` does, and asks each for its targets.
fn discover() -> Result<BTreeMap<String, Target>> {
    let mut build = cargo(&["test", "--workspace", "--locked", "--no-run", "--message-format=json-render-diagnostics"]);
    let mut targets = BTreeMap::new();
    for program in test_programs(&capture(build.stderr(Stdio::inherit()))?) {
        let listed = capture(Command::new(&program).args(["--list", "--format=terse", "fuzz::"]))?;
        for (name, test) in listed.lines().filter_map(target_name) {
            if targets.insert(name.to_owned(), Target { program: program.clone(), test: test.to_owned() }).is_some() {
                bail!("two fuzz targets are named `{name}`; rename one");
            }
        }
    }
    ensure!(!targets.is_empty(), "no test program has a test named fuzz::NAME");
    Ok(targets)
}

fn test_programs(messages: &str) -> Vec<PathBuf> {
    let artifacts = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let tests = artifacts.filter(|artifact| artifact["profile"]["test"] == true);
    tests.filter_map(|artifact| artifact["executable"].as_str().map(PathBuf::from)).collect()
}

/// The target's name and the test's name, from a line of `--list`.
fn target_name(line: &str) -> Option<(&str, &str)> {
    let test = line.strip_suffix(": test")?;
    let mut path = test.rsplit("::");
    let name = path.next()?;
    (path.next()? == "fuzz").then_some((name, test))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_test_directly_in_a_fuzz_module() {
        assert_eq!(target_name("keeper::fuzz::keeper: test"), Some(("keeper", "keeper::fuzz::keeper")));
        assert_eq!(target_name("fuzz::tests::helper: test"), None);
        assert_eq!(target_name("2 tests, 0 benchmarks"), None);
    }
}
