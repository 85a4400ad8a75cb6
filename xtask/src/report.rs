//! The demo's report: each step with its time, its target and its result, as a table and as JSON.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use cairn_tests::Verdict;
use serde::Serialize;

/// One line of the table. The field names are the JSON keys.
#[derive(Serialize)]
struct Step {
    name: String,
    /// The step did not fail the run. It may still be over its target.
    held: bool,
    over_target: bool,
    ms: u128,
    /// The target, in milliseconds.
    bar_ms: Option<u128>,
    note: String,
}

impl Step {
    fn verdict(&self) -> Verdict {
        match (self.held, self.over_target) {
            (false, _) => Verdict::Failed,
            (true, true) => Verdict::Over,
            (true, false) => Verdict::Met,
        }
    }
}

/// All steps so far; printed as they happen.
#[derive(Serialize, Default)]
pub(crate) struct Report {
    steps: Vec<Step>,
    facts: Vec<(String, String)>,
}

impl Report {
    /// Runs one step and records it. `action` returns a note for the table. A failed step is recorded and returned.
    pub(crate) fn step<T>(
        &mut self,
        name: &str,
        target: Option<Duration>,
        action: impl FnOnce() -> Result<(T, String)>,
    ) -> Result<T> {
        println!("\n== {name}");
        let start = Instant::now();
        let result = action();
        self.record(name, start.elapsed(), target, result)
    }

    /// Records a step whose time was measured elsewhere.
    pub(crate) fn record<T>(
        &mut self,
        name: &str,
        took: Duration,
        target: Option<Duration>,
        result: Result<(T, String)>,
    ) -> Result<T> {
        let ms = took.as_millis();
        let timing = target.map_or(Verdict::Met, |target| Verdict::of_time(took, target));
        let (note, value) = match result {
            Ok((_, note)) if timing == Verdict::Failed => {
                (note, Err(anyhow!("{name}: {ms} ms, more than ten times its target")))
            }
            Ok((value, note)) => (note, Ok(value)),
            Err(error) => (format!("{error:#}"), Err(error.context(name.to_owned()))),
        };
        let (held, over_target) = (value.is_ok(), timing != Verdict::Met);
        let bar_ms = target.map(|target| target.as_millis());
        let step = Step { name: name.to_owned(), held, over_target, ms, bar_ms, note };
        println!("   {}, {ms} ms{}", step.verdict(), note_line(&step.note));
        self.steps.push(step);
        value
    }

    /// Records a measurement that is not a step.
    pub(crate) fn fact(&mut self, name: &str, value: impl ToString) {
        let value = value.to_string();
        println!("   {name}: {value}");
        self.facts.push((name.to_owned(), value));
    }

    /// Prints the table.
    pub(crate) fn print(&self) {
        println!("\n{}", self.table());
    }

    fn table(&self) -> String {
        let mut lines = vec![format!("{:<52} {:>9} {:>9}  result", "step", "ms", "target")];
        for step in &self.steps {
            let target = step.bar_ms.map_or_else(|| "-".to_owned(), |target| target.to_string());
            lines.push(format!("{:<52} {:>9} {target:>9}  {}", step.name, step.ms, step.verdict()));
        }
        lines.extend(self.facts.iter().map(|(name, value)| format!("{name:<52} {value}")));
        let over = self.steps.iter().filter(|step| step.over_target).count();
        if over > 0 {
            lines.push(format!("steps over their target: {over}. A time fails the run beyond ten times its target."));
        }
        lines.join("\n")
    }

    /// Whether no step failed.
    pub(crate) fn passed(&self) -> bool {
        !self.steps.is_empty() && self.steps.iter().all(|step| step.held)
    }

    /// Writes the report as JSON.
    pub(crate) fn write_json(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self).expect("a report is plain data");
        if let Some(folder) = file.parent() {
            std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
        }
        std::fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
    }
}

fn note_line(note: &str) -> String {
    if note.is_empty() { String::new() } else { format!(": {note}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_over_its_target_is_shown_as_such() {
        let mut report = Report::default();
        let target = Some(Duration::from_millis(500));
        let record = |report: &mut Report, ms| {
            report.record("stall", Duration::from_millis(ms), target, Ok(((), String::new())))
        };
        record(&mut report, 500).unwrap();
        record(&mut report, 1502).unwrap();
        assert!(report.passed());
        record(&mut report, 5001).unwrap_err();
        assert!(!report.passed());
        let table = report.table();
        let results: Vec<&str> = table
            .lines()
            .filter_map(|line| Some(line.split_once(" 500  ").map(|_| line.rsplit_once("  "))??.1))
            .collect();
        assert_eq!(results, ["ok", "OVER TARGET", "FAILED"], "{table}");
        let json = serde_json::to_value(&report).unwrap();
        assert!(json["steps"][0]["over_target"] == false && json["steps"][1]["over_target"] == true, "{json}");
    }
}
