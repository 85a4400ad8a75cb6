//! Scripted scenarios from `stories/*.txt`, each run with several seeds. All of the simulation's checks apply, and client
//! latency must stay within the scenario's bound. This file also tests that runs are deterministic.
//!
//! A line that begins with `scenario` names a scenario. It is followed by bounds (`slowest`, `sometimes`), workload settings and
//! events. The settings are `quiet 8s` (only reads from then on), `log 8` (entries that a log keeps) and `groups none` (no
//! snapshots that quiesce clients). Each event has its offset from the start, and `+40ms*seed` shifts it further with every
//! seed. `when joins 1`, `when fills 1`, `when returns 1` and `when copied 1` wait for the next such event in the hot PG of
//! volume 1; `source` and `joiner` name the OSDs involved.

use crate::bus::{MS, Nanos, SECOND};
use crate::faults::{Direction, DiskFault, Fault, Peers, Pick, Step, Trigger};
use crate::plan::{Plan, START};
use crate::{Options, run, run_many, run_plan};

/// Number of seeds per scenario.
const SEEDS: u64 = 3;

#[derive(Debug, Default)]
struct Scenario {
    name: String,
    slowest: Option<Nanos>,
    sometimes: Vec<String>,
    quiet: Option<Nanos>,
    log: Option<usize>,
    no_groups: bool,
    events: Vec<String>,
}

fn parse(text: &str) -> Vec<Scenario> {
    let mut stories: Vec<Scenario> = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix("story ") {
            stories.push(Scenario { name: name.to_owned(), ..Scenario::default() });
            continue;
        }
        let scenario = stories.last_mut().expect("a story begins with its name");
        match line.split_once(' ') {
            Some(("slowest", bound)) => scenario.slowest = Some(time(bound, 0)),
            Some(("sometimes", what)) => scenario.sometimes.push(what.to_owned()),
            Some(("quiet", from)) => scenario.quiet = Some(START + time(from, 0)),
            Some(("log", entries)) => scenario.log = Some(entries.parse().expect("a number of log entries")),
            Some(("groups", "none")) => scenario.no_groups = true,
            _ => scenario.events.push(line.to_owned()),
        }
    }
    stories
}

/// `4s`, `250ms`, `4s+40ms*seed`.
fn time(text: &str, seed: u64) -> Nanos {
    let one = |text: &str| match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(ms), _) => ms.parse::<u64>().expect("a number of ms") * MS,
        (None, Some(s)) => s.parse::<u64>().expect("a number of s") * SECOND,
        (None, None) => panic!("`{text}` is not a time"),
    };
    text.split('+').map(|part| part.strip_suffix("*seed").map_or_else(|| one(part), |each| one(each) * seed)).sum()
}

/// The parser for one event line.
struct Words<'a> {
    line: &'a str,
    rest: std::iter::Peekable<std::str::SplitWhitespace<'a>>,
    seed: u64,
}

impl<'a> Words<'a> {
    fn word(&mut self) -> &'a str {
        self.rest.next().unwrap_or_else(|| panic!("`{}` ends early", self.line))
    }

    fn number<T: std::str::FromStr>(&mut self) -> T {
        self.word().parse().unwrap_or_else(|_| panic!("`{}`: expected a number", self.line))
    }

    fn time(&mut self) -> Nanos {
        time(self.word(), self.seed)
    }

    /// Whether this word comes next; takes it.
    fn has(&mut self, word: &str) -> bool {
        self.rest.next_if(|next| *next == word).is_some()
    }

    /// The time after this word, if it comes next.
    fn after(&mut self, word: &str) -> Option<Nanos> {
        self.has(word).then(|| self.time())
    }

    fn lasts(&mut self) -> Nanos {
        self.after("for").unwrap_or_else(|| panic!("`{}` does not say for how long", self.line))
    }

    fn osd(&mut self) -> Pick {
        match self.word() {
            "primary" => Pick::PrimaryOf(self.number()),
            "replica" => Pick::ReplicaOf(self.number()),
            "hot-primary" => Pick::HotPrimary(self.number()),
            "hot-replica" => Pick::HotReplica(self.number()),
            "hot-heir" => Pick::HotHeir(self.number()),
            "source" => Pick::Source,
            "joiner" => Pick::Joiner,
            "osd" => Pick::Index(self.number()),
            other => panic!("`{}`: `{other}` is not an OSD", self.line),
        }
    }

    fn direction(&mut self) -> Direction {
        if self.has("inbound") {
            Direction::Inbound
        } else if self.has("outbound") {
            Direction::Outbound
        } else {
            Direction::Both
        }
    }

    fn peers(&mut self) -> Peers {
        match self.word() {
            "osds" => Peers::Osds,
            "osd" => Peers::OneOsd(self.number()),
            "members" => Peers::Members,
            "clients" => Peers::Clients,
            "client" => Peers::OneClient(self.number()),
            "osds-and-members" => Peers::OsdsAndMembers,
            "everybody" => Peers::Everybody,
            other => panic!("`{}`: `{other}` is not a set of nodes", self.line),
        }
    }

    fn disk_fault(&mut self) -> DiskFault {
        match self.word() {
            "rot" => DiskFault::Rot(self.number()),
            "unreadable" => DiskFault::Unreadable(self.number()),
            "misdirected" => DiskFault::Misdirected,
            "dropped" => DiskFault::Dropped,
            "write-error" => DiskFault::WriteError,
            "sync-error" => DiskFault::SyncError,
            "full" => DiskFault::Full(self.time()),
            "crowded" => DiskFault::Crowded(self.time()),
            "garbled" => DiskFault::Garbled,
            "rotten-log" => DiskFault::RottenLog,
            "rolled-back" => DiskFault::RolledBack(self.time()),
            other => panic!("`{}`: `{other}` is not a disk fault", self.line),
        }
    }

    fn kill(&mut self, power: bool) -> Fault {
        let osd = self.osd();
        let exited = self.after("exited");
        let back = self.after("back").unwrap_or(5 * SECOND);
        Fault::Kill { osd, power, back, exited }
    }

    fn network_faults(&mut self) -> Fault {
        let mut number = |word: &str| if self.has(word) { self.number() } else { 0 };
        let (drop, twice) = (number("drop"), number("twice"));
        let reorder = self.has("reorder");
        let delay = if self.has("delay") { self.number() } else { 0 };
        let delay_max = self.after("up-to").unwrap_or(SECOND);
        Fault::Weather { drop, twice, reorder, delay, delay_max, lasts: self.lasts() }
    }

    fn fault(&mut self) -> Fault {
        match self.word() {
            "kill" => self.kill(false),
            "power-cut" => self.kill(true),
            "pause" if self.has("client") => Fault::PauseClient { client: self.number(), lasts: self.lasts() },
            "pause" if self.has("leader") => Fault::PauseMember { leader: true, member: 0, lasts: self.lasts() },
            "pause" => Fault::Pause { osd: self.osd(), lasts: self.lasts() },
            "kill-member" => {
                assert!(self.has("leader"), "`{}`: which member?", self.line);
                Fault::KillMember { leader: true, member: 0, at: Step::Now, back: self.after("back").unwrap_or(SECOND) }
            }
            "isolate" => {
                let osd = self.osd();
                let with = self.has("with").then(|| self.number());
                assert!(self.has("from"), "`{}`: from whom?", self.line);
                Fault::Isolate { osd, with, from: self.peers(), direction: self.direction(), lasts: self.lasts() }
            }
            "lag" => {
                let osd = self.osd();
                assert!(self.has("from"), "`{}`: from whom?", self.line);
                let (from, direction) = (self.peers(), self.direction());
                let delay = self.after("by").expect("a slow connection says by how much");
                Fault::Lag { osd, from, direction, delay, lasts: self.lasts() }
            }
            "when" => {
                let moment = match self.word() {
                    "joins" => Trigger::Joins,
                    "fills" => Trigger::Fills,
                    "returns" => Trigger::Returns,
                    "copied" => Trigger::Copied,
                    "joined" => Trigger::Joined,
                    other => panic!("`{}`: `{other}` is not a trigger", self.line),
                };
                let volume = self.number();
                Fault::When { moment, volume, then: Box::new(self.fault()) }
            }
            "slow" => {
                let osd = self.osd();
                let delay = self.after("by").expect("a slow disk says by how much");
                Fault::SlowDisk { osd, delay, lasts: self.lasts() }
            }
            "weather" => self.network_faults(),
            "give-up" => Fault::GiveUp { osd: self.osd() },
            "refuse" => Fault::Refuse { osd: self.osd() },
            "renew" => Fault::Renew { client: self.number() },
            "steal" => Fault::Steal { volume: self.number(), shared: self.has("shared") },
            "lose" => Fault::Lose { osd: self.osd() },
            "split" => Fault::Split,
            "blackout" => Fault::Blackout { back: self.after("back").unwrap_or(SECOND) },
            "ill" => Fault::Disk { osd: self.osd(), what: self.disk_fault() },
            "swap" => Fault::Swap { one: self.number(), other: self.number() },
            "drift" => Fault::Drift { osd: self.osd(), rate: self.number() },
            "jump" => Fault::Jump { osd: self.osd(), seconds: self.number() },
            other => panic!("`{}`: unknown event `{other}`", self.line),
        }
    }
}

fn plan(scenario: &Scenario, seed: u64) -> Plan {
    let event = |line: &String| {
        let mut words = Words { line, rest: line.split_whitespace().peekable(), seed };
        let at = words.time();
        let fault = words.fault();
        assert_eq!(words.rest.next(), None, "`{line}` has trailing words");
        (at, fault)
    };
    scenario.events.iter().map(event).collect()
}

/// Runs every scenario of a file, each with several seeds.
fn run_scenarios(text: &str) {
    let mut wrong = Vec::new();
    for scenario in parse(text) {
        let reports = (1..=SEEDS).map(|seed| {
            let writes_until = Some(scenario.quiet.unwrap_or(Nanos::MAX));
            let (log_entries, groups) = (scenario.log, !scenario.no_groups);
            let options = Options { safety: 16 * SECOND, writes_until, log_entries, groups, ..Options::default() };
            run_plan(seed, options, Some(plan(&scenario, seed)))
        });
        let reports = reports.collect::<Vec<_>>();
        let name = &scenario.name;
        for report in &reports {
            let (seed, stats) = (report.seed, &report.stats);
            if let Some(failure) = &report.failure {
                wrong.push(format!("{name}, seed {seed}: {failure}"));
            } else if stats.ops < 300 {
                wrong.push(format!(
                    "{name}, seed {seed}: the clients made too little progress: {} operations",
                    stats.ops
                ));
            }
        }
        let slowest = reports.iter().map(|report| (report.stats.slowest, report.seed)).max().unwrap_or_default();
        if scenario.slowest.is_some_and(|bound| slowest.0 > bound) {
            wrong.push(format!("{name}, seed {}: an operation took {} ms", slowest.1, slowest.0 / MS));
        }
        for what in &scenario.sometimes {
            if !reports.iter().any(|report| report.stats.sometimes.contains_key(what.as_str())) {
                wrong.push(format!("{name}: never `{what}`"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn failover() {
    run_scenarios(include_str!("../stories/failover.txt"));
}

#[test]
fn leases() {
    run_scenarios(include_str!("../stories/leases.txt"));
}

#[test]
fn recovery() {
    run_scenarios(include_str!("../stories/recovery.txt"));
}

#[test]
fn fencing() {
    run_scenarios(include_str!("../stories/fencing.txt"));
}

#[test]
fn disks() {
    run_scenarios(include_str!("../stories/disks.txt"));
}

#[test]
fn bugs_that_others_had() {
    run_scenarios(include_str!("../stories/named.txt"));
}

#[test]
fn equal_seeds_give_equal_runs() {
    for seed in 40..44 {
        let (one, other) = (run(seed, Options::default()), run(seed, Options::default()));
        assert_eq!(one, other);
    }
    assert_ne!(run(40, Options::default()).trace, run(41, Options::default()).trace);
}

#[test]
fn some_seeds_on_the_store_and_on_its_model() {
    let summary = run_many(1, 30, &Options::default(), |_, _| ());
    assert!(summary.failures.is_empty(), "{}", summary.to_text());
    assert!(summary.is_enough(), "{}", summary.to_text());
    let summary = run_many(1, 20, &Options { model: true, ..Options::default() }, |_, _| ());
    assert!(summary.failures.is_empty(), "{}", summary.to_text());
}

#[test]
fn a_sync_error_waits_for_a_member_that_dies_before_it() {
    let kill = |at| (SECOND, Fault::KillMember { leader: false, member: 0, at, back: SECOND });
    let report = run_plan(1, Options::default(), Some(vec![kill(Step::Sync), kill(Step::Now)]));
    assert_eq!(report.failure, None);
    assert!(report.stats.sometimes.contains_key("a metadata member stops because its disk failed"));
}

#[test]
fn a_damaged_group_that_was_filled_anew_is_whole_at_the_next_start() {
    for seed in 1..=SEEDS {
        let garbled = Fault::Disk { osd: Pick::HotPrimary(0), what: DiskFault::Garbled };
        let plan = vec![(6 * SECOND, garbled), (16 * SECOND, Fault::Blackout { back: SECOND })];
        let report = run_plan(seed, Options::default(), Some(plan));
        assert_eq!(report.failure, None, "seed {seed}");
        assert_eq!(report.stats.sometimes.get("a damaged group is filled anew"), Some(&1), "seed {seed}");
    }
}
