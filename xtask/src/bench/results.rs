//! Prints each run, then the medians with their spread and the ratios to the peer. Also writes them as TSV and JSON.

use std::path::Path;

use anyhow::Result;
use cairn_tests::{quantile, write_runs};
use serde_json::{Value, json};

use super::AccessPath;

const COLUMNS: [&str; 12] = [
    "iops",
    "mb_s",
    "mean_us",
    "p50_us",
    "p99_us",
    "p999_us",
    "cpu_us",
    "syscalls",
    "flushes",
    "amplified",
    "osd_mb",
    "stolen_ms",
];

pub(super) struct Results(Vec<Series>);

/// The runs of one job over one access path.
struct Series {
    job: String,
    way: AccessPath,
    runs: Vec<Value>,
}

impl Results {
    pub(super) fn begin() -> Self {
        println!("\n{}", heading());
        Self(Vec::new())
    }

    pub(super) fn add(&mut self, job: String, way: AccessPath, run: Value) {
        println!("{}", line(&job, &name(way), COLUMNS.map(|column| cell(run[column].as_f64()))));
        if run["degraded"] == true {
            return println!("run discarded: an OSD fell out of sync");
        }
        match self.0.iter_mut().find(|series| series.job == job && series.way == way) {
            Some(series) => series.runs.push(run),
            None => self.0.push(Series { job, way, runs: vec![run] }),
        }
    }

    pub(super) fn summarise(&self) {
        println!("\nMedians\n{}  min-max iops", heading());
        for series in &self.0 {
            let medians = line(&series.job, &name(series.way), COLUMNS.map(|column| cell(series.median(column))));
            let spread = [0.0, 1.0].map(|at| cell(series.quantile("iops", at))).join("-");
            println!("{medians}  {spread:<15}{}", self.against_peer(series).unwrap_or_default());
        }
    }

    /// Prints the ratios of the medians of two access paths.
    pub(super) fn compare(&self, way: AccessPath, base: AccessPath) {
        println!("\n{} divided by {}", name(way), name(base));
        for series in self.0.iter().filter(|series| series.way == way) {
            println!("{:<18}{}", series.job, self.ratios(series, base).unwrap_or_else(|| "-".to_owned()));
        }
    }

    fn against_peer(&self, ours: &Series) -> Option<String> {
        Some(format!("of Ceph's: {}", self.ratios(ours, AccessPath::Ceph)?))
    }

    fn ratios(&self, ours: &Series, base: AccessPath) -> Option<String> {
        let other = self.0.iter().find(|other| other.job == ours.job && other.way == base && ours.way != base)?;
        let ratio = |column| Some(ours.median(column)? / other.median(column)?);
        Some(format!("iops {:.2}x, mean {:.2}x, cpu {:.2}x", ratio("iops")?, ratio("mean_us")?, ratio("cpu_us")?))
    }

    pub(super) fn write(&self, folder: &Path) -> Result<()> {
        let mut tsv = format!("job\tway\t{}\n", COLUMNS.join("\t"));
        for Series { job, way, runs } in &self.0 {
            let cells = |run: &Value| COLUMNS.map(|column| cell(run[column].as_f64())).join("\t");
            tsv.extend(runs.iter().map(|run| format!("{job}\t{}\t{}\n", name(*way), cells(run))));
        }
        let all: Value =
            self.0.iter().map(|one| json!({"job": one.job, "way": name(one.way), "runs": one.runs})).collect();
        write_runs(folder, "bench", &tsv, &all)
    }
}

impl Series {
    fn quantile(&self, column: &str, at: f64) -> Option<f64> {
        let all: Vec<f64> = self.runs.iter().filter_map(|run| run[column].as_f64()).collect();
        (!all.is_empty()).then(|| quantile(&all, at))
    }

    fn median(&self, column: &str) -> Option<f64> {
        self.quantile(column, 0.5)
    }
}

fn name(way: AccessPath) -> String {
    format!("{way:?}").to_lowercase()
}

fn heading() -> String {
    line("job", "way", COLUMNS.map(str::to_owned))
}

fn line(job: &str, way: &str, cells: [String; COLUMNS.len()]) -> String {
    format!("{job:<18}{way:<8}{}", cells.map(|cell| format!("{cell:>10}")).concat())
}

fn cell(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.*}", if value < 10.0 { 2 } else { 0 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_of_medians_and_of_the_same_job() {
        let mut results = Results::begin();
        let runs = [
            ("a", AccessPath::Nbd, 90),
            ("b", AccessPath::Ceph, 1),
            ("a", AccessPath::Nbd, 10),
            ("a", AccessPath::Nbd, 20),
        ];
        for (job, way, iops) in runs.into_iter().chain([("a", AccessPath::Ceph, 4), ("a", AccessPath::Ceph, 6)]) {
            results.add(job.to_owned(), way, json!({"iops": iops, "mean_us": 1, "cpu_us": 1}));
        }
        results.add("a".to_owned(), AccessPath::Nbd, json!({"iops": 999, "degraded": true}));
        assert!(results.against_peer(&results.0[0]).unwrap().contains("iops 4.00x"));
        assert_eq!(results.0[0].median("flushes"), None);
    }
}
