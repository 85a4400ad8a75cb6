//! A seeded mutation fuzzer that runs inside ordinary tests. `docs/design/fuzzing.md` describes it.
//!
//! A test named `fuzz::NAME` builds a [`Target`] from valid inputs and runs it. By default that is a short run with a
//! fixed seed. `cargo xtask fuzz` selects a long run or a replay through the `CAIRN_FUZZ_*` environment variables.

mod bytes;
mod json;
mod memory;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// Mutated inputs are cut at this length, in bytes.
const MAX_INPUT: usize = 64 << 10;
/// Accepted inputs kept for further mutation, besides the seeds.
const MAX_ACCEPTED: usize = 512;
/// Rejected inputs kept for further mutation: one for each class of error.
const MAX_REJECTED: usize = 256;
/// Bytes of a failing input that a short run prints.
const MAX_PRINTED: usize = 2048;

/// Whether the decoder accepted an input. The error is its message.
pub type Verdict = Result<(), String>;

/// Converts a decoder's error for a [`Verdict`].
pub fn rejected(error: impl Display) -> String {
    error.to_string()
}

/// The input as text, for decoders that take a `&str`.
///
/// # Errors
/// If it is not UTF-8.
pub fn text(input: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(input).map_err(|_| "not UTF-8".to_owned())
}

/// One decoder's inputs and limits.
pub struct Target {
    name: &'static str,
    seeds: Vec<Vec<u8>>,
    words: &'static [&'static str],
    repair: fn(&mut Vec<u8>),
    json: bool,
    short_runs: u64,
    memory: (usize, usize),
}

enum Mode {
    Short,
    /// Each input is written to `current` before it runs, so that it also survives an abort or a hang.
    Long {
        seed: u64,
        duration: Duration,
        current: PathBuf,
    },
    Replay(PathBuf),
}

impl Mode {
    fn from_environment() -> Self {
        let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a whole number"));
        if let Some(path) = std::env::var_os("CAIRN_FUZZ_REPLAY") {
            return Self::Replay(path.into());
        }
        match (number("CAIRN_FUZZ_SECONDS"), std::env::var_os("CAIRN_FUZZ_CURRENT")) {
            (Some(seconds), Some(current)) => Self::Long {
                seed: number("CAIRN_FUZZ_SEED").unwrap_or(0),
                duration: Duration::from_secs(seconds),
                current: current.into(),
            },
            _ => Self::Short,
        }
    }
}

impl Target {
    /// `name` is the name of the test function. The decoder must accept every seed after the repair.
    pub fn new(name: &'static str, seeds: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Self {
        let seeds = seeds.into_iter().map(Into::into).collect();
        Self { name, seeds, words: &[], repair: |_| {}, json: false, short_runs: 5000, memory: (64 << 10, 32) }
    }

    /// Keywords of the format, which mutations insert.
    #[must_use]
    pub fn words(self, words: &'static [&'static str]) -> Self {
        Self { words, ..self }
    }

    /// Corrects checksums and outer lengths after a mutation. One input in 16 stays unrepaired.
    #[must_use]
    pub fn repair(self, repair: fn(&mut Vec<u8>)) -> Self {
        Self { repair, ..self }
    }

    /// Inputs are JSON: most mutations change the tree and keep the syntax valid.
    #[must_use]
    pub fn json(self) -> Self {
        Self { json: true, ..self }
    }

    /// Mutated inputs in the short run. Default: 5000.
    #[must_use]
    pub fn short_runs(self, short_runs: u64) -> Self {
        Self { short_runs, ..self }
    }

    /// Peak heap use allowed for one input, the check's own included: `base` bytes plus `per_byte` times the length of
    /// the input. Default: 64 KiB and 32.
    #[must_use]
    pub fn memory(self, base: usize, per_byte: usize) -> Self {
        Self { memory: (base, per_byte), ..self }
    }

    /// Runs `check` on the seeds and on mutations of them.
    ///
    /// # Panics
    /// If `check` panics, exceeds the memory limit or rejects a seed, or if it treats all mutations alike.
    pub fn run(self, check: impl Fn(&[u8]) -> Verdict) {
        self.run_in(&Mode::from_environment(), &check);
    }

    fn run_in(mut self, mode: &Mode, check: &dyn Fn(&[u8]) -> Verdict) {
        // Not measured: these calls also initialise the decoder's static tables.
        for seed in &mut self.seeds {
            (self.repair)(seed);
            if let Err(error) = check(seed) {
                panic!("{} rejects its seed {}: {error}", self.name, printable(seed));
            }
        }
        match mode {
            Mode::Short => self.search(0, check, |runs, _| runs < self.short_runs),
            Mode::Long { seed, duration, current } => {
                let file = File::create(current).expect("cannot create the file for the current input");
                let deadline = Instant::now() + *duration;
                self.search(*seed, check, |runs, input| {
                    file.write_all_at(input, 0).expect("cannot write the current input");
                    file.set_len(input.len() as u64).expect("cannot write the current input");
                    runs < self.short_runs || Instant::now() < deadline
                });
            }
            Mode::Replay(path) => {
                let input = std::fs::read(path).expect("cannot read the input to replay");
                println!("fuzz {}: {:?}", self.name, self.execute(&input, check));
            }
        }
    }

    /// `proceed` gets the number of inputs run so far and the next input.
    fn search(&self, seed: u64, check: &dyn Fn(&[u8]) -> Verdict, proceed: impl Fn(u64, &[u8]) -> bool) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut corpus = Corpus::default();
        let (mut runs, mut accepted) = (0, 0);
        loop {
            let input = self.generate(&corpus, &mut rng);
            if !proceed(runs, &input) {
                break;
            }
            let Ok(verdict) = catch_unwind(AssertUnwindSafe(|| self.execute(&input, check))) else {
                let name = self.name;
                panic!("input {runs} failed: {}\nto save it: cargo xtask fuzz {name} --seed {seed}", printable(&input));
            };
            runs += 1;
            accepted += u64::from(verdict.is_ok());
            corpus.offer(input, verdict, &mut rng);
        }
        println!("fuzz {}: {runs} inputs, {accepted} accepted, {} kinds of rejection", self.name, corpus.errors.len());
        assert!(accepted * 100 >= runs, "under 1 % of the inputs were accepted; correct the seeds or the repair");
        assert!(accepted < runs, "no input was rejected; the check does not reach the decoder");
    }

    fn generate(&self, corpus: &Corpus, rng: &mut SmallRng) -> Vec<u8> {
        let pick = |rng: &mut SmallRng| {
            let pool = match rng.random_range(0..8) {
                0 => &corpus.rejected,
                1..=4 => &corpus.accepted,
                _ => &self.seeds,
            };
            pool.choose(rng).or_else(|| self.seeds.choose(rng)).expect("a target has seeds")
        };
        let mut input = pick(rng).clone();
        for _ in 0..[1, 1, 1, 2, 2, 4][rng.random_range(0..6)] {
            let donor = pick(rng);
            if !(self.json && rng.random_ratio(15, 16) && json::mutate(&mut input, donor, self.words, rng)) {
                bytes::mutate(&mut input, donor, self.words, rng);
            }
            input.truncate(MAX_INPUT);
        }
        if rng.random_ratio(15, 16) {
            (self.repair)(&mut input);
        }
        input
    }

    fn execute(&self, input: &[u8], check: &dyn Fn(&[u8]) -> Verdict) -> Verdict {
        let (verdict, peak) = memory::measure(|| check(input));
        let allowed = self.memory.0 + self.memory.1 * input.len();
        assert!(peak <= allowed, "{} bytes of input used {peak} bytes of heap; {allowed} are allowed", input.len());
        verdict
    }
}

/// Mutated inputs that are kept for further mutation.
#[derive(Default)]
struct Corpus {
    accepted: Vec<Vec<u8>>,
    rejected: Vec<Vec<u8>>,
    errors: BTreeSet<String>,
}

impl Corpus {
    fn offer(&mut self, input: Vec<u8>, verdict: Verdict, rng: &mut SmallRng) {
        match verdict {
            Ok(()) if self.accepted.len() < MAX_ACCEPTED => self.accepted.push(input),
            Ok(()) => self.accepted[rng.random_range(0..MAX_ACCEPTED)] = input,
            Err(error) => {
                if self.rejected.len() < MAX_REJECTED && self.errors.insert(error_class(&error)) {
                    self.rejected.push(input);
                }
            }
        }
    }
}

/// The first words of a message, without numbers and up to any quoted input. A class stands for a code path.
fn error_class(message: &str) -> String {
    let fixed = message.split(['"', '`', '\'', '[']).next().unwrap_or_default().split_whitespace();
    fixed.filter(|word| !word.contains(|c: char| c.is_ascii_digit())).take(12).collect()
}

fn printable(input: &[u8]) -> String {
    format!("({} bytes) b\"{}\"", input.len(), input[..input.len().min(MAX_PRINTED)].escape_ascii())
}

#[cfg(test)]
mod tests;
