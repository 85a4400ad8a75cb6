//! Checks block status replies: a block reported as unallocated, or as unchanged since a snapshot, really is. Any block may
//! be reported as having data.

use std::collections::BTreeMap;

use cairn_types::SnapId;

use super::{Check, Violation};
use crate::history::Block;

/// The values read from snapshots, and the blocks reported as unchanged between them.
#[derive(Debug, Default)]
pub(crate) struct States {
    seen: BTreeMap<(Block, SnapId), u64>,
    unchanged: Vec<(Block, SnapId, SnapId)>,
}

impl States {
    /// Records a value read from a snapshot.
    pub(crate) fn see(&mut self, block: Block, view: SnapId, value: u64) {
        self.seen.insert((block, view), value);
    }

    /// Records blocks reported as equal in two snapshots. Returns whether there were any.
    pub(crate) fn note(&mut self, unchanged: Vec<(Block, SnapId, SnapId)>) -> bool {
        let any = !unchanged.is_empty();
        self.unchanged.extend(unchanged);
        any
    }

    pub(crate) fn check(&self) -> Result<(), Violation> {
        for (block, earlier, later) in &self.unchanged {
            let value = |view: &SnapId| self.seen.get(&(*block, *view));
            if let (Some(before), Some(after)) = (value(earlier), value(later))
                && before != after
            {
                let what = format!(
                    "{block:?} was reported unchanged between {earlier} and {later}, but changed from {before} to {after}"
                );
                return Err(Violation::new(Check::States, what));
            }
        }
        Ok(())
    }
}
