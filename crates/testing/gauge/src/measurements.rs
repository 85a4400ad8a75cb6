//! Collects named measurements over several runs. Prints medians with their spread, and writes all runs as TSV and JSON.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use cairn_tests::{quantile, write_runs};
use clap::{Args, value_parser};
use serde_json::{Value, json};

pub(crate) const CAIRN: &str = "cairn";

#[derive(Args)]
pub(crate) struct Runs {
    /// Number of runs per measurement.
    #[arg(long = "runs", default_value_t = 3, value_parser = value_parser!(u32).range(1..=10))]
    pub(crate) count: u32,
    /// Write every run as TSV and JSON into this folder.
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Default)]
pub(crate) struct Measurements(Vec<Series>);

struct Series {
    what: String,
    of: &'static str,
    runs: Vec<f64>,
}

impl Measurements {
    /// `what` ends with its unit.
    pub(crate) fn add(&mut self, what: &str, of: &'static str, value: f64) {
        eprintln!("{of}: {what}: {}", cell(value));
        match self.0.iter_mut().find(|series| series.what == what && series.of == of) {
            Some(series) => series.runs.push(value),
            None => self.0.push(Series { what: what.to_owned(), of, runs: vec![value] }),
        }
    }

    pub(crate) fn time<T>(&mut self, what: &str, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let outcome = std::hint::black_box(work());
        self.add(&format!("{what}, ms"), CAIRN, ms_since(began));
        outcome
    }

    /// Records the median time of several rounds as one run.
    pub(crate) async fn p50(
        &mut self,
        what: &str,
        rounds: u32,
        mut round: impl AsyncFnMut(u32) -> Result<()>,
    ) -> Result<()> {
        let mut took = Vec::new();
        for number in 0..rounds {
            let began = Instant::now();
            round(number).await.with_context(|| what.to_owned())?;
            took.push(ms_since(began));
        }
        self.add(&format!("{what}, ms"), CAIRN, quantile(&took, 0.5));
        Ok(())
    }

    pub(crate) fn report(&self, name: &str, runs: &Runs) -> Result<()> {
        println!("\n{:<58}median (min-max)", "");
        for ours in self.0.iter().filter(|series| series.of == CAIRN) {
            let peer = self.0.iter().find(|peer| peer.what == ours.what && peer.of != CAIRN);
            let beside = peer.map(|peer| {
                format!(
                    "{} {:<26}{:.3}x",
                    peer.of,
                    peer.spread(),
                    quantile(&ours.runs, 0.5) / quantile(&peer.runs, 0.5)
                )
            });
            println!("{:<58}{:<26}{}", ours.what, ours.spread(), beside.unwrap_or_default());
        }
        let Some(folder) = &runs.out else { return Ok(()) };
        let mut tsv = "what\tof\tvalue\n".to_owned();
        for Series { what, of, runs } in &self.0 {
            tsv.extend(runs.iter().map(|run| format!("{what}\t{of}\t{run}\n")));
        }
        let all: Value = self.0.iter().map(|one| json!({"what": one.what, "of": one.of, "runs": one.runs})).collect();
        write_runs(folder, name, &tsv, &all)
    }
}

impl Series {
    fn spread(&self) -> String {
        let [least, median, most] = [0.0, 0.5, 1.0].map(|at| cell(quantile(&self.runs, at)));
        if self.runs.len() == 1 { median } else { format!("{median} ({least}-{most})") }
    }
}

pub(crate) fn ms_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e3
}

fn cell(value: f64) -> String {
    format!("{value:.*}", if value < 10.0 { 2 } else { 0 })
}
