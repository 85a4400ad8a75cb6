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
    /// From `written` on, for a checkpoint that gives back `used` bytes of the log. One that begins when it is due ends at
    /// 11/16 of the log, shortly before the next is due; records wait from 12/16 on.
    pub(super) fn new(written: u64, used: u64) -> Self {
        let span = (used * 5 / 6).max(1);
        Self { done_at: written + span, span }
    }

    /// How much of `work` may be left at `written`.
    pub(super) fn left(self, work: usize, written: u64) -> usize {
        (work as u64 * self.done_at.saturating_sub(written) / self.span) as usize
    }
}
