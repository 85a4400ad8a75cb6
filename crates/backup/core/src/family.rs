//! A family: the backups that share packs. Reads its newest state, and publishes a changed one.
//!
//! A change counts once its state is in the bucket and the lease has been confirmed after that. Every later holder of the
//! lease then finds it, and whatever an earlier holder may still write has a lower generation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_cipher::DataKey;
use cairn_proto::backup::{FamilyState, Manifest};
use cairn_proto::meta::BackupInfo;
use futures::future::{join_all, try_join_all};
use zeroize::Zeroizing;

use crate::Error;
use crate::blob::{Keys, PackId};
use crate::environment::{Environment, Lease};
use crate::injected::{Bug, injected};
use crate::state::{self, Generation, Sealed};

const STATES: &str = "states";
/// A state is stored twice, under consecutive generations.
const COPIES: usize = 2;
/// How often a reader starts again because the owner has replaced the state meanwhile.
const OPEN_ATTEMPTS: usize = 5;

/// The sizes of a new family.
#[derive(Clone, Copy, Debug)]
pub struct Geometry {
    /// The unit of deduplication.
    pub chunk_bytes: u32,
    /// Chunks that one page lists.
    pub page_chunks: u32,
    /// A pack is uploaded when it has this size.
    pub pack_bytes: usize,
}

impl Default for Geometry {
    fn default() -> Self {
        Self { chunk_bytes: 256 << 10, page_chunks: 1024, pack_bytes: 32 << 20 }
    }
}

/// The state of a family when it was read, and the changes since.
pub struct Family {
    pub(crate) environment: Arc<dyn Environment>,
    pub(crate) name: String,
    pub(crate) keys: Arc<Keys>,
    pub(crate) state: FamilyState,
    pub(crate) pack_bytes: usize,
    /// The state objects that are known to exist.
    generations: BTreeSet<Generation>,
}

async fn list_states(
    environment: &dyn Environment,
    directory: String,
) -> Result<BTreeMap<String, BTreeSet<Generation>>, Error> {
    let mut found: BTreeMap<String, BTreeSet<Generation>> = BTreeMap::new();
    for object in environment.list(directory).await? {
        if let [STATES, cluster, name, generation] = object.path.split('/').collect::<Vec<_>>()[..]
            && let Some(generation) = Generation::parse(generation)
        {
            found.entry(format!("{cluster}/{name}")).or_default().insert(generation);
        }
    }
    Ok(found)
}

/// The families of a target, as `CLUSTER/NAME`, each with its newest generation.
///
/// # Errors
/// When the bucket cannot be listed.
pub async fn list_families(environment: &dyn Environment) -> Result<BTreeMap<String, Generation>, Error> {
    let all = list_states(environment, STATES.to_owned()).await?;
    Ok(all.into_iter().filter_map(|(name, generations)| Some((name, *generations.last()?))).collect())
}

impl Family {
    /// `None` if the family does not exist.
    ///
    /// # Errors
    /// When the bucket or the key fails, or both copies of the state are damaged.
    pub async fn open(environment: Arc<dyn Environment>, name: &str) -> Result<Option<Self>, Error> {
        'list: for _ in 0..OPEN_ATTEMPTS {
            let listed = list_states(&*environment, format!("{STATES}/{name}")).await?.remove(name);
            let Some(generations) = listed else { return Ok(None) };
            let mut first_error = None;
            for generation in generations.iter().rev().take(COPIES) {
                let path = format!("{STATES}/{name}/{generation}");
                let Some(object) = environment.get(path.clone(), None).await? else { continue 'list };
                let opened = async {
                    let sealed = Sealed::parse(&path, &object)?;
                    let keys = Keys::new(environment.unwrap(sealed.envelope.clone()).await?);
                    Ok((sealed.open(&keys)?, Arc::new(keys)))
                };
                match opened.await {
                    Ok((state, keys)) => {
                        let (name, pack_bytes) = (name.to_owned(), Geometry::default().pack_bytes);
                        return Ok(Some(Self { environment, name, keys, state, pack_bytes, generations }));
                    }
                    Err(error @ (Error::Damaged { .. } | Error::Key(_))) => first_error = first_error.or(Some(error)),
                    Err(error) => return Err(error),
                }
            }
            return Err(first_error.expect("a listed family has a state"));
        }
        Err(Error::Unavailable(format!(
            "the state of {name} changed {OPEN_ATTEMPTS} times while it was read; try again"
        )))
    }

    /// A new family is published at once, so that its key outlives an interrupted first backup.
    ///
    /// # Errors
    /// As [`Self::open`] and [`Self::publish`].
    pub async fn open_or_create(
        environment: Arc<dyn Environment>,
        name: &str,
        geometry: Geometry,
        lease: &dyn Lease,
    ) -> Result<Self, Error> {
        let Geometry { chunk_bytes, page_chunks, pack_bytes } = geometry;
        if let Some(family) = Self::open(Arc::clone(&environment), name).await? {
            return Ok(Self { pack_bytes, ..family });
        }
        let mut key = Zeroizing::new([0; DataKey::LEN]);
        environment.fill_random(key.as_mut_slice());
        let keys = Arc::new(Keys::new(DataKey::from_bytes(key.as_slice()).expect("the length is right")));
        let state = FamilyState { chunk_bytes, page_chunks, ..FamilyState::default() };
        let mut family =
            Self { environment, name: name.to_owned(), keys, state, pack_bytes, generations: BTreeSet::new() };
        family.publish(lease).await?;
        Ok(family)
    }

    /// Writes the state, wrapped with the current key. Nothing may be reported or deleted on the strength of a state that this
    /// call has not published: an earlier attempt may still arrive and replace it.
    ///
    /// # Errors
    /// When the bucket fails or the lease is lost. The change may take effect all the same, and this value must be dropped.
    pub async fn publish(&mut self, lease: &dyn Lease) -> Result<(), Error> {
        let new: BTreeSet<Generation> = (0..COPIES).map(|_| lease.next_generation()).collect();
        if self.generations.last() > new.first() {
            lease.confirm().await?;
            return Err(Error::Superseded(self.name.clone()));
        }
        let envelope = self.environment.wrap(self.keys.master.clone()).await?;
        let put = |generation: &Generation| {
            let (path, mut salt) = (format!("{}/{generation}", self.state_directory()), [0; 16]);
            self.environment.fill_random(&mut salt);
            let object = state::encode(&path, &self.keys, &envelope, salt, &self.state);
            self.environment.put(path, object.into())
        };
        try_join_all(new.iter().map(put).collect::<Vec<_>>()).await?;
        if !injected(Bug::NoConfirm) {
            lease.confirm().await?;
        }
        // The next publication deletes any that stay.
        let old = std::mem::replace(&mut self.generations, new);
        join_all(
            old.iter()
                .map(|old| self.environment.delete(format!("{}/{old}", self.state_directory())))
                .collect::<Vec<_>>(),
        )
        .await;
        Ok(())
    }

    pub(crate) fn state_directory(&self) -> String {
        format!("{STATES}/{}", self.name)
    }

    /// `CLUSTER/NAME`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The newest generation that it has seen or written.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.generations.last().copied()
    }

    /// Its backups, in the order of their commits.
    pub fn backups(&self) -> impl Iterator<Item = &BackupInfo> {
        self.state.backups.iter().filter_map(|manifest| manifest.info.as_ref())
    }

    /// One backup.
    #[must_use]
    pub fn backup(&self, id: &str) -> Option<&BackupInfo> {
        self.backups().find(|backup| backup.id == id)
    }

    /// What [`Self::commit`] was given for a backup.
    #[must_use]
    pub fn origin(&self, id: &str) -> Option<&[u8]> {
        self.manifest(id).map(|manifest| &manifest.origin[..])
    }

    /// Changes the backups' descriptions, and removes those for which `keep` returns `false`. Publish afterwards.
    pub fn retain(&mut self, mut keep: impl FnMut(&mut BackupInfo) -> bool) {
        self.state.backups.retain_mut(|manifest| manifest.info.as_mut().is_none_or(&mut keep));
    }

    pub(crate) fn manifest(&self, id: &str) -> Option<&Manifest> {
        self.state.backups.iter().find(|manifest| manifest.info.as_ref().is_some_and(|info| info.id == id))
    }

    pub(crate) fn damaged_packs(&self) -> BTreeSet<PackId> {
        self.state.damaged_packs.iter().filter_map(|pack| PackId::decode(pack)).collect()
    }

    pub(crate) fn chunk_bytes(&self) -> u64 {
        self.state.chunk_bytes.into()
    }

    pub(crate) fn page_bytes(&self) -> u64 {
        self.chunk_bytes() * u64::from(self.state.page_chunks)
    }
}
