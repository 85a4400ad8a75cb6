//! What the repository needs from outside: a bucket, a key provider, threads, a clock, randomness, and a lease.

use std::ops::Range;

use bytes::Bytes;
use cairn_cipher::DataKey;
use cairn_proto::meta::KeyEnvelope;
use futures::future::BoxFuture;

use crate::{Error, Generation};

/// A request that is under way whether or not its future is polled. After an error it may still take effect, at any time.
pub type Request<T> = BoxFuture<'static, Result<T, Error>>;

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Relative to the target.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// When it was written, in seconds since 1970.
    pub modified_s: u64,
}

/// One target. A PUT is atomic, and every later GET and listing sees it once it has succeeded. No request is conditional.
pub trait Environment: Send + Sync {
    /// Stores an object.
    fn put(&self, path: String, data: Bytes) -> Request<()>;
    /// An object or a range of it; `None` if it does not exist. A range beyond its end gives fewer bytes.
    fn get(&self, path: String, range: Option<Range<u64>>) -> Request<Option<Bytes>>;
    /// Every object below a directory.
    fn list(&self, directory: String) -> Request<Vec<Object>>;
    /// Deletes an object, if it exists.
    fn delete(&self, path: String) -> Request<()>;
    /// Wraps a family's key with the current wrapping key.
    fn wrap(&self, key: DataKey) -> Request<KeyEnvelope>;
    /// The key in an envelope.
    fn unwrap(&self, envelope: KeyEnvelope) -> Request<DataKey>;
    /// Runs work that takes the processor, usually on another thread.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>);
    /// Fills the buffer with random bytes that are fit for keys.
    fn fill_random(&self, bytes: &mut [u8]);
    /// Seconds since 1970. It decides only how long unused packs stay.
    fn now_s(&self) -> u64;
}

/// The right to change a target. Within one lease, only one procedure at a time may change a family.
pub trait Lease: Send + Sync {
    /// A generation above all that this lease and the earlier ones have given out.
    fn next_generation(&self) -> Generation;
    /// Succeeds only if no later lease had been granted when it was called.
    fn confirm(&self) -> BoxFuture<'_, Result<(), Error>>;
}

/// Runs `work` with [`Environment::spawn`].
pub(crate) async fn compute<T: Send + 'static>(
    environment: &dyn Environment,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let (done, result) = futures::channel::oneshot::channel();
    environment.spawn(Box::new(move || drop(done.send(work()))));
    result.await.map_err(|_| Error::Unavailable("a background task ended without a result".to_owned()))
}
