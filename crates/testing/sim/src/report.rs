//! The report of one run, and the summary of many.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::check::Violation;
use crate::faults::{KINDS, PLANNED};
use crate::scripts;

/// Events that must occur in some of many runs. If one never does, the random faults do not cover it. These are JSON keys.
const SOMETIMES: &[&str] = &[
    "TLS is enforced amid faults",
    "a clone grows",
    "a clone in use lets go of its parents",
    "a clone is deleted",
    "a clone is held",
    "a clone lets go of its parents",
    "a damaged group is filled anew",
    "a damaged or rolled-back disk is refused",
    "a delta recovery",
    "a fill from nothing",
    "a feature is used before the upgrade is finalized",
    "a fill goes on where it was interrupted",
    "a finalize is aborted",
    "a finalize is refused",
    "a host is rolled back",
    "an upgrade is finalized amid faults",
    "a full disk joins layers",
    "a full disk takes zeros",
    "a group goes on without who is lost",
    "a group is purged",
    "a group is ready to split",
    "a primary hands over and stays in sync",
    "a group of snapshots is begun",
    "a member installs a snapshot",
    "a metadata member stops because its disk failed",
    "a move is finished by the next holder",
    "a primary fetches a longer log",
    "a proposal's outcome is unknown",
    "a quota refuses a volume",
    "a read-only holder is refused a write",
    "a replica refuses a fenced entry",
    "a retired parent is cleared",
    "a revoked client is refused",
    "a rollback is interrupted",
    "a scrub repairs",
    "a scrub that began amid faults ends",
    "a session is fenced",
    "a session is followed by another on its node",
    "a snapshot goes while it is read",
    "a snapshot is taken between writes",
    "a snapshot of several holders is given up",
    "a store fails",
    "a volume comes back from the trash",
    "a volume in use is limited",
    "a volume in use is re-encrypted",
    "a volume in use is renamed and labelled",
    "a volume in use moves to another pool",
    "a volume is rolled back",
    "an OSD is told that it is dead",
    "an OSD says that it is full",
    "an OSD stops because its disk failed",
    "layers of a group are joined",
    "the leader reports a silent OSD",
    "what changed between two snapshots is asked",
    "writes acknowledged",
];

/// Counters of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Client operations that ended.
    pub ops: u64,
    /// Client operations begun.
    pub begun: u64,
    /// Messages sent.
    pub messages: u64,
    /// Messages dropped by a partition.
    pub cut: u64,
    /// Messages lost.
    pub dropped: u64,
    /// Faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Things that should happen sometimes, in some run.
    pub sometimes: BTreeMap<&'static str, u64>,
    /// Changes of a primary that is down or out of sync by then.
    pub failovers: u64,
    /// Flushes that completed.
    pub flushes: u64,
    /// Blocks pushed by recovery and backfill.
    pub pushed_blocks: u64,
    /// Nanoseconds simulated.
    pub simulated: u64,
    /// Nanoseconds that the slowest client operation took.
    pub slowest: u64,
}

/// How much happened in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Effort {
    pub(crate) operations: u64,
    /// Faults, excluding an administrator's planned actions.
    pub(crate) faults: u64,
    pub(crate) failovers: u64,
}

impl Effort {
    /// The minimum for every random run.
    pub(crate) const LEAST: Self = Self { operations: 500, faults: 5, failovers: 1 };

    fn least(self, other: Self) -> Self {
        Self {
            operations: self.operations.min(other.operations),
            faults: self.faults.min(other.faults),
            failovers: self.failovers.min(other.failovers),
        }
    }
}

impl Stats {
    pub(crate) fn effort(&self) -> Effort {
        let faults = self.faults.iter().filter(|(kind, _)| !PLANNED.contains(kind)).map(|(_, count)| count).sum();
        Effort { operations: self.ops, faults, failovers: self.failovers }
    }

    /// Counts an event that must occur in some runs.
    pub(crate) fn sometimes(&mut self, what: &'static str) {
        assert!(
            SOMETIMES.contains(&what) || scripts::COUNTED.contains(&what),
            "{what} is not in the list of counted events"
        );
        *self.sometimes.entry(what).or_default() += 1;
    }

    fn add(&mut self, other: &Self) {
        self.ops += other.ops;
        self.begun += other.begun;
        self.messages += other.messages;
        self.cut += other.cut;
        self.dropped += other.dropped;
        self.failovers += other.failovers;
        self.flushes += other.flushes;
        self.pushed_blocks += other.pushed_blocks;
        self.simulated += other.simulated;
        self.slowest = self.slowest.max(other.slowest);
        for (kind, count) in &other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (kind, count) in &other.sometimes {
            *self.sometimes.entry(kind).or_default() += count;
        }
    }
}

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The run's seed.
    pub seed: u64,
    /// A hash of all events. Equal seeds give equal hashes.
    pub trace: u64,
    /// The run's counters.
    pub stats: Stats,
    /// What was violated, if anything was.
    pub failure: Option<Violation>,
}

impl Report {
    /// The command that replays it.
    #[must_use]
    pub fn command(&self) -> String {
        format!("cargo xtask sim --seed {}", self.seed)
    }
}

/// The combined results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of runs.
    pub seeds: u64,
    /// The sum of their counters.
    pub stats: Stats,
    /// For each kind of fault and each counted event, the number of runs in which it occurred.
    pub seen_in: BTreeMap<&'static str, u64>,
    /// The reports of the failed runs.
    pub failures: Vec<Report>,
    /// The minimum of each count over all completed runs.
    least: Option<Effort>,
}

impl Summary {
    /// Adds one run.
    pub fn add(&mut self, report: Report) {
        self.seeds += 1;
        for what in report.stats.faults.keys().chain(report.stats.sometimes.keys()) {
            *self.seen_in.entry(what).or_default() += 1;
        }
        self.stats.add(&report.stats);
        if report.failure.is_some() {
            self.failures.push(report);
        } else {
            let effort = report.stats.effort();
            self.least = Some(self.least.map_or(effort, |least| least.least(effort)));
        }
    }

    /// Whether each run had the operations, faults and failovers that a seed must have.
    #[must_use]
    pub fn is_enough(&self) -> bool {
        self.least.is_none_or(|least| least.least(Effort::LEAST) == Effort::LEAST)
    }

    /// The count of each expected event, including those with a count of 0.
    fn sometimes(&self) -> BTreeMap<&'static str, u64> {
        let all = SOMETIMES.iter().map(|what| (*what, 0));
        all.chain(self.stats.sometimes.iter().map(|(what, count)| (*what, *count))).collect()
    }

    /// The count of each kind of fault, likewise.
    fn faults(&self) -> BTreeMap<&'static str, u64> {
        let all = KINDS.iter().map(|kind| (*kind, 0));
        all.chain(self.stats.faults.iter().map(|(kind, count)| (*kind, *count))).collect()
    }

    /// What never happened, though it should in some of many runs.
    #[must_use]
    pub fn never(&self) -> Vec<&'static str> {
        let all = self.faults().into_iter().chain(self.sometimes());
        all.filter(|(_, count)| *count == 0).map(|(what, _)| what).collect()
    }

    /// Formats the summary as JSON.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let failure = |report: &Report| {
            let failure = report.failure.as_ref();
            json!({
                "seed": report.seed,
                "check": failure.map(|failure| failure.check.name()),
                "failure": failure.map(|failure| failure.what.as_str()),
                "replay": report.command(),
            })
        };
        let Effort { operations, faults, failovers } = self.least.unwrap_or_default();
        let mean = |count: u64| count as f64 / self.seeds.max(1) as f64;
        let row = |(what, count): (&&'static str, &u64)| {
            let seeds = self.seen_in.get(what).copied().unwrap_or_default();
            ((*what).to_owned(), json!({ "count": count, "seeds": seeds }))
        };
        let table = |counts: &BTreeMap<&'static str, u64>| counts.iter().map(row).collect::<serde_json::Map<_, _>>();
        json!({
            "seeds": self.seeds,
            "operations": self.stats.ops,
            "simulated_hours": self.stats.simulated as f64 / 3.6e12,
            "messages": self.stats.messages,
            "slowest_operation_s": self.stats.slowest as f64 / 1e9,
            "mean": {
                "operations": mean(self.stats.ops),
                "faults": mean(self.stats.effort().faults),
                "failovers": mean(self.stats.failovers),
            },
            "least": { "operations": operations, "faults": faults, "failovers": failovers },
            "faults": table(&self.faults()),
            "sometimes": table(&self.sometimes()),
            "failures": self.failures.iter().map(failure).collect::<Vec<_>>(),
        })
    }

    /// Formats the summary as text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Effort { operations, faults, failovers } = self.least.unwrap_or_default();
        let mean = |count: u64| count as f64 / self.seeds.max(1) as f64;
        let mut lines = vec![
            format!(
                "{} seeds, {} operations, {:.1} simulated hours",
                self.seeds,
                self.stats.ops,
                self.stats.simulated as f64 / 3.6e12
            ),
            format!(
                "a seed has {:.0} operations, {:.1} faults and {:.1} failovers on average",
                mean(self.stats.ops),
                mean(self.stats.effort().faults),
                mean(self.stats.failovers)
            ),
            format!("minimum in any seed: operations {operations}, faults {faults}, failovers {failovers}"),
        ];
        let row = |(kind, count): (&&'static str, &u64)| {
            let seeds = self.seen_in.get(kind).copied().unwrap_or_default();
            format!("  {kind:<42} {count:>9} in {seeds} seeds")
        };
        lines.push("faults:".into());
        lines.extend(self.faults().iter().map(row));
        lines.push("sometimes:".into());
        lines.extend(self.sometimes().iter().map(row));
        lines.push(format!("slowest operation: {:.1} s", self.stats.slowest as f64 / 1e9));
        for report in &self.failures {
            let Some(what) = &report.failure else { continue };
            lines.push(format!("FAILED seed {}: {what}\n  replay: {}", report.seed, report.command()));
        }
        lines.push(format!("{} of {} seeds failed", self.failures.len(), self.seeds));
        lines.join("\n")
    }
}
