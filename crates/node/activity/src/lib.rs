//! Live I/O rates of volumes and OSDs. [`Sampler`] asks a metadata member for the daemons' counters, and [`Tracker`] turns
//! successive replies into rates.
//!
//! A rate is the difference of two reports of one daemon, divided by the difference of that daemon's own clock. Network
//! delays and the reader's clock therefore do not distort it.

#![forbid(unsafe_code)]

mod rates;
mod tracker;

use cairn_meta_client::{MetaClient, MetaError};

pub use crate::rates::{Activity, Daemon, OpRates, OsdRates, Rates, VolumeRates};
pub use crate::tracker::Tracker;

/// Reads the cluster's activity.
pub struct Sampler {
    client: MetaClient,
    tracker: Tracker,
}

impl Sampler {
    /// A sampler that has no earlier sample.
    #[must_use]
    pub fn new(client: MetaClient) -> Self {
        Self { client, tracker: Tracker::default() }
    }

    /// The mean rates since the previous successful call; `None` for the first. Calls should be at least 500 ms apart,
    /// because a member reuses a recent poll. It takes about a second while a daemon does not answer.
    ///
    /// # Errors
    /// When no member answers, or the caller's role may not read. The code is `Unimplemented` when all members are too old.
    pub async fn sample(&mut self) -> Result<Option<Activity>, MetaError> {
        Ok(self.tracker.update(self.client.activity().await?))
    }

    /// Forgets the previous sample, so that the next rates are not a mean over a long pause.
    pub fn reset(&mut self) {
        self.tracker = Tracker::default();
    }
}
