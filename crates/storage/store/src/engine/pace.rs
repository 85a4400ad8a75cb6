//! Pacing of a checkpoint that nothing waits for. It advances in step with the log, so that each write bears an equal share
//! of its cost and none meets a burst. It finishes before the log is full.

/// Whether a log of `len` bytes is due for a checkpoint.
pub(super) fn is_due(used: u64, len: u64) -> bool {
    used > len * 3 / 8
}

/// A checkpoint's schedule, measured in bytes written to the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// The count of written log bytes at which the checkpoint must be complete.
    done_at: u64,
    /// The log bytes from the checkpoint's start to `done_at`.
    span: u64,
}

impl Pace {
    /// A schedule from `written` on, for a checkpoint that frees `used` of the log's `len` bytes. One that starts when it is
    /// due ends at 11/16 of the log, shortly before the next is due. After a restart it may start later, but still ends
    /// before 12/16, where records begin to wait.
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
