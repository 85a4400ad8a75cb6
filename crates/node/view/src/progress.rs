//! The progress of data movement, from successive plans.

use std::time::Duration;

use cairn_proto::meta::{ChangePlacementReply, PgMove};

use crate::text::{duration, size};

/// What is left to move at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// PGs that are not yet where they belong.
    pub groups: usize,
    /// Their estimated bytes to copy.
    pub bytes: u64,
    /// PGs that pending splits will create.
    pub to_come: u32,
    /// Whether nothing is left.
    pub done: bool,
}

impl Progress {
    /// Of all moves, or with `empties` of those that leave this OSD.
    #[must_use]
    pub fn of(plan: &ChangePlacementReply, empties: Option<u32>) -> Self {
        let concerns = |one: &&PgMove| empties.is_none_or(|osd| one.from.contains(&osd));
        let left: Vec<&PgMove> = plan.moves.iter().filter(concerns).collect();
        let to_come = if empties.is_none() { plan.to_come } else { 0 };
        let bytes = left.iter().map(|one| one.bytes).sum();
        Self { groups: left.len(), bytes, to_come, done: left.is_empty() && to_come == 0 }
    }

    /// The work that is done since `first` and the work that is left: in bytes, or in PGs if no bytes have moved.
    fn made_and_left(&self, first: &Self) -> (u64, u64) {
        match first.bytes > self.bytes {
            true => (first.bytes - self.bytes, self.bytes),
            false => (first.groups.saturating_sub(self.groups) as u64, self.groups as u64),
        }
    }

    /// The part of `first` that is done, from 0 to 1.
    #[must_use]
    pub fn fraction(&self, first: &Self) -> f64 {
        let (made, left) = self.made_and_left(first);
        made as f64 / (made + left).max(1) as f64
    }

    /// Estimated seconds left, from the progress so far.
    #[must_use]
    pub fn eta(&self, first: &Self, since: Duration) -> Option<u64> {
        let (made, left) = self.made_and_left(first);
        (made > 0).then(|| (since.as_secs_f64() * left as f64 / made as f64) as u64)
    }

    /// One line, such as `1 of 2 placement groups moved, about 6 MiB of 8 MiB, about 10 s to go`.
    #[must_use]
    pub fn words(&self, first: &Self, since: Duration) -> String {
        if self.to_come > 0 {
            return format!(
                "{} placement groups still to be created by splits, {} to be moved",
                self.to_come, self.groups
            );
        }
        let groups = first.groups.max(self.groups);
        let eta = self.eta(first, since).map_or(String::new(), |eta| format!(", about {} to go", duration(eta)));
        let (copied, all) = (size(first.bytes.saturating_sub(self.bytes)), size(first.bytes));
        format!("{} of {groups} placement groups moved, about {copied} of {all}{eta}", groups - self.groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_counts_the_moves_off_one_osd_and_estimates_the_rest() {
        let one = |from: u32, to: u32, bytes| PgMove { from: vec![from], to: vec![to], bytes, ..PgMove::default() };
        let plan = |moves| ChangePlacementReply { moves, ..ChangePlacementReply::default() };
        let first = Progress::of(&plan(vec![one(1, 2, 600), one(1, 3, 200), one(4, 3, 5000)]), Some(1));
        assert_eq!((first.groups, first.bytes, first.done), (2, 800, false));
        let now = Progress::of(&plan(vec![one(1, 3, 200), one(4, 3, 5000)]), Some(1));
        assert_eq!(now.eta(&first, Duration::from_secs(30)), Some(10));
        assert_eq!((first.fraction(&first), now.fraction(&first)), (0.0, 0.75));
        assert!(now.words(&first, Duration::from_secs(30)).contains("1 of 2 placement groups moved"));
        assert!(Progress::of(&plan(vec![one(4, 3, 5000)]), Some(1)).done);
        assert!(!Progress::of(&plan(vec![one(4, 3, 5000)]), None).done);
    }
}
