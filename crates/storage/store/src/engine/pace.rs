//! How far a checkpoint may come that nobody waits for. It keeps step with the log, so that each write bears an equal share
//! of it and none meets a burst; it is done before the log is full.

/// Whether a log of `len` bytes is due for a checkpoint.
pub(super) fn is_due(used: u64, len: u64) -> bool {
    used > len * 3 / 8
}

/// In bytes that were written to the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    done_at: u64,
    span: u64,
}

impl Pace {
    /// From `written` on, for a checkpoint that gives back `used` of the log's `len` bytes. One that begins when it is due
    /// ends at 11/16 of the log, shortly before the next is due. After a start it may begin later, and still ends before 12/16,
    /// from where on records wait.
    pub(super) fn new(written: u64, used: u64, len: u64) -> Self {
        let span = (used * 5 / 6).min((len * 23 / 32).saturating_sub(used)).max(1);
        Self { done_at: written + span, span }
    }

    /// How much of `work` may be left at `written`.
    pub(super) fn left(self, work: usize, written: u64) -> usize {
        (work as u64 * self.done_at.saturating_sub(written) / self.span) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wherever_it_begins_it_is_done_before_records_wait() {
        for used in (100..=1100).step_by(100) {
            let pace = Pace::new(used, used, 1600);
            assert_eq!([used, 1199].map(|written| pace.left(500, written)), [500, 0], "from {used} on");
        }
    }
}
