//! Blocks the driver's thread on a future without an async runtime, whose timer wheel would wake it twice per deadline.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Instant;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

thread_local! {
    static WAKER: Waker = Arc::new(Unpark(std::thread::current())).into();
}

/// Blocks on a future that needs no runtime. `None`: the deadline passed. A ready future wins even after the deadline.
pub(crate) fn until<T>(deadline: Instant, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = WAKER.with(|waker| future.as_mut().poll(&mut Context::from_waker(waker))) {
            return Some(output);
        }
        std::thread::park_timeout(deadline.checked_duration_since(Instant::now())?);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn it_ends_with_the_future_or_the_deadline_and_not_with_a_stray_wake_up() {
        let (tell, mut told) = tokio::sync::oneshot::channel();
        let soon = Instant::now() + Duration::from_millis(20);
        std::thread::current().unpark();
        assert_eq!(until(soon, &mut told), None);
        assert!(Instant::now() >= soon);
        assert_eq!(until(soon, async { 1 }), Some(1));
        let late = soon + Duration::from_secs(60);
        // Told only once it has been found waiting: nothing but a wake-up ends that in time.
        let both = async { tokio::join!(biased; told, async { std::thread::spawn(move || tell.send(2)) }).0 };
        assert_eq!(until(late, both), Some(Ok(2)));
        assert!(Instant::now() < late);
    }
}
