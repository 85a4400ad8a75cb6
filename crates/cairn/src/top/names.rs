//! Looks up the names, pools and claims of the attached volumes. Daemons report only ids.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_activity::Activity;
use cairn_meta_client::MetaClient;
use cairn_proto::claim::Claim;
use cairn_types::VolumeId;
use futures::StreamExt;

/// How long a name is shown before it is looked up again.
const MAX_AGE: Duration = Duration::from_secs(60);
/// How long lookups may delay one sample. The remaining ones follow with the next.
const TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_LOOKUPS: usize = 32;

#[derive(Clone, Debug, Default)]
pub(super) struct Name {
    pub(super) volume: String,
    pub(super) pool: String,
    /// Namespace and name.
    pub(super) claim: Option<(String, String)>,
}

pub(super) type Known = BTreeMap<VolumeId, Name>;

pub(super) struct Names {
    client: MetaClient,
    known: Known,
    /// When each volume was last looked up, if the service has ever answered for it.
    checked: BTreeMap<VolumeId, Instant>,
}

impl Names {
    pub(super) fn new(client: MetaClient) -> Self {
        Self { client, known: Known::new(), checked: BTreeMap::new() }
    }

    pub(super) fn known(&self) -> &Known {
        &self.known
    }

    /// A lookup needs a quorum. Without one, known names stay and other volumes have none.
    pub(super) async fn look_up(&mut self, activity: &Activity) {
        let Self { client, known, checked } = self;
        let is_attached = |id: &VolumeId| activity.volumes.binary_search_by_key(id, |rates| rates.volume).is_ok();
        // The volumes of a daemon without rates will probably return.
        if activity.silent.is_empty() && activity.starting.is_empty() {
            known.retain(|id, _| is_attached(id));
            checked.retain(|id, _| is_attached(id));
        }
        let mut due: Vec<_> =
            activity.volumes.iter().map(|rates| (checked.get(&rates.volume).copied(), rates.volume)).collect();
        due.retain(|(at, _)| at.is_none_or(|at| at.elapsed() >= MAX_AGE));
        due.sort();
        // A failed refresh is not repeated with every sample.
        checked.extend(due.iter().filter_map(|(at, id)| at.map(|_| (*id, Instant::now()))));

        let client = &*client;
        let lookups = futures::stream::iter(due).map(|(_, id)| async move { (id, client.volume(id).await) });
        let lookups = lookups.buffer_unordered(CONCURRENT_LOOKUPS).take_until(tokio::time::sleep(TIMEOUT));
        for (id, found) in lookups.collect::<Vec<_>>().await {
            match found {
                Ok(volume) => {
                    let claim = Claim::of(&volume.labels).map(|claim| (claim.namespace.into(), claim.name.into()));
                    known.insert(id, Name { volume: volume.name, pool: volume.pool_name, claim });
                }
                Err(error) if error.is_not_found() => {}
                Err(_) => continue,
            }
            checked.insert(id, Instant::now());
        }
    }
}
