//! Counts and latency histograms for named operations, such as requests, reconciles and calls.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use crate::escape_label;
use crate::page::installed;

/// A client may choose a name, such as an HTTP method. Beyond this number and length, names are counted as `other`.
const MAX_NAMES: usize = 128;
const MAX_NAME_BYTES: usize = 64;

/// Upper bounds of the buckets, in seconds.
const BUCKETS: [f64; 12] = [0.000_5, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Outcome {
    what: String,
    result: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct What {
    what: String,
}

fn seconds() -> Histogram {
    Histogram::new(BUCKETS)
}

/// Records operations in the process's registry. Keep names and results few: each combination is a time series.
#[derive(Clone, Debug)]
pub struct Outcomes {
    done: Family<Outcome, Counter>,
    seconds: Family<What, Histogram, fn() -> Histogram>,
    names: Arc<Mutex<BTreeSet<String>>>,
}

impl Outcomes {
    fn new() -> Self {
        let seconds = Family::new_with_constructor(seconds as fn() -> Histogram);
        Self { done: Family::default(), seconds, names: Arc::default() }
    }

    /// Registers `cairn_<name>_total` and `cairn_<name>_seconds`. Returns `None` if metrics are disabled.
    #[must_use]
    pub fn on_page(name: &str, help: &str) -> Option<Self> {
        let page = installed()?;
        let outcomes = Self::new();
        page.add(name, help, outcomes.done.clone());
        page.add(&format!("{name}_seconds"), "Duration in seconds", outcomes.seconds.clone());
        Some(outcomes)
    }

    /// Records one operation `what` with its result and duration.
    pub fn done(&self, what: &str, result: &str, took: Duration) {
        let what = escape_label(if self.admits(what) { what } else { "other" });
        self.done.get_or_create(&Outcome { what: what.clone(), result: escape_label(result) }).inc();
        self.seconds.get_or_create(&What { what }).observe(took.as_secs_f64());
    }

    fn admits(&self, name: &str) -> bool {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.contains(name) || (names.len() < MAX_NAMES && name.len() <= MAX_NAME_BYTES && names.insert(name.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;

    #[test]
    fn names_are_escaped_and_limited() {
        let (metrics, outcomes) = (Metrics::default(), Outcomes::new());
        metrics.add("calls", "Calls", outcomes.done.clone());
        let names = ["a\"".to_owned(), "x".repeat(MAX_NAME_BYTES + 1)];
        for name in names.into_iter().chain((0..MAX_NAMES).map(|number| number.to_string())) {
            outcomes.done(&name, "ok", Duration::ZERO);
        }
        let page = metrics.text();
        assert!(page.contains(r#"{what="a\"",result="ok"} 1"#), "{page}");
        assert!(page.contains(r#"{what="other",result="ok"} 2"#), "{page}");
    }
}
