//! Rates, and their sums.

use std::fmt;
use std::iter::Sum;
use std::ops::Add;
use std::time::Duration;

use cairn_types::{OsdId, VolumeId};

/// What the cluster did between two samples.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Activity {
    /// The sum over `volumes`. It lacks the volumes of `silent` and `starting` daemons.
    pub total: Rates,
    /// The volumes that attach daemons serve, by id. Idle ones are included.
    pub volumes: Vec<VolumeRates>,
    /// The OSDs that have rates, by id.
    pub osds: Vec<OsdRates>,
    /// The daemons that have rates, including attach daemons without a volume.
    pub measured: Vec<Daemon>,
    /// Connected daemons that did not answer. Their rates are unknown. A daemon that is not connected is in no list.
    pub silent: Vec<Daemon>,
    /// Daemons that answered for the first time. They have rates from the next sample on.
    pub starting: Vec<Daemon>,
}

impl Activity {
    /// The sum over `osds`. Unlike `total`, it includes clients that use no attach daemon, such as `cairn volume import`.
    #[must_use]
    pub fn osd_total(&self) -> Rates {
        self.osds.iter().map(|osd| osd.rates).sum()
    }

    /// Bytes per second that all OSDs receive by recovery and backfill.
    #[must_use]
    pub fn recovery_bytes_per_s(&self) -> f64 {
        self.osds.iter().fold(0.0, |sum, osd| sum + osd.recovery_bytes_per_s)
    }
}

/// One volume, summed over the nodes that have it attached.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeRates {
    /// The id by which it was attached.
    pub volume: VolumeId,
    /// Sorted.
    pub nodes: Vec<String>,
    /// Requests as the attach daemons received them.
    pub rates: Rates,
    /// The fraction of the time, from 0 to 1, during which its limits held requests back. The largest of any node.
    pub throttled: f64,
    /// Unanswered requests at the moment of the sample.
    pub in_flight: u64,
    /// The age of the oldest of them.
    pub oldest: Option<Duration>,
}

/// One OSD.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OsdRates {
    /// Its id.
    pub osd: OsdId,
    /// Its host.
    pub host: String,
    /// The client requests that it served as primary.
    pub rates: Rates,
    /// Received by recovery and backfill.
    pub recovery_bytes_per_s: f64,
}

/// An OSD or an attach daemon. It is displayed as `osd-3 on HOST` or `attach on HOST`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Daemon {
    /// `None` for an attach daemon.
    pub osd: Option<OsdId>,
    /// The node's name, or the OSD's host.
    pub host: String,
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.osd {
            Some(osd) => write!(f, "{osd} on {}", self.host),
            None => write!(f, "attach on {}", self.host),
        }
    }
}

/// Rates by kind of request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// Reads.
    pub read: OpRates,
    /// Writes.
    pub write: OpRates,
    /// Discards and write-zeroes.
    pub discard: OpRates,
}

impl Rates {
    /// Successful requests of all kinds per second.
    #[must_use]
    pub fn iops(&self) -> f64 {
        self.all().iops
    }

    /// Bytes read and written per second. A discard transfers none.
    #[must_use]
    pub fn bytes_per_s(&self) -> f64 {
        self.read.bytes_per_s + self.write.bytes_per_s
    }

    /// The mean latency of all kinds; `None` if no request succeeded.
    #[must_use]
    pub fn latency(&self) -> Option<Duration> {
        self.all().latency()
    }

    /// Failed requests of all kinds per second.
    #[must_use]
    pub fn errors_per_s(&self) -> f64 {
        self.all().errors_per_s
    }

    fn all(&self) -> OpRates {
        self.read + self.write + self.discard
    }
}

impl Add for Rates {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { read: self.read + other.read, write: self.write + other.write, discard: self.discard + other.discard }
    }
}

impl Sum for Rates {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// The rates of one kind of request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OpRates {
    /// Successful requests per second.
    pub iops: f64,
    /// Their bytes per second.
    pub bytes_per_s: f64,
    /// The sum of their latencies in seconds, per second: the mean number in flight. Unlike latencies, these can be added.
    pub queue_depth: f64,
    /// Failed requests per second.
    pub errors_per_s: f64,
}

impl OpRates {
    /// The mean latency; `None` if no request succeeded.
    #[must_use]
    pub fn latency(&self) -> Option<Duration> {
        Duration::try_from_secs_f64(self.queue_depth / self.iops).ok()
    }
}

impl Add for OpRates {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            iops: self.iops + other.iops,
            bytes_per_s: self.bytes_per_s + other.bytes_per_s,
            queue_depth: self.queue_depth + other.queue_depth,
            errors_per_s: self.errors_per_s + other.errors_per_s,
        }
    }
}
