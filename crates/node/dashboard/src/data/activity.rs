//! Samples live I/O while a page shows it, and keeps the last 15 minutes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_activity::{Activity, OsdRates, Rates, Sampler, VolumeRates};
use cairn_meta_client::MetaClient;
use cairn_types::OsdId;
use tokio::sync::Notify;

use crate::lock;

/// Seconds of history.
pub(crate) const HISTORY_S: f64 = 900.0;
/// Rates of this age are unknown, and a chart has a gap between samples that are further apart.
pub(crate) const MAX_AGE_S: f64 = 12.0;
const INTERVAL: Duration = Duration::from_secs(2);
/// Sampling goes on for this many seconds after the last request, so that a short pause leaves no gap.
const LINGER_S: f64 = 60.0;
/// History is kept for this many of the busiest volumes, and as many OSDs.
const MAX_BUSIEST: usize = 100;
/// And for this many that a page has shown.
const MAX_WATCHED: usize = 32;

/// Unix time. Unlike the monotonic clock, it goes on while a laptop sleeps.
pub(crate) fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

/// What a chart is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The sum over all OSDs.
    Cluster,
    Volume(u64),
    Osd(OsdId),
}

struct Sample {
    at: f64,
    rates: BTreeMap<Subject, Rates>,
    recovery: Option<f64>,
}

/// The live I/O for one page.
#[derive(Default)]
pub(crate) struct Live {
    /// `None` while the rates are unknown.
    pub(crate) latest: Option<Arc<Activity>>,
    pub(crate) error: Option<String>,
    /// The subject's rates by time.
    pub(crate) history: Vec<(f64, Option<Rates>)>,
    /// Recovery bytes per second of all OSDs, by time.
    pub(crate) recovery: Vec<(f64, Option<f64>)>,
}

impl Live {
    pub(crate) fn volume(&self, id: u64) -> Option<&VolumeRates> {
        let volumes = &self.latest.as_ref()?.volumes;
        volumes.binary_search_by_key(&id, |volume| volume.volume.0).ok().map(|at| &volumes[at])
    }

    pub(crate) fn osd(&self, id: OsdId) -> Option<&OsdRates> {
        let osds = &self.latest.as_ref()?.osds;
        osds.binary_search_by_key(&id, |osd| osd.osd).ok().map(|at| &osds[at])
    }

    /// The subject's current rates.
    pub(crate) fn rates(&self) -> Option<Rates> {
        self.latest.as_ref().and(self.history.last()?.1)
    }
}

#[derive(Default)]
struct History {
    samples: VecDeque<Sample>,
    latest: Option<Arc<Activity>>,
    error: Option<String>,
    /// The most recently shown last.
    watched: VecDeque<Subject>,
    wanted_at: f64,
}

impl History {
    fn record(&mut self, at: f64, activity: Activity) {
        let volumes = activity.volumes.iter().map(|volume| (Subject::Volume(volume.volume.0), volume.rates));
        let osds = activity.osds.iter().map(|osd| (Subject::Osd(osd.osd), osd.rates));
        let mut rates = BTreeMap::new();
        for mut all in [volumes.collect::<Vec<_>>(), osds.collect()] {
            all.sort_by(|a, b| busier(&a.1, &b.1));
            let is_kept = |(rank, (subject, _)): &(usize, (Subject, Rates))| {
                *rank < MAX_BUSIEST || self.watched.contains(subject)
            };
            rates.extend(all.into_iter().enumerate().filter(is_kept).map(|(_, kept)| kept));
        }
        // A sum over no OSD is unknown, not zero.
        let is_known = !activity.osds.is_empty();
        rates.extend(is_known.then(|| (Subject::Cluster, activity.osd_total())));
        self.samples.retain(|sample| (at - HISTORY_S..at).contains(&sample.at));
        self.samples.push_back(Sample { at, rates, recovery: is_known.then(|| activity.recovery_bytes_per_s()) });
        (self.latest, self.error) = (Some(Arc::new(activity)), None);
    }

    fn view(&mut self, at: f64, subject: Subject) -> Live {
        self.wanted_at = at;
        self.watched.retain(|watched| *watched != subject);
        self.watched.push_back(subject);
        if self.watched.len() > MAX_WATCHED {
            self.watched.pop_front();
        }
        let is_current = self.error.is_none() && self.samples.back().is_some_and(|last| at - last.at < MAX_AGE_S);
        let recent = || self.samples.iter().filter(|sample| at - sample.at <= HISTORY_S);
        Live {
            latest: self.latest.clone().filter(|_| is_current),
            error: self.error.clone(),
            history: recent().map(|sample| (sample.at, sample.rates.get(&subject).copied())).collect(),
            recovery: recent().map(|sample| (sample.at, sample.recovery)).collect(),
        }
    }
}

/// Orders the higher IOPS first.
pub(crate) fn busier(a: &Rates, b: &Rates) -> Ordering {
    b.iops().total_cmp(&a.iops())
}

#[derive(Default)]
pub(crate) struct Monitor {
    history: Mutex<History>,
    wanted: Notify,
}

impl Monitor {
    /// What is known now. It also starts the sampling, or keeps it going.
    pub(crate) fn view(&self, subject: Subject) -> Live {
        let live = lock(&self.history).view(now(), subject);
        self.wanted.notify_one();
        live
    }

    pub(super) async fn run(&self, client: MetaClient) -> Infallible {
        let mut sampler = Sampler::new(client);
        loop {
            self.wanted.notified().await;
            sampler.reset();
            while (now() - lock(&self.history).wanted_at).abs() < LINGER_S {
                match sampler.sample().await {
                    Ok(Some(activity)) => lock(&self.history).record(now(), activity),
                    Ok(None) => lock(&self.history).error = None,
                    Err(error) => {
                        sampler.reset();
                        lock(&self.history).error = Some(match error.code() {
                            tonic::Code::Unimplemented => {
                                format!("this cluster does not report it yet; {}", error.remedy())
                            }
                            _ => error.to_string(),
                        });
                    }
                }
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_activity::OpRates;
    use cairn_types::VolumeId;

    use super::*;

    /// Volume `n` has `n` IOPS.
    fn activity(volumes: u64) -> Activity {
        let rates = |id| Rates { read: OpRates { iops: id as f64, ..OpRates::default() }, ..Rates::default() };
        let volume = |id| VolumeRates { volume: VolumeId(id), rates: rates(id), ..VolumeRates::default() };
        Activity { volumes: (1..=volumes).map(volume).collect(), ..Activity::default() }
    }

    #[test]
    fn history_is_kept_for_the_busiest_and_the_watched_for_15_minutes() {
        let mut history = History::default();
        history.view(0.0, Subject::Volume(2));
        (0..1000).for_each(|second| history.record(f64::from(second), activity(MAX_BUSIEST as u64 + 5)));
        let known =
            |history: &mut History, id| history.view(999.0, Subject::Volume(id)).rates().map(|rates| rates.iops());
        assert_eq!([2, 3, 6].map(|id| known(&mut history, id)), [Some(2.0), None, Some(6.0)]);
        assert_eq!(history.samples.len(), 901);
        (0..100).for_each(|id| drop(history.view(999.0, Subject::Volume(id))));
        assert_eq!(history.watched.len(), MAX_WATCHED);
    }

    #[test]
    fn old_or_missing_rates_are_unknown() {
        let mut history = History::default();
        history.record(100.0, activity(1));
        assert!(history.view(101.0, Subject::Cluster).rates().is_none(), "no OSD has reported");
        assert!(history.view(101.0, Subject::Volume(1)).volume(1).is_some());
        let later = history.view(100.0 + MAX_AGE_S, Subject::Volume(1));
        assert!(later.volume(1).is_none() && later.rates().is_none() && later.history.len() == 1);
    }
}
