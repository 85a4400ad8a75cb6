//! The cache that all viewers share. Each part is read only while a page needs it.

pub(crate) mod activity;
pub(crate) mod cluster;
pub(crate) mod feed;
pub(crate) mod forecast;
pub(crate) mod volumes;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_explain::Chain;
use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta::Volume;
use futures::{FutureExt, TryFutureExt};
use tokio::sync::Semaphore;

use self::activity::Monitor;
use self::cluster::{Cluster, Movement, Probe};
use self::feed::{Feed, Reading};
use self::forecast::Growth;
use self::volumes::{Catalog, Detail};
use crate::{Host, lock};

const INTERVAL: Duration = Duration::from_secs(5);
/// For the list of volumes and for explain chains, which cost many calls.
const LONG_INTERVAL: Duration = Duration::from_secs(15);
/// How long a page waits for data without which it is empty.
const WAIT: Duration = Duration::from_secs(2);
/// How long it waits for data that a refresh can add.
const SHORT_WAIT: Duration = Duration::from_millis(100);
/// The details of this many volumes are cached.
const MAX_OPEN_VOLUMES: usize = 32;
/// Further explain chains fail at once, and are tried again later.
const MAX_EXPLAINS: usize = 4;

struct OpenVolume {
    id: u64,
    detail: Feed<Option<Detail>>,
    chain: Feed<Chain>,
}

pub(crate) struct Data {
    client: MetaClient,
    /// One client for each member.
    members: Vec<MetaClient>,
    host: Arc<dyn Host>,
    growth: Arc<Mutex<Growth>>,
    cluster: Feed<Cluster>,
    probe: Feed<Probe>,
    catalog: Feed<Catalog>,
    movement: Feed<Movement>,
    /// The most recently shown last.
    open: Mutex<VecDeque<Arc<OpenVolume>>>,
    explains: Arc<Semaphore>,
    pub(crate) activity: Monitor,
}

fn message(error: MetaError) -> String {
    error.to_string()
}

impl Data {
    pub(crate) fn new(client: MetaClient, members: &[String], host: Arc<dyn Host>) -> Result<Self, MetaError> {
        let members = members.iter().map(|member| MetaClient::with_credentials(&[member], client.credentials()));
        Ok(Self {
            members: members.collect::<Result<_, _>>()?,
            client,
            host,
            growth: Arc::default(),
            cluster: Feed::new(INTERVAL, WAIT),
            probe: Feed::new(INTERVAL, SHORT_WAIT),
            catalog: Feed::new(LONG_INTERVAL, WAIT),
            movement: Feed::new(INTERVAL, WAIT),
            open: Mutex::default(),
            explains: Arc::new(Semaphore::new(MAX_EXPLAINS)),
            activity: Monitor::default(),
        })
    }

    /// Samples live I/O whenever a page wants it.
    pub(crate) async fn sample(&self) -> Infallible {
        self.activity.run(self.client.clone()).await
    }

    pub(crate) async fn cluster(&self) -> Reading<Cluster> {
        let read =
            |_| Cluster::read(self.client.clone(), Arc::clone(&self.host), Arc::clone(&self.growth)).map_err(message);
        self.cluster.get(read).await
    }

    pub(crate) async fn probe(&self) -> Reading<Probe> {
        self.probe.get(|_| Probe::read(self.members.clone()).map(Ok)).await
    }

    pub(crate) async fn catalog(&self) -> Reading<Catalog> {
        self.catalog.get(|_| Catalog::read(self.client.clone()).map_err(message)).await
    }

    pub(crate) async fn movement(&self) -> Reading<Movement> {
        self.movement.get(|previous| Movement::read(self.client.clone(), previous).map_err(message)).await
    }

    pub(crate) async fn volume(&self, id: u64) -> Reading<Option<Detail>> {
        let open = self.open(id);
        open.detail.get(|_| Detail::read(self.client.clone(), id).map_err(message)).await
    }

    pub(crate) async fn chain(&self, volume: &Volume) -> Reading<Chain> {
        let read = |_| {
            let (host, volume, explains) = (Arc::clone(&self.host), volume.clone(), Arc::clone(&self.explains));
            async move {
                let Ok(_permit) = explains.try_acquire_owned() else {
                    return Err("too many volumes are being diagnosed at once; it is tried again shortly".to_owned());
                };
                host.explain(volume).await
            }
        };
        let open = self.open(volume.id);
        open.chain.get(read).await
    }

    fn open(&self, id: u64) -> Arc<OpenVolume> {
        let mut open = lock(&self.open);
        let known = open.iter().position(|volume| volume.id == id).and_then(|at| open.remove(at));
        let new = || OpenVolume { id, detail: Feed::new(INTERVAL, WAIT), chain: Feed::new(LONG_INTERVAL, SHORT_WAIT) };
        let volume = known.unwrap_or_else(|| Arc::new(new()));
        open.push_back(Arc::clone(&volume));
        if open.len() > MAX_OPEN_VOLUMES {
            open.pop_front();
        }
        volume
    }
}
