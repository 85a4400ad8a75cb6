//! A cached value that is read again on demand. However many viewers ask, one read runs at a time, with a pause after it.

use std::sync::Arc;
use std::time::Duration;

use cairn_identity::now_s;
use tokio::sync::watch;
use tokio::time::Instant;

/// The pause after a read is at least this multiple of its duration, so that a large cluster is asked less often.
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// A value that has been due for this long was not being looked at. Requests then wait for the new one.
const OVERDUE: Duration = Duration::from_secs(10);
/// A value of this age is stale even before a read has failed.
const STALE_S: u64 = 60;

/// The last value that was read, and the error of any later read.
pub(crate) struct Reading<T> {
    pub(crate) value: Option<Arc<T>>,
    /// Unix time of `value`.
    pub(crate) at_s: u64,
    pub(crate) error: Option<String>,
}

impl<T> Reading<T> {
    /// Whether the value must not be presented as current.
    pub(crate) fn is_stale(&self) -> bool {
        self.error.is_some() || now_s().saturating_sub(self.at_s) > STALE_S
    }
}

struct State<T> {
    reading: Reading<T>,
    /// When the next read may start; `None` while one runs.
    due: Option<Instant>,
    /// Until then, requests wait for the running read.
    wait_until: Instant,
}

pub(crate) struct Feed<T> {
    interval: Duration,
    wait: Duration,
    state: watch::Sender<State<T>>,
}

impl<T: Send + Sync + 'static> Feed<T> {
    /// `interval` is the shortest pause between reads. `wait` is how long requests wait if there is no recent value.
    pub(crate) fn new(interval: Duration, wait: Duration) -> Self {
        let (reading, now) = (Reading { value: None, at_s: 0, error: None }, Instant::now());
        Self { interval, wait, state: watch::Sender::new(State { reading, due: Some(now), wait_until: now }) }
    }

    /// The cached value. If a read is due, starts `read` with the previous value.
    pub(crate) async fn get<F>(&self, read: impl FnOnce(Option<Arc<T>>) -> F) -> Reading<T>
    where
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let now = Instant::now();
        let is_due = self.state.send_if_modified(|state| {
            let Some(due) = state.due.take_if(|due| *due <= now) else { return false };
            let is_missing = state.reading.value.is_none() && state.reading.error.is_none();
            state.wait_until = if is_missing || now > due + OVERDUE { now + self.wait } else { now };
            true
        });
        if is_due {
            let previous = self.state.borrow().reading.value.clone();
            tokio::spawn(store(tokio::spawn(read(previous)), self.state.clone(), self.interval));
        }
        let (wait_until, mut changes) = (self.state.borrow().wait_until, self.state.subscribe());
        if wait_until > now {
            let _ = tokio::time::timeout_at(wait_until, changes.wait_for(|state| state.due.is_some())).await;
        }
        let state = self.state.borrow();
        Reading { value: state.reading.value.clone(), at_s: state.reading.at_s, error: state.reading.error.clone() }
    }
}

/// The read is a task of its own, so that even its panic ends as an error.
async fn store<T>(
    read: tokio::task::JoinHandle<Result<T, String>>,
    state: watch::Sender<State<T>>,
    interval: Duration,
) {
    let began = Instant::now();
    let result = read.await.unwrap_or_else(|panic| Err(panic.to_string()));
    state.send_modify(|state| {
        let pause = match result {
            Ok(value) => {
                state.reading = Reading { value: Some(Arc::new(value)), at_s: now_s(), error: None };
                (began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE).max(interval)
            }
            Err(error) => {
                state.reading.error = Some(error);
                interval
            }
        };
        state.due = Some(Instant::now() + pause);
    });
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn make_due<T>(feed: &Feed<T>, since: Duration) {
        feed.state.send_modify(|state| state.due = Some(Instant::now() - since));
    }

    #[tokio::test]
    async fn viewers_share_one_read() {
        let (feed, reads) = (Feed::new(HOUR, HOUR), AtomicU32::new(0));
        let view = || feed.get(|_| ready(Ok(reads.fetch_add(1, Ordering::Relaxed))));
        let mut readings = futures::future::join_all((0..50).map(|_| view())).await;
        readings.push(view().await);
        assert!(readings.iter().all(|reading| reading.value.as_deref() == Some(&0) && !reading.is_stale()));
        assert_eq!(reads.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_failed_read_keeps_the_last_value_until_one_succeeds() {
        let feed = Feed::new(HOUR, HOUR);
        feed.get(|_| ready(Ok(1))).await;
        make_due(&feed, OVERDUE * 2);
        let failed = feed.get(|_| ready(Err("no quorum".to_owned()))).await;
        assert_eq!(
            (failed.value.as_deref(), failed.error.as_deref(), failed.is_stale()),
            (Some(&1), Some("no quorum"), true)
        );
        make_due(&feed, OVERDUE * 2);
        let again = feed.get(|previous| ready(Ok(*previous.unwrap() + 1))).await;
        assert_eq!((again.value.as_deref(), again.is_stale()), (Some(&2), false));
    }

    #[tokio::test]
    async fn a_hung_read_does_not_hang_a_page() {
        let feed = Feed::new(HOUR, HOUR);
        feed.get(|_| ready(Ok(1))).await;
        make_due(&feed, Duration::ZERO);
        assert_eq!(feed.get(|_| pending()).await.value.as_deref(), Some(&1));
        let empty = Feed::<u32>::new(HOUR, Duration::from_millis(1)).get(|_| pending()).await;
        assert!(empty.value.is_none() && empty.is_stale());
    }
}
