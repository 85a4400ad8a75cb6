//! How far a checkpoint may come that nobody waits for. It keeps step with the log, so that each write bears an equal share
//! of it and none meets a burst; it is done before the log is full.

/// In bytes that were written to the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    done_at: u64,
    span: u64,
}

impl Pace {
    /// From `written` on, for a checkpoint that gives back `used` bytes of the log. One that begins with half of the log
    /// ends at 11/16, and records wait from 12/16 on.
    pub(super) fn new(written: u64, used: u64) -> Self {
        let span = (used * 3 / 8).max(1);
        Self { done_at: written + span, span }
    }

    /// How much of `work` may be left at `written`.
    pub(super) fn left(self, work: usize, written: u64) -> usize {
        (work as u64 * self.done_at.saturating_sub(written) / self.span) as usize
    }
}
