//! Shared by the benchmarks: quantiles of their runs, and TSV and JSON output.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

/// The quantile `at` (0 is the minimum, 1 the maximum) of at least one value. Between two values, returns their mean.
#[must_use]
pub fn quantile(values: &[f64], at: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len() - 1) as f64 * at;
    sorted[rank.floor() as usize].midpoint(sorted[rank.ceil() as usize])
}

/// Writes `name`.tsv and `name`.json into a folder, which is made if need be.
///
/// # Errors
/// When it cannot be written.
pub fn write_runs(folder: &Path, name: &str, tsv: &str, json: &Value) -> Result<()> {
    std::fs::create_dir_all(folder)
        .and_then(|()| std::fs::write(folder.join(format!("{name}.tsv")), tsv))
        .and_then(|()| std::fs::write(folder.join(format!("{name}.json")), format!("{json:#}\n")))
        .with_context(|| format!("cannot write into {}", folder.display()))
}
