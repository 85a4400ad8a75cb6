//! The I/O threads, called lanes. A volume's client and its exporter run on the same lane, so a request needs no thread
//! switch between the kernel and the OSD sockets, and requests from one loop iteration are sent as a batch. Only ublk has its
//! own thread, to which the kernel binds its queue.
//!
//! A lane outlives its volumes, because a metadata connection that was opened on it may be shared by all volumes.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::process;

/// All lanes of a daemon.
pub(crate) struct Lanes(Vec<Arc<Lane>>);

/// A thread with a runtime of its own. Both end when this is dropped.
pub(crate) struct Lane {
    pub(crate) runtime: Handle,
    _alive: oneshot::Sender<()>,
}

impl Lanes {
    /// Starts `count` lanes, and at least one.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        (0..count.max(1)).map(|_| Lane::start().map(Arc::new)).collect::<io::Result<_>>().map(Self)
    }

    /// The lane with the fewest volumes. Each returned reference counts as one volume until it is dropped.
    pub(crate) fn least_loaded(&self) -> Arc<Lane> {
        self.0.iter().min_by_key(|lane| Arc::strong_count(lane)).expect("there is at least one").clone()
    }
}

impl Lane {
    fn start() -> io::Result<Self> {
        let (alive, dropped) = oneshot::channel();
        let (tell, told) = std::sync::mpsc::sync_channel(1);
        // Build the runtime on the new thread: if spawning fails, dropping a runtime here, inside another one, would panic.
        std::thread::Builder::new().name("lane".into()).spawn(move || {
            process::mark_io_thread();
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    drop(tell.send(Ok(runtime.handle().clone())));
                    let _ = runtime.block_on(dropped);
                }
                Err(error) => drop(tell.send(Err(error))),
            }
        })?;
        Ok(Self { runtime: told.recv().map_err(io::Error::other)??, _alive: alive })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn volumes_spread_over_threads_that_end_with_their_last_holder() {
        let thread = |lane: &Lane| lane.runtime.spawn(async { std::thread::current().id() });
        let lanes = Lanes::start(2).unwrap();
        let (first, second) = (lanes.least_loaded(), lanes.least_loaded());
        let left = thread(&second).await.unwrap();
        assert_ne!(thread(&first).await.unwrap(), left);
        drop(second);
        assert_eq!(thread(&lanes.least_loaded()).await.unwrap(), left);
        let endless = first.runtime.spawn(std::future::pending::<()>());
        drop((lanes, first));
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
