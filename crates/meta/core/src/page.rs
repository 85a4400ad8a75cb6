//! Pagination in id order. A token holds the last id of its page, so it stays valid while records are created and deleted.
//! The cost of a page is bounded by its number of records, however they are grouped into entries.

use prost::Message;

use crate::record;
use crate::refusal::{Corrupt, Outcome, Refusal};
use crate::state::StateRead;

/// The most records on one page.
const PAGE: usize = 1000;

/// One entry of a list.
pub(crate) struct Entry<T> {
    pub(crate) id: u64,
    pub(crate) shown: T,
    /// How many records it is made of.
    pub(crate) records: usize,
}

impl<T> Entry<T> {
    /// An entry that consists of one record.
    pub(crate) fn single(id: u64, shown: T) -> Self {
        Self { id, shown, records: 1 }
    }
}

/// The page after `token`, and the token of the next page, which is empty at the end. `size` is the most entries; 0: as many
/// as fit. `show` converts a record to an entry, or skips it.
pub(crate) fn page<M: Message + Default, T>(
    state: &dyn StateRead,
    prefix: &[u8],
    (token, size): (&str, u32),
    mut show: impl FnMut(M) -> Result<Option<Entry<T>>, Corrupt>,
) -> Outcome<(Vec<T>, String)> {
    let after = match token {
        "" => 0,
        token => {
            let bad = |_| Refusal::invalid(format!("`{token}` is no page token")).remedy("start from the first page");
            token.parse::<u64>().map_err(bad)?
        }
    };
    let most = if size == 0 { PAGE } else { size as usize };
    // Every listed record has a key of its kind's letter and its id.
    let from = [prefix, &after.saturating_add(1).to_be_bytes()].concat();
    let (mut all, mut records, mut last, mut next) = (Vec::new(), 0, 0, String::new());
    record::each(state, prefix, &from, &mut |_, record: M| {
        let Some(entry) = show(record)? else { return Ok(true) };
        records += entry.records;
        // Always include the first entry, however large, or the listing could never get past it.
        if !all.is_empty() && (all.len() == most || records > PAGE) {
            next = last.to_string();
            return Ok(false);
        }
        last = entry.id;
        all.push(entry.shown);
        Ok(true)
    })?;
    Ok((all, next))
}

#[cfg(test)]
mod tests {
    use cairn_proto::meta::{ListSnapshotGroupsRequest, SnapshotGroup, SnapshotGroupRecord, SnapshotRecord};
    use cairn_types::SnapId;

    use super::*;
    use crate::state::{MemoryState, Overlay};
    use crate::{keys, snapshot};

    const GROUPS: u64 = 20;

    /// Groups of 64 snapshots.
    fn groups(state: &mut Overlay<'_>) {
        for id in 1..=GROUPS {
            let snapshots: Vec<u64> = (0..64).map(|n| id * 100 + n).collect();
            for snapshot in &snapshots {
                record::store(state, keys::snapshot(SnapId(*snapshot)), &SnapshotRecord::default());
            }
            let group = Some(SnapshotGroup { id, ..SnapshotGroup::default() });
            let record = SnapshotGroupRecord { group, snapshots, ..SnapshotGroupRecord::default() };
            record::store(state, keys::snapshot_group(id), &record);
        }
    }

    #[test]
    fn a_page_of_groups_is_bounded_by_what_is_in_them() {
        let nothing = MemoryState::default();
        let mut state = Overlay::new(&nothing);
        groups(&mut state);
        let (mut request, mut pages) = (ListSnapshotGroupsRequest::default(), Vec::new());
        loop {
            let reply = snapshot::group::list(&state, &request).unwrap();
            pages.push(reply.groups.len());
            request.page_token = reply.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
        assert_eq!(pages, [15, 5], "of 65 records each, 1000 on a page");
    }

    #[test]
    fn nobody_is_stuck_before_an_entry_that_is_larger_than_a_page() {
        let nothing = MemoryState::default();
        let mut state = Overlay::new(&nothing);
        groups(&mut state);
        let mut ids = Vec::new();
        let mut token = String::new();
        while ids.len() < GROUPS as usize {
            let asked = (token.as_str(), 0);
            let (found, next) = page(&state, keys::SNAPSHOT_GROUPS, asked, |record: SnapshotGroupRecord| {
                let id = record.group.map_or(0, |group| group.id);
                Ok(Some(Entry { id, shown: id, records: PAGE + 1 }))
            })
            .unwrap();
            assert_eq!(found.len(), 1);
            ids.extend(found);
            token = next;
        }
        assert!(ids.into_iter().eq(1..=GROUPS) && token.is_empty());
    }
}
