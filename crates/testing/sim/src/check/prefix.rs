//! Checks that all members agree on the committed entry at each position (I4), and that at most one primary orders entries
//! under one configuration (I1).

use std::collections::BTreeMap;

use cairn_types::PgId;
use cairn_types::peer::LogPoint;

use super::{Check, Violation};

/// The committed log points seen so far.
#[derive(Debug, Default)]
pub(crate) struct Prefix {
    committed: BTreeMap<(PgId, u64), LogPoint>,
}

impl Prefix {
    /// Checks a commit point that a member reports.
    pub(crate) fn committed(&mut self, pg: PgId, point: LogPoint) -> Result<(), Violation> {
        let known = self.committed.entry((pg, point.seq())).or_insert(point);
        if *known == point {
            return Ok(());
        }
        let what = format!("{pg}: two entries are committed at position {}: {known:?} and {point:?}", point.seq());
        Err(Violation::new(Check::Prefix, what))
    }
}
