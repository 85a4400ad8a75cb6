//! The injectable bugs of all crates under test, and the search that shows that the simulation detects each of them.
//!
//! Injection needs the `planted` feature, which release builds never enable. One bug is active at a time, in the whole process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use cairn_client_core::planted as client_core;
use cairn_meta_core::planted as meta_core;
use cairn_osd_core::planted as osd_core;
use serde_json::{Value, json};

use crate::{Options, Report, run, scripts};

/// The pinned seeds: one line `name seed` for each bug, with a seed that detects it.
pub const PINNED: &str = include_str!("../planted.txt");

/// All bugs that can be planted.
#[must_use]
pub fn names() -> Vec<&'static str> {
    let replication = osd_core::Bug::ALL.iter().map(|bug| bug.name());
    let client = client_core::Bug::ALL.iter().map(|bug| bug.name());
    replication.chain(client).chain(meta_core::Bug::ALL.iter().map(|bug| bug.name())).collect()
}

/// Plants the bug of this name, or none; false when there is none of that name, or this program was built without the
/// feature.
#[cfg(feature = "planted")]
#[must_use]
pub fn plant(name: Option<&str>) -> bool {
    let replication = osd_core::Bug::ALL.iter().find(|bug| Some(bug.name()) == name);
    let client = client_core::Bug::ALL.iter().find(|bug| Some(bug.name()) == name);
    let service = meta_core::Bug::ALL.iter().find(|bug| Some(bug.name()) == name);
    osd_core::plant(replication.copied());
    client_core::plant(client.copied());
    meta_core::plant(service.copied());
    name.is_none() || replication.is_some() || client.is_some() || service.is_some()
}

/// Without the feature nothing can be planted.
#[cfg(not(feature = "planted"))]
#[must_use]
pub fn plant(name: Option<&str>) -> bool {
    name.is_none()
}

/// The scripted run of a bug that no drawn plan can show.
fn script(bug: &str) -> Option<fn(u64, Options) -> Report> {
    (bug == osd_core::Bug::AcceptStaleContext.name()).then_some(scripts::stale_context)
}

/// The run in which to look for `bug`: its script if it has one, otherwise the seed's drawn plan. Plants nothing.
#[must_use]
pub fn run_for(bug: &str, seed: u64, options: Options) -> Report {
    script(bug).unwrap_or(run)(seed, options)
}

/// Pinned seeds, by bug.
#[must_use]
pub fn pinned() -> Vec<(&'static str, u64)> {
    let rows = PINNED.lines().filter(|line| !line.starts_with('#'));
    let row = |line: &'static str| {
        let (name, seed) = line.split_once(' ')?;
        Some((name, seed.trim().parse().ok()?))
    };
    rows.filter_map(row).collect()
}

/// Bugs that thousands of seeds may miss, with a dash in place of a pinned one: `cargo xtask mutants` looks for them.
#[must_use]
pub fn rare() -> Vec<&'static str> {
    PINNED.lines().filter_map(|line| line.strip_suffix(" -")).collect()
}

/// The result of the search for one bug.
#[derive(Clone, Debug)]
pub struct Found {
    /// The bug's name.
    pub bug: &'static str,
    /// The first run that failed.
    pub report: Option<Report>,
    /// Seeds tried, in order, until then.
    pub seeds: u64,
    /// How long that took.
    pub seconds: f64,
}

impl Found {
    /// Formats one row of the table.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Self { bug, seeds, seconds, .. } = self;
        match self.report.as_ref().and_then(|report| Some((report.seed, report.failure.as_ref()?.check.name()))) {
            Some((seed, check)) => format!("{bug:<24} {seed:>6} {seconds:>8.1}  {check}"),
            None => format!("{bug:<24} {:>6} {seconds:>8.1}  not found in {seeds} seeds", "-"),
        }
    }

    /// Formats the result as JSON.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let failure = self.report.as_ref().and_then(|report| report.failure.as_ref());
        json!({
            "bug": self.bug,
            "found": failure.is_some(),
            "seed": self.report.as_ref().map(|report| report.seed),
            "seeds": self.seeds,
            "seconds": self.seconds,
            "check": failure.map(|failure| failure.check.name()),
            "what": failure.map(|failure| failure.what.lines().next().unwrap_or_default()),
        })
    }
}

/// The head of the table.
#[must_use]
pub fn head() -> String {
    format!("{:<24} {:>6} {:>8}  {}", "bug", "seed", "s", "caught by")
}

/// Runs seed after seed of [`run_for`] from `first`, on all processors, until one fails; gives the first that does.
#[must_use]
pub fn search(bug: &str, first: u64, count: u64, options: &Options) -> Option<Report> {
    let (next, limit) = (AtomicU64::new(0), AtomicU64::new(count));
    let found = std::sync::Mutex::new(None::<Report>);
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= limit.load(Ordering::Relaxed) {
                        return;
                    }
                    let report = run_for(bug, first + index, options.clone());
                    if report.failure.is_some() {
                        limit.fetch_min(index, Ordering::Relaxed);
                        let mut found = found.lock().expect("no worker panics while it holds this");
                        if found.as_ref().is_none_or(|known| report.seed < known.seed) {
                            *found = Some(report);
                        }
                    }
                }
            });
        }
    });
    found.into_inner().expect("all workers have ended")
}

/// Injects one bug and searches for a seed that detects it.
///
/// # Panics
/// When there is none of this name, or nothing can be planted.
#[must_use]
pub fn hunt(bug: &'static str, seeds: u64, options: &Options) -> Found {
    let start = Instant::now();
    assert!(plant(Some(bug)), "{bug} cannot be planted");
    let report = search(bug, 1, seeds, options);
    assert!(plant(None), "clearing the injected bug cannot fail");
    let tried = report.as_ref().map_or(seeds, |report| report.seed);
    Found { bug, report, seeds: tried, seconds: start.elapsed().as_secs_f64() }
}

/// Number of seeds to search when a bug's pinned seed no longer detects it.
const REPIN_SEEDS: u64 = 1000;

/// The result of replaying the pinned seeds.
#[derive(Clone, Debug, Default)]
pub struct Replayed {
    /// Error messages.
    pub wrong: Vec<String>,
    /// Bugs that another seed detects now, with that seed. Any change to the code under test can change a seed's run.
    pub moved: Vec<(&'static str, u64)>,
}

/// Replays each bug's pinned seed: with the bug it must fail, without it must pass. Where it has moved, it is looked for
/// among the first seeds.
#[must_use]
pub fn replay_pinned(options: &Options) -> Replayed {
    let mut replayed = Replayed::default();
    let (known, rare) = (pinned(), rare());
    for bug in names().into_iter().filter(|bug| !rare.contains(bug) && !known.iter().any(|(name, _)| name == bug)) {
        replayed.wrong.push(format!("{bug} has no pinned seed: --repin looks for one"));
    }
    // Bugs without a script share the runs of their seeds.
    let mut runs = BTreeMap::new();
    for (bug, pinned) in known {
        if !plant(Some(bug)) {
            replayed.wrong.push(format!("{bug} is pinned and cannot be planted"));
            continue;
        }
        match search(bug, pinned, 1, options).or_else(|| search(bug, 1, REPIN_SEEDS, options)) {
            Some(report) => {
                runs.insert((report.seed, script(bug).map(|_| bug)), bug);
                if report.seed != pinned {
                    replayed.moved.push((bug, report.seed));
                }
            }
            None => {
                replayed.wrong.push(format!("{bug} is not found at seed {pinned} any more, nor before {REPIN_SEEDS}"))
            }
        }
        assert!(plant(None), "clearing the injected bug cannot fail");
    }
    for report in runs.into_iter().filter_map(|((seed, _), bug)| search(bug, seed, 1, options)) {
        let failure = report.failure.as_ref().map(ToString::to_string).unwrap_or_default();
        replayed.wrong.push(format!("seed {} fails without any bug: {failure}", report.seed));
    }
    replayed
}

/// Searches again for every bug that its pinned seed no longer detects. Returns the new table and the bugs not found.
#[must_use]
pub fn repin(seeds: u64, options: &Options, mut say: impl FnMut(String)) -> (String, Vec<&'static str>) {
    let head = PINNED.lines().take_while(|line| line.starts_with('#'));
    let mut table = head.map(|line| format!("{line}\n")).collect::<String>();
    let known = pinned();
    let mut gone = Vec::new();
    for bug in names() {
        let before = known.iter().find(|(name, _)| *name == bug).map(|(_, seed)| *seed);
        assert!(plant(Some(bug)), "{bug} cannot be planted");
        let still = before.and_then(|seed| search(bug, seed, 1, options)).map(|report| report.seed);
        assert!(plant(None), "clearing the injected bug cannot fail");
        let seed = still.or_else(|| {
            let found = hunt(bug, seeds, options);
            say(found.to_text());
            found.report.map(|report| report.seed)
        });
        match seed {
            Some(seed) => table.push_str(&format!("{bug} {seed}\n")),
            None => {
                table.push_str(&format!("{bug} -\n"));
                gone.push(bug);
            }
        }
    }
    (table, gone)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_bug_has_a_name_of_its_own_and_every_pinned_seed_a_bug() {
        let names = names();
        let unique = names.iter().collect::<BTreeSet<_>>();
        assert_eq!(unique.len(), names.len());
        for bug in pinned().into_iter().map(|(bug, _)| bug).chain(rare()) {
            assert!(names.contains(&bug), "{bug}");
        }
    }

    #[cfg(not(feature = "planted"))]
    #[test]
    fn nothing_is_planted_without_the_feature() {
        assert!(plant(None) && !plant(Some("ack-before-replicas")));
    }
}
