//! Measurements against their targets. A time over its target is reported as such, but machines are noisy, so it fails
//! a run only beyond ten times the target.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};

/// A measurement fails a run beyond this many times its target.
const TOLERANCE: f64 = 10.0;

/// How a measurement compares with a target that is an upper limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// At or below the target.
    Met,
    /// Above the target, and within the tolerance.
    Over,
    /// Beyond the tolerance: the run fails.
    Failed,
}

impl Verdict {
    /// Compares two numbers of the same unit.
    #[must_use]
    pub fn of(measured: f64, target: f64) -> Self {
        if measured <= target {
            Self::Met
        } else if measured <= target * TOLERANCE {
            Self::Over
        } else {
            Self::Failed
        }
    }

    /// Compares two times.
    #[must_use]
    pub fn of_time(took: Duration, target: Duration) -> Self {
        Self::of(took.as_secs_f64(), target.as_secs_f64())
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Met => "ok",
            Self::Over => "OVER TARGET",
            Self::Failed => "FAILED",
        })
    }
}

/// Prints a time with its target and its verdict.
///
/// # Errors
/// Beyond ten times the target.
pub fn against_target(what: &str, took: Duration, target: Duration) -> Result<()> {
    let verdict = Verdict::of_time(took, target);
    println!("figure: {what}: {took:.1?} (target {target:?}, {verdict})");
    ensure!(verdict != Verdict::Failed, "{what}: {took:.1?}, more than {TOLERANCE} times the target of {target:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_over_its_target_fails_only_beyond_the_tolerance() {
        let (ms, target) = (Duration::from_millis, Duration::from_millis(500));
        let verdicts = [500, 501, 5000, 5001].map(|took| Verdict::of_time(ms(took), target));
        assert_eq!(verdicts, [Verdict::Met, Verdict::Over, Verdict::Over, Verdict::Failed]);
        assert!(against_target("stall", ms(5000), target).is_ok());
        assert!(against_target("stall", ms(5001), target).is_err());
    }
}
