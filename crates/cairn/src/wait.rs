//! Waits for a condition. A timeout says what was last seen.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::failure::{Code, Failure};

/// How long each wait may take.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How far the last probe may overrun the timeout. A call to the metadata service gives up after 10 s.
const PROBE_GRACE: Duration = Duration::from_secs(12);
/// Between two probes.
pub(crate) const POLL: Duration = Duration::from_millis(20);

/// What a probe saw instead of the condition.
pub(crate) struct Seen(String);

impl<T: std::fmt::Display> From<T> for Seen {
    fn from(seen: T) -> Self {
        Self(seen.to_string())
    }
}

/// Fails a probe unless `condition` holds.
pub(crate) fn require<T: std::fmt::Display>(condition: bool, seen: impl FnOnce() -> T) -> Result<(), Seen> {
    if condition { Ok(()) } else { Err(seen().into()) }
}

/// Probes until it succeeds, for at most 60 s.
pub(crate) async fn wait<T>(what: &str, probe: impl AsyncFnMut() -> Result<T, Seen>) -> Result<T, Failure> {
    wait_at_most(TIMEOUT, what, probe).await
}

async fn wait_at_most<T>(
    limit: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, Seen>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + limit;
    loop {
        let Seen(seen) = match timeout_at(deadline + PROBE_GRACE, probe()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(seen)) => seen,
            Err(_) => "a request that was never answered".into(),
        };
        if Instant::now() >= deadline {
            let message = format!("waited {} s for {what}; last seen: {seen}", limit.as_secs());
            return Err(Failure::new(Code::Failed, message));
        }
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timeout_says_what_was_last_seen() {
        let failure = wait_at_most(Duration::ZERO, "a leader", async || require(false, || "term 3")).await.unwrap_err();
        assert_eq!(failure.message, "waited 0 s for a leader; last seen: term 3");
    }
}
