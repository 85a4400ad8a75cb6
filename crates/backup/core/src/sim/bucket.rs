//! The simulated bucket and lease. A request waits in a queue until the simulation delivers, delays or loses it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use cairn_cipher::DataKey;
use cairn_proto::meta::KeyEnvelope;
use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{BoxFuture, ready};
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};

use crate::environment::{Environment, Lease, Object, Request};
use crate::{Error, Generation};

/// What requests act on.
#[derive(Clone, Default)]
pub(super) struct Store {
    pub(super) objects: BTreeMap<String, (Bytes, u64)>,
    pub(super) now_s: u64,
    /// Of the latest lease.
    pub(super) term: u64,
    pub(super) pack_bytes_put: usize,
}

/// A request in flight. Dropping `answer` fails it for its sender, which says nothing about whether `effect` will happen.
pub(super) struct Pending {
    pub(super) sender: u64,
    pub(super) effect: Box<dyn FnOnce(&mut Store) + Send>,
    pub(super) answer: Option<oneshot::Sender<()>>,
}

pub(super) struct Network {
    pub(super) store: Store,
    pub(super) pending: Vec<Pending>,
    pub(super) random: SmallRng,
}

/// One process. Sender 0 is answered at once.
#[derive(Clone)]
pub(super) struct Process {
    pub(super) network: Arc<Mutex<Network>>,
    /// Also the term of its lease.
    pub(super) sender: u64,
    counter: Arc<AtomicU64>,
}

impl Process {
    pub(super) fn on(store: Store, seed: u64) -> Self {
        let network = Network { store, pending: Vec::new(), random: SmallRng::seed_from_u64(seed) };
        Self { network: Arc::new(Mutex::new(network)), sender: 0, counter: Arc::default() }
    }

    pub(super) fn another(&self, sender: u64) -> Self {
        Self { network: Arc::clone(&self.network), sender, counter: Arc::default() }
    }

    pub(super) fn network(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap()
    }

    pub(super) fn environment(&self) -> Arc<dyn Environment> {
        Arc::new(self.clone())
    }

    fn send<T: Send + 'static>(&self, effect: impl FnOnce(&mut Store) -> T + Send + 'static) -> Request<T> {
        let mut network = self.network();
        if self.sender == 0 {
            return ready(Ok(effect(&mut network.store))).boxed();
        }
        let ((done, result), (answer, answered)) = (oneshot::channel(), oneshot::channel());
        let effect = Box::new(move |store: &mut Store| drop(done.send(effect(store))));
        network.pending.push(Pending { sender: self.sender, effect, answer: Some(answer) });
        async move {
            answered.await.map_err(|_| Error::Unavailable("timed out".into()))?;
            Ok(result.await.unwrap())
        }
        .boxed()
    }
}

impl Environment for Process {
    fn put(&self, path: String, data: Bytes) -> Request<()> {
        self.send(move |store| {
            store.pack_bytes_put += if path.starts_with("packs/") { data.len() } else { 0 };
            assert!(store.objects.insert(path, (data, store.now_s)).is_none(), "an object is written once");
        })
    }

    fn get(&self, path: String, range: Option<Range<u64>>) -> Request<Option<Bytes>> {
        self.send(move |store| {
            let (data, range) = (&store.objects.get(&path)?.0, range.unwrap_or(0..u64::MAX));
            Some(data.slice(data.len().min(range.start as usize)..data.len().min(range.end as usize)))
        })
    }

    fn list(&self, directory: String) -> Request<Vec<Object>> {
        self.send(move |store| {
            let inside = store.objects.iter().filter(|(path, _)| path.starts_with(&format!("{directory}/")));
            inside
                .map(|(path, (data, at_s))| Object { path: path.clone(), size: data.len() as u64, modified_s: *at_s })
                .collect()
        })
    }

    fn delete(&self, path: String) -> Request<()> {
        self.send(move |store| drop(store.objects.remove(&path)))
    }

    fn wrap(&self, key: DataKey) -> Request<KeyEnvelope> {
        ready(Ok(KeyEnvelope { wrapped: key.expose().to_vec().into(), ..KeyEnvelope::default() })).boxed()
    }

    fn unwrap(&self, envelope: KeyEnvelope) -> Request<DataKey> {
        ready(DataKey::from_bytes(&envelope.wrapped).ok_or(Error::Key("wrong key".into()))).boxed()
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.network().random.fill_bytes(bytes);
    }

    fn now_s(&self) -> u64 {
        self.network().store.now_s
    }
}

impl Lease for Process {
    fn next_generation(&self) -> Generation {
        Generation { term: self.sender, counter: self.counter.fetch_add(1, Ordering::Relaxed) }
    }

    fn confirm(&self) -> BoxFuture<'_, Result<(), Error>> {
        let term = self.sender;
        let is_held = self.send(move |store| store.term == term);
        async move { is_held.await?.then_some(()).ok_or(Error::Unavailable("the lease is lost".into())) }.boxed()
    }
}
