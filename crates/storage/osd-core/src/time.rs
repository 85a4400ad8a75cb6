//! Time as the driver supplies it: nanoseconds of a monotonic clock that keeps running during suspend (CLOCK_BOOTTIME). All
//! processes on one host share its origin.

use std::fmt;

/// An instant of this OSD's own clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub u64);

impl Time {
    /// Later by this many milliseconds.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000_000)))
    }

    /// The next multiple of `ms` milliseconds. Processes on one host that wait for it wake together, with warm caches.
    #[must_use]
    pub fn next_whole_ms(self, ms: u64) -> Self {
        Self((self.0 + 1).next_multiple_of(ms * 1_000_000))
    }

    /// Milliseconds since an earlier instant; 0 when it is not earlier.
    #[must_use]
    pub fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}
