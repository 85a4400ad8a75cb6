//! Polls the daemons that have an `OfferActivity` stream open to this member, on behalf of any number of readers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_proto::meta::{ActivityReport, GetActivityReply};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The most streams at once. A daemon may have two: one by a configured address, and one by the advertised address.
pub(crate) const MAX_STREAMS: usize = 65_536;
/// The most streams of one attach daemon or OSD, over all its incarnations. One credential cannot take all streams.
pub(crate) const MAX_DAEMON_STREAMS: usize = 16;
/// The most volumes in one reply, which keeps it below a client's limit of 64 MiB. Further daemons are listed as silent.
const MAX_REPLY_VOLUMES: usize = 200_000;
/// How long a poll waits for the daemons. A client tries another member after 2 s.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// A reader gets the result of a poll that ended at most this long before it asked.
const REUSE: Duration = Duration::from_millis(250);

/// A daemon's host, its OSD id and its incarnation.
type Identity = (String, Option<u32>, u64);

/// The connected daemons and the last poll.
#[derive(Default)]
pub(crate) struct Poller {
    table: Mutex<Table>,
    sequence: watch::Sender<u64>,
    /// Notified when the last awaited daemon has answered or gone.
    complete: Notify,
    /// The last result, and when it was complete. The lock is held during a poll.
    last: tokio::sync::Mutex<Option<(Instant, Arc<GetActivityReply>)>>,
}

#[derive(Default)]
struct Table {
    streams: usize,
    daemons: BTreeMap<Identity, Daemon>,
    /// How many daemons have `is_awaited` set.
    awaited: usize,
    /// The answers to the current poll.
    reply: GetActivityReply,
    /// The number of volumes in `reply`.
    volumes: usize,
}

#[derive(Default)]
struct Daemon {
    streams: usize,
    is_awaited: bool,
}

/// One stream of a daemon. The daemon is polled until its last one is dropped.
pub(crate) struct Offer {
    poller: Arc<Poller>,
    identity: Identity,
    polls: watch::Receiver<u64>,
}

impl Poller {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the daemon that `first` identifies. `None` at either limit of streams.
    pub(crate) fn add(self: &Arc<Self>, first: ActivityReport) -> Option<Offer> {
        let of = |incarnation| (first.host.clone(), first.osd, incarnation);
        let (identity, mut table) = (of(first.incarnation), self.table());
        let own_streams: usize = table.daemons.range(of(0)..=of(u64::MAX)).map(|(_, daemon)| daemon.streams).sum();
        if table.streams >= MAX_STREAMS || own_streams >= MAX_DAEMON_STREAMS {
            return None;
        }
        table.streams += 1;
        table.daemons.entry(identity.clone()).or_default().streams += 1;
        Some(Offer { poller: Arc::clone(self), identity, polls: self.sequence.subscribe() })
    }

    /// The result of a new poll, of the one in progress, or of one that has just ended.
    pub(crate) async fn read(&self) -> Arc<GetActivityReply> {
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((_, reply)) = last.as_ref().filter(|(ended, _)| *ended + REUSE >= asked) {
            return Arc::clone(reply);
        }
        self.begin_poll();
        let complete = async {
            while self.table().awaited > 0 {
                self.complete.notified().await;
            }
        };
        let _ = tokio::time::timeout(POLL_TIMEOUT, complete).await;
        Arc::clone(&last.insert((Instant::now(), Arc::new(self.end_poll()))).1)
    }

    /// Also discards a poll whose reader went away.
    fn begin_poll(&self) {
        let mut table = self.table();
        table.daemons.values_mut().for_each(|daemon| daemon.is_awaited = true);
        table.awaited = table.daemons.len();
        (table.reply, table.volumes) = Default::default();
        self.sequence.send_modify(|sequence| *sequence += 1);
    }

    fn end_poll(&self) -> GetActivityReply {
        let mut table = self.table();
        let mut reply = std::mem::take(&mut table.reply);
        for (identity, daemon) in &mut table.daemons {
            if std::mem::take(&mut daemon.is_awaited) {
                reply.silent.push(silent(identity));
            }
        }
        table.awaited = 0;
        reply
    }

    fn stop_awaiting(&self, table: &mut Table, identity: &Identity) -> bool {
        let daemon = table.daemons.get_mut(identity).expect("a daemon is listed while it has a stream");
        let was_awaited = std::mem::take(&mut daemon.is_awaited);
        table.awaited -= usize::from(was_awaited);
        if was_awaited && table.awaited == 0 {
            self.complete.notify_one();
        }
        was_awaited
    }
}

fn silent((host, osd, _): &Identity) -> ActivityReport {
    ActivityReport { host: host.clone(), osd: *osd, ..ActivityReport::default() }
}

impl Offer {
    /// Waits for the next poll, and returns its sequence number.
    pub(crate) async fn next_poll(&mut self) -> u64 {
        self.polls.changed().await.expect("the offer keeps the sender alive");
        *self.polls.borrow_and_update()
    }

    /// Records the daemon's first answer to the current poll, under the identity that the stream was opened with.
    pub(crate) fn answer(&self, report: ActivityReport) {
        let mut table = self.poller.table();
        let is_current = report.sequence == *self.poller.sequence.borrow();
        if !is_current || !self.poller.stop_awaiting(&mut table, &self.identity) {
            return;
        }
        if table.volumes + report.volumes.len() > MAX_REPLY_VOLUMES {
            return table.reply.silent.push(silent(&self.identity));
        }
        table.volumes += report.volumes.len();
        let (host, osd, incarnation) = self.identity.clone();
        table.reply.reports.push(ActivityReport { host, osd, incarnation, ..report });
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        let mut table = self.poller.table();
        table.streams -= 1;
        let daemon = table.daemons.get_mut(&self.identity).expect("a daemon is listed while it has a stream");
        daemon.streams -= 1;
        if daemon.streams == 0 {
            self.poller.stop_awaiting(&mut table, &self.identity);
            table.daemons.remove(&self.identity);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn report(host: &str, sequence: u64) -> ActivityReport {
        ActivityReport { host: host.into(), sequence, ..ActivityReport::default() }
    }

    fn hosts(reports: &[ActivityReport]) -> Vec<&str> {
        reports.iter().map(|report| report.host.as_str()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_one_poll_and_a_daemon_with_two_streams_counts_once() {
        let (poller, began) = (Arc::<Poller>::default(), Instant::now());
        let mut offers = [(); 2].map(|()| poller.add(report("a", 0)).unwrap());
        assert_eq!(offers[0].next_poll().now_or_never(), None, "no reader, no poll");
        let answers = async {
            for offer in &mut offers {
                let sequence = offer.next_poll().await;
                offer.answer(report("claims to be another", sequence));
            }
        };
        let (first, second, ()) = tokio::join!(poller.read(), poller.read(), answers);
        assert_eq!((hosts(&first.reports), hosts(&first.silent), began.elapsed()), (vec!["a"], vec![], Duration::ZERO));
        assert!(Arc::ptr_eq(&first, &second) && Arc::ptr_eq(&first, &poller.read().await));
        assert_eq!(offers[0].next_poll().now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_is_silent_and_a_daemon_that_left_is_not_awaited() {
        let poller = Arc::<Poller>::default();
        let mut late = poller.add(report("late", 0)).unwrap();
        for _ in 0..2 {
            let answer = async {
                let sequence = late.next_poll().await;
                late.answer(report("late", sequence - 1));
            };
            let (reply, ()) = tokio::join!(poller.read(), answer);
            assert_eq!((hosts(&reply.reports), hosts(&reply.silent)), (vec![], vec!["late"]));
            tokio::time::sleep(REUSE * 2).await;
        }
        let began = Instant::now();
        let (reply, _) = tokio::join!(poller.read(), async move { late.next_poll().await });
        assert_eq!((&*reply, began.elapsed()), (&GetActivityReply::default(), Duration::ZERO));
    }

    #[test]
    fn a_report_beyond_the_limit_of_volumes_is_not_kept() {
        let poller = Arc::<Poller>::default();
        let offers = ["a", "b"].map(|host| poller.add(report(host, 0)).unwrap());
        for sequence in [1, 2] {
            poller.begin_poll();
            for (offer, count) in offers.iter().zip([MAX_REPLY_VOLUMES, 1]) {
                let volumes = vec![cairn_proto::meta::VolumeActivity::default(); count];
                offer.answer(ActivityReport { volumes, ..report("", sequence) });
            }
            assert_eq!(hosts(&poller.table().reply.reports), ["a"]);
            assert_eq!(hosts(&poller.end_poll().silent), ["b"]);
        }
    }

    #[test]
    fn streams_are_limited_for_each_daemon_and_in_all() {
        let poller = Arc::<Poller>::default();
        let add = |host: &str, incarnation| poller.add(ActivityReport { incarnation, ..report(host, 0) });
        let mut offers: Vec<Offer> = (0..u64::MAX).map_while(|incarnation| add("a", incarnation)).collect();
        assert_eq!(offers.len(), MAX_DAEMON_STREAMS);
        offers.extend((0..u64::MAX).map_while(|host| add(&host.to_string(), 0)));
        assert_eq!(offers.len(), MAX_STREAMS);
        offers.pop();
        assert!(poller.add(report("b", 0)).is_some());
    }
}
