//! Reads the list of volumes and searches it, and reads the details of one volume.

use std::collections::HashMap;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::claim::{Claim, NAME_LABEL, NAMESPACE_LABEL};
use cairn_proto::meta::{self, Volume};
use cairn_types::VolumeId;

/// The list holds at most this many volumes.
pub(crate) const MAX_VOLUMES: usize = 100_000;
/// At most this many snapshots of one volume are read.
const MAX_SNAPSHOTS: usize = 5000;
const PAGE_SIZE: u32 = 500;

/// A volume's claim, or else its name.
pub(crate) fn title(volume: &Volume) -> String {
    Claim::of(&volume.labels).map_or_else(|| volume.name.clone(), |claim| claim.to_string())
}

/// All volumes outside the trash, by title. Of their labels only the claim is kept.
pub(crate) struct Catalog {
    /// Each with the lower-case text that a search matches.
    entries: Vec<(String, Volume)>,
    by_id: HashMap<u64, usize>,
    pub(crate) is_truncated: bool,
}

impl Catalog {
    pub(super) async fn read(client: MetaClient) -> Result<Self, MetaError> {
        let (mut entries, mut page_token) = (Vec::new(), String::new());
        loop {
            let request = meta::ListVolumesRequest { page_size: PAGE_SIZE, page_token, ..Default::default() };
            let page = client.list_volumes(request).await?;
            entries.extend(page.volumes.into_iter().map(entry));
            page_token = page.next_page_token;
            if page_token.is_empty() || entries.len() >= MAX_VOLUMES {
                return Ok(Self::new(entries, !page_token.is_empty()));
            }
        }
    }

    fn new(mut entries: Vec<(String, Volume)>, is_truncated: bool) -> Self {
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        let by_id = entries.iter().enumerate().map(|(at, (_, volume))| (volume.id, at)).collect();
        Self { entries, by_id, is_truncated }
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Volume> {
        self.by_id.get(&id).map(|at| &self.entries[*at].1)
    }

    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = &Volume> {
        self.entries.iter().map(|(_, volume)| volume)
    }

    /// The volumes whose claim, name or node contains every word, in any case. `id:N` and `pool:NAME` match exactly.
    pub(crate) fn search(&self, query: &str) -> Vec<&Volume> {
        let mut found: Vec<&(String, Volume)> = self.entries.iter().collect();
        for word in query.split_whitespace() {
            if let Some(id) = word.strip_prefix("id:").and_then(|id| id.parse::<u64>().ok()) {
                found.retain(|(_, volume)| volume.id == id);
            } else if let Some(pool) = word.strip_prefix("pool:") {
                found.retain(|(_, volume)| volume.pool_name == pool);
            } else {
                let word = word.strip_prefix("pvc/").unwrap_or(word).to_lowercase();
                found.retain(|(text, _)| text.contains(&word));
            }
        }
        found.into_iter().map(|(_, volume)| volume).collect()
    }
}

fn entry(mut volume: Volume) -> (String, Volume) {
    volume.labels.retain(|key, _| key == NAME_LABEL || key == NAMESPACE_LABEL);
    let nodes: Vec<&str> = volume.attachments.iter().map(|attachment| attachment.node.as_str()).collect();
    (format!("{}\n{}\n{}", title(&volume), volume.name, nodes.join("\n")).to_lowercase(), volume)
}

pub(crate) struct Detail {
    pub(crate) volume: Volume,
    /// The newest first.
    pub(crate) snapshots: Vec<meta::Snapshot>,
    /// What a clone reads from, the nearest first. A deleted snapshot is `None`.
    pub(crate) parents: Vec<(meta::Parent, Option<meta::Snapshot>)>,
}

impl Detail {
    /// `None` if there is no such volume.
    pub(super) async fn read(client: MetaClient, id: u64) -> Result<Option<Self>, MetaError> {
        let Some(volume) = found(client.volume(VolumeId(id)).await)? else { return Ok(None) };
        let (mut snapshots, mut page_token) = (Vec::new(), String::new());
        while volume.snapshots > 0 && snapshots.len() < MAX_SNAPSHOTS {
            let volume = Some(meta::VolumeRef { by: Some(meta::volume_ref::By::Id(id)) });
            let page =
                client.list_snapshots(meta::ListSnapshotsRequest { page_size: PAGE_SIZE, page_token, volume }).await?;
            snapshots.extend(page.snapshots);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.id));
        let mut parents = Vec::new();
        if cairn_view::volume::parent(&volume).is_some() {
            for parent in &volume.parents {
                let snapshot = Some(meta::SnapshotRef { by: Some(meta::snapshot_ref::By::Id(parent.snapshot)) });
                let reply = found(client.get_snapshot(meta::GetSnapshotRequest { snapshot }).await)?;
                parents.push((*parent, reply.and_then(|reply| reply.snapshot)));
            }
        }
        Ok(Some(Self { volume, snapshots, parents }))
    }
}

fn found<T>(result: Result<T, MetaError>) -> Result<Option<T>, MetaError> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_matches_claims_names_and_nodes() {
        let volume =
            |id, name: &str, pool: &str| Volume { id, name: name.into(), pool_name: pool.into(), ..Default::default() };
        let labels = [(NAMESPACE_LABEL, "shop"), (NAME_LABEL, "Orders"), ("team", "red")];
        let claimed =
            Volume { labels: labels.map(|(k, v)| (k.into(), v.into())).into(), ..volume(1, "pvc-9f", "fast") };
        let attachments = vec![meta::Attachment { node: "node-b".into(), ..Default::default() }];
        let attached = Volume { attachments, ..volume(12, "backup", "faster") };
        let catalog = Catalog::new(vec![entry(claimed), entry(attached)], false);
        let ids = |query| catalog.search(query).iter().map(|volume| volume.id).collect::<Vec<_>>();
        assert_eq!(ids(" "), [12, 1]);
        for query in ["ORDERS", "pvc/shop/orders", "9f shop", "id:1", "pool:fast"] {
            assert_eq!(ids(query), [1], "{query}");
        }
        assert_eq!((ids("node-b"), ids("shop backup")), (vec![12], vec![]));
        assert_eq!(catalog.get(1).map(title).as_deref(), Some("shop/Orders"));
    }
}
