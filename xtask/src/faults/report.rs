//! The report of a run: each fault with its times and the longest client stall, then the results of the data checks.

use std::time::Duration;

use anyhow::{Result, bail};
use cairn_tests::history::Violation;
use serde_json::json;

/// The measurements of one fault.
pub(crate) struct Line {
    pub(crate) kind: &'static str,
    pub(crate) on: String,
    pub(crate) at: Duration,
    pub(crate) held: Duration,
    pub(crate) healthy: Duration,
    pub(crate) requests: usize,
    pub(crate) p999: Duration,
    pub(crate) stall: Duration,
    pub(crate) target: Duration,
}

/// The results of a whole run.
pub(crate) struct Report {
    seed: u64,
    as_json: bool,
    pub(crate) lines: Vec<Line>,
    pub(crate) requests: u64,
    pub(crate) observed: u64,
    pub(crate) blocks_scrubbed: u64,
    pub(crate) blocks_checked: usize,
    pub(crate) fio_passes: u32,
    pub(crate) wrong: Vec<Violation>,
}

impl Line {
    /// The progress line for this fault.
    pub(crate) fn progress_line(&self) -> String {
        format!(
            "{:>7.1} s  {:<12} {:<24} for {:>4.1} s, healthy {:>4.1} s later; longest wait {:>6.3} s (target {:.2} s{})",
            self.at.as_secs_f64(),
            self.kind,
            self.on,
            self.held.as_secs_f64(),
            self.healthy.as_secs_f64(),
            self.stall.as_secs_f64(),
            self.target.as_secs_f64(),
            if self.stall > self.target { ", OVER TARGET" } else { "" }
        )
    }
}

impl Report {
    pub(crate) fn new(seed: u64, as_json: bool) -> Self {
        Self {
            seed,
            as_json,
            lines: Vec::new(),
            requests: 0,
            observed: 0,
            blocks_scrubbed: 0,
            blocks_checked: 0,
            fio_passes: 0,
            wrong: Vec::new(),
        }
    }

    /// Prints a progress message. It is not part of the JSON.
    pub(crate) fn say(&self, progress_line: &str) {
        if self.as_json { eprintln!("{progress_line}") } else { println!("{progress_line}") }
    }

    fn count(&self, is: impl Fn(&Violation) -> bool) -> usize {
        self.wrong.iter().filter(|wrong| is(wrong)).count()
    }

    /// Groups the lines by kind of fault.
    fn kinds(&self) -> Vec<(&'static str, Vec<&Line>)> {
        let mut kinds: Vec<(&'static str, Vec<&Line>)> = Vec::new();
        for line in &self.lines {
            match kinds.iter_mut().find(|(kind, _)| *kind == line.kind) {
                Some((_, lines)) => lines.push(line),
                None => kinds.push((line.kind, vec![line])),
            }
        }
        kinds
    }

    /// Prints the table, or JSON.
    pub(crate) fn print(&self) -> Result<()> {
        if self.as_json {
            println!("{}", serde_json::to_string_pretty(&self.json())?);
            return Ok(());
        }
        println!(
            "\n{:<12} {:>5} {:>9} {:>9} {:>9} {:>8} {:>9}",
            "fault", "times", "stall s", "median s", "p99.9 s", "target s", "healthy s"
        );
        for (kind, lines) in self.kinds() {
            let mut stalls: Vec<Duration> = lines.iter().map(|line| line.stall).collect();
            stalls.sort_unstable();
            let worst = |of: fn(&Line) -> Duration| lines.iter().map(|line| of(line)).max().unwrap_or_default();
            let (stall, target) = (worst(|line| line.stall), worst(|line| line.target));
            println!(
                "{kind:<12} {:>5} {:>9.3} {:>9.3} {:>9.3} {:>8.2} {:>9.1}{}",
                lines.len(),
                stall.as_secs_f64(),
                stalls[stalls.len() / 2].as_secs_f64(),
                worst(|line| line.p999).as_secs_f64(),
                target.as_secs_f64(),
                worst(|line| line.healthy).as_secs_f64(),
                if lines.iter().any(|line| line.stall > line.target) { "  OVER TARGET" } else { "" }
            );
        }
        println!(
            "\n{} requests and {} reads through other hosts, {} blocks read back and {} scrubbed, {} passes of fio: {} lost \
             writes, {} stale reads, {} corrupt blocks, {} failed requests",
            self.requests,
            self.observed,
            self.blocks_checked,
            self.blocks_scrubbed,
            self.fio_passes,
            self.count(|wrong| matches!(wrong, Violation::Lost(_))),
            self.count(|wrong| matches!(wrong, Violation::Stale(_))),
            self.count(|wrong| matches!(wrong, Violation::Corrupt(_))),
            self.count(|wrong| matches!(wrong, Violation::Failed(_))),
        );
        Ok(())
    }

    fn json(&self) -> serde_json::Value {
        let faults: Vec<_> = self
            .lines
            .iter()
            .map(|line| {
                json!({
                    "kind": line.kind, "on": line.on, "at_s": line.at.as_secs_f64(), "held_s": line.held.as_secs_f64(),
                    "healthy_s": line.healthy.as_secs_f64(), "requests": line.requests,
                    "p999_s": line.p999.as_secs_f64(), "stall_s": line.stall.as_secs_f64(),
                    "bar_s": line.target.as_secs_f64(), "over_target": line.stall > line.target,
                })
            })
            .collect();
        json!({
            "seed": self.seed, "requests": self.requests, "observed": self.observed,
            "blocks_scrubbed": self.blocks_scrubbed, "blocks_checked": self.blocks_checked,
            "fio_passes": self.fio_passes, "faults": faults,
            "lost": self.count(|wrong| matches!(wrong, Violation::Lost(_))),
            "stale": self.count(|wrong| matches!(wrong, Violation::Stale(_))),
            "corrupt": self.count(|wrong| matches!(wrong, Violation::Corrupt(_))),
            "failed": self.count(|wrong| matches!(wrong, Violation::Failed(_))),
        })
    }

    /// Returns an error if any check failed.
    pub(crate) fn verdict(&self) -> Result<()> {
        if let Some(first) = self.wrong.first() {
            bail!("{} of the history's checks failed; the first: {first:?} (seed {})", self.wrong.len(), self.seed);
        }
        let counts = [
            ("requests", self.requests),
            ("reads through other hosts", self.observed),
            ("blocks read back", self.blocks_checked as u64),
            ("blocks scrubbed", self.blocks_scrubbed),
            ("passes of fio", u64::from(self.fio_passes)),
        ];
        if let Some((what, _)) = counts.iter().find(|(_, count)| *count == 0) {
            bail!("the run is inconclusive: it had no {what} (seed {})", self.seed);
        }
        Ok(())
    }
}
