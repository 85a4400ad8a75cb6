//! Collects repeated measurements by case and name. Prints medians with their spread, and writes all runs as TSV and JSON.

use std::path::Path;

use anyhow::Result;
use cairn_tests::{quantile, write_runs};
use serde::Serialize;

#[derive(Default)]
pub(super) struct Tally(Vec<Row>);

#[derive(Serialize)]
struct Row {
    case: String,
    /// The system or daemon that was measured.
    of: String,
    figure: &'static str,
    runs: Vec<f64>,
}

impl Tally {
    pub(super) fn add(&mut self, case: &str, of: &str, measurements: &[(&'static str, f64)]) {
        for &(figure, value) in measurements {
            match self.0.iter_mut().find(|row| row.is(case, of, figure)) {
                Some(row) => row.runs.push(value),
                None => self.0.push(Row { case: case.to_owned(), of: of.to_owned(), figure, runs: vec![value] }),
            }
        }
    }

    /// Prints the table, and writes `name`.tsv and `name`.json if a folder is given.
    pub(super) fn finish(&self, name: &str, folder: Option<&Path>) -> Result<()> {
        println!("\nMedians (min-max)");
        for rows in self.0.chunk_by(|one, next| one.case == next.case && one.of == next.of) {
            let cells: Vec<String> = rows.iter().map(|row| format!("{:<34}", self.cell(row))).collect();
            println!("{:<24}{:<13}{}", rows[0].case, rows[0].of, cells.join("  ").trim_end());
        }
        let Some(folder) = folder else { return Ok(()) };
        let mut tsv = String::from("case\tof\tfigure\tvalue\n");
        for Row { case, of, figure, runs } in &self.0 {
            tsv.extend(runs.iter().map(|value| format!("{case}\t{of}\t{figure}\t{value:.3}\n")));
        }
        write_runs(folder, name, &tsv, &serde_json::to_value(&self.0)?)
    }

    fn cell(&self, row: &Row) -> String {
        let [least, median, most] = row.spread();
        let peer = self.0.iter().find(|peer| row.of == "cairn" && peer.is(&row.case, "ceph", row.figure));
        let ratio = peer.map(|peer| format!(" = {:.2}x Ceph's", median / peer.spread()[1])).unwrap_or_default();
        let digits = if median < 10.0 { 2 } else { usize::from(median < 100.0) };
        format!("{} {median:.digits$} ({least:.digits$}-{most:.digits$}){ratio}", row.figure)
    }
}

impl Row {
    fn is(&self, case: &str, of: &str, figure: &str) -> bool {
        self.case == case && self.of == of && self.figure == figure
    }

    fn spread(&self) -> [f64; 3] {
        [0.0, 0.5, 1.0].map(|at| quantile(&self.runs, at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_of_medians_and_of_the_same_case() {
        let mut tally = Tally::default();
        for (case, of, s) in [("a", "cairn", 3.0), ("b", "ceph", 1.0), ("a", "cairn", 1.0), ("a", "ceph", 8.0)] {
            tally.add(case, of, &[("s", s)]);
        }
        assert_eq!(tally.cell(&tally.0[0]), "s 2.00 (1.00-3.00) = 0.25x Ceph's");
    }
}
