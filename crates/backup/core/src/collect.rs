//! Garbage collection: condemns the packs that no backup uses, and deletes those that were condemned long enough ago.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_proto::backup::{CondemnedPack, Manifest};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::Error;
use crate::backup::GET_WINDOW;
use crate::blob::PackId;
use crate::environment::Lease;
use crate::family::Family;
use crate::injected::{Bug, injected};
use crate::pack::Listing;

/// How long the packs of an interrupted backup stay for its next attempt, at least.
const RESUME_S: u64 = 24 * 3600;

/// How to collect.
#[derive(Clone, Copy, Debug, Default)]
pub struct CollectOptions {
    /// How long a condemned pack stays, for readers that have an older state.
    pub delay_s: u64,
    /// Change nothing.
    pub dry_run: bool,
}

/// Bytes of packs after a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// In use, or kept for an interrupted backup.
    pub stored: u64,
    /// Unused, and waiting for the delay.
    pub condemned: u64,
    /// Deleted now.
    pub deleted: u64,
}

impl Family {
    /// The bytes that a backup uses of each pack.
    pub(crate) async fn usage_of(&self, manifest: &Manifest) -> Result<BTreeMap<PackId, u64>, Error> {
        let root = self.read_root(manifest).await?;
        let mut usage = root.chunk_usage();
        let pages = root.pages().into_iter().map(|(_, blob)| blob).filter(|_| !injected(Bug::ForgetPages));
        for blob in pages.chain([self.root_ref(manifest)?]) {
            *usage.entry(blob.pack).or_default() += u64::from(blob.len);
        }
        Ok(usage)
    }

    /// For each pack in use, the most bytes that one backup uses of it. Marks the backups that lack a pack as damaged. The
    /// error in the result is that of a backup whose packs are unknown.
    async fn survey(&mut self, listing: &Listing) -> Result<(BTreeMap<PackId, u64>, Option<Error>), Error> {
        let (mut used, mut unknown) = (BTreeMap::new(), None);
        for at in 0..self.state.backups.len() {
            let damage = match self.usage_of(&self.state.backups[at]).await {
                Ok(usage) => {
                    let missing = usage.keys().find(|pack| !listing.contains_key(pack)).copied();
                    for (pack, bytes) in usage {
                        let most: &mut u64 = used.entry(pack).or_default();
                        *most = bytes.max(*most);
                    }
                    missing.map(|pack| Error::damaged(self.pack_path(pack), "is missing"))
                }
                Err(error @ Error::Damaged { .. }) => Some(unknown.insert(error).clone()),
                Err(error) => return Err(error),
            };
            if let Some(damage) = damage {
                self.state.backups[at].info.get_or_insert_default().damage = damage.to_string();
            }
        }
        Ok((used, unknown))
    }

    /// Collects, and publishes the state unless it is a dry run.
    ///
    /// # Errors
    /// [`Error`]. While the root of a backup is damaged, nothing is collected.
    pub async fn collect(&mut self, lease: &dyn Lease, options: CollectOptions) -> Result<Collected, Error> {
        let (mut listing, now_s) = (self.list_packs().await?, self.environment.now_s());
        let (mut used, mut unknown) = self.survey(&listing).await?;
        if !options.dry_run && unknown.is_none() && self.repack(&listing, &used).await? {
            listing = self.list_packs().await?;
            (used, unknown) = self.survey(&listing).await?;
        }
        if let Some(Error::Damaged { path, problem }) = unknown {
            if !options.dry_run {
                self.publish(lease).await?;
            }
            return Err(Error::damaged(
                path,
                format!("{problem}; delete the damaged backups, so that space can be freed"),
            ));
        }
        let since = |entry: &CondemnedPack| Some((PackId::decode(&entry.pack)?, entry.at_s));
        let before: BTreeMap<PackId, u64> = self.state.condemned.iter().filter_map(since).collect();
        let (mut collected, mut condemned, mut due) = (Collected::default(), BTreeMap::new(), Vec::new());
        for (pack, object) in &listing {
            let may_resume =
                pack.sequence() == self.state.sequence && now_s < object.modified_s + options.delay_s.max(RESUME_S);
            if used.contains_key(pack) || may_resume {
                collected.stored += object.size;
                continue;
            }
            let at_s = *condemned.entry(*pack).or_insert(before.get(pack).map_or(now_s, |at_s| now_s.min(*at_s)));
            if now_s - at_s >= options.delay_s {
                collected.deleted += object.size;
                due.push(self.pack_path(*pack));
            } else {
                collected.condemned += object.size;
            }
        }
        if options.dry_run {
            return Ok(collected);
        }
        let highest = condemned.keys().map(|pack| pack.sequence().saturating_add(1)).max();
        self.state.sequence = self.state.sequence.max(highest.unwrap_or(0));
        let entry = |(pack, at_s): (PackId, u64)| CondemnedPack { pack: Bytes::copy_from_slice(&pack.0), at_s };
        self.state.condemned = condemned.into_iter().map(entry).collect();
        let known: BTreeSet<&[u8]> = listing.keys().chain(used.keys()).map(|pack| pack.0.as_slice()).collect();
        self.state.damaged_packs.retain(|pack| known.contains(&pack[..]));
        if injected(Bug::DeleteBeforePublish) {
            self.delete_all(std::mem::take(&mut due)).await?;
        }
        self.publish(lease).await?;
        self.delete_all(due).await?;
        Ok(collected)
    }

    async fn delete_all(&self, paths: Vec<String>) -> Result<(), Error> {
        stream::iter(paths).map(|path| self.environment.delete(path)).buffer_unordered(GET_WINDOW).try_collect().await
    }
}
