//! The bridge between the event loop and the metadata service. The loop sends requests through a bounded channel; results
//! come back as events through the inbox and the waker. The loop never waits for the metadata service.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_meta_client::{MapWatch, MetaClient};
use cairn_osd_core::{CasOutcome, CasToken, DownEvidence, PgChange, PgDecision};
use cairn_proto::meta;
use cairn_types::map::{ClusterMap, PgConfig};
use cairn_types::scrub::{Damage, DamagedBlock, ScrubOutcome};
use cairn_types::{ConfVersion, Epoch, Incarnation, OsdId, PgId, SnapId, VolumeId};
use mio::Waker;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::shard;

/// Interval between reports, and the longer interval after a report with no change in either direction. Even if one attempt
/// is lost at an unresponsive member, the gap stays below the metadata service's timeout.
const REPORT_MS: u64 = 1000;
pub(crate) const IDLE_REPORT_MS: u64 = 2000;

/// Capacity of the request channel. The core sends few requests, and has each outstanding at most once.
pub(crate) const MAX_CONTROL_REQUESTS: usize = 4096;

/// A request from the event loop to the metadata service.
#[derive(Debug)]
pub(crate) enum ControlRequest {
    /// Propose these compare-and-swaps as one command.
    Propose(CasToken, Vec<PgChange>),
    /// Report this OSD as down.
    Down(OsdId, Incarnation, DownEvidence),
    /// Report that this PG has no data of a deleted volume, or no layer above these snapshots. Valid for this interval.
    Purged(VolumeId, PgId, Vec<SnapId>, ConfVersion),
    /// This epoch is durable here.
    Acknowledge(Epoch),
    /// Report the outcome of a scrub.
    Scrubbed(Box<ScrubOutcome>),
    /// Disk statistics for the next report.
    Disk {
        /// Bytes stored.
        used: u64,
        /// Age of the oldest unfinished operation.
        oldest_io_ms: u32,
    },
}

/// An event for the event loop from the control task or the disk monitor.
#[derive(Debug)]
pub(crate) enum ControlEvent {
    /// A newer map.
    Map(Arc<ClusterMap>),
    /// The outcome of a proposal.
    Decided(CasToken, CasOutcome),
    /// Scrub these PGs.
    Scrub(Vec<meta::ScrubOrder>),
    /// The metadata service has received the outcome of this scrub order.
    ScrubReported(PgId, u64),
    /// The disk now has this many bytes, which differs from the store's length.
    DiskResized(u64),
    /// From the disk monitor: retry what found no space, and begin a trim round if `trim`.
    DiskTick { trim: bool },
    /// This incarnation was declared dead.
    Dead,
    /// Shut down gracefully.
    Shutdown,
}

/// The event loop's queue of control events, and its waker.
pub(crate) struct Inbox {
    events: Mutex<Vec<ControlEvent>>,
    waker: Arc<Waker>,
}

impl Inbox {
    pub(crate) fn new(waker: Arc<Waker>) -> Self {
        Self { events: Mutex::default(), waker }
    }

    pub(crate) fn put(&self, event: ControlEvent) {
        let mut events = self.events.lock().expect("the lock is not poisoned");
        // Keep only the newest map, so that old ones do not pile up behind a slow loop.
        if matches!(event, ControlEvent::Map(_)) {
            events.retain(|event| !matches!(event, ControlEvent::Map(_)));
        }
        events.push(event);
        drop(events);
        if let Err(error) = self.waker.wake() {
            tracing::error!(
                %error,
                "cannot wake the event loop of the OSD; an update from the metadata service may be handled late"
            );
        }
    }

    pub(crate) fn take(&self) -> Vec<ControlEvent> {
        std::mem::take(&mut *self.events.lock().expect("the lock is not poisoned"))
    }
}

/// The metadata service's side of the bridge.
pub(crate) struct Control {
    pub(crate) client: MetaClient,
    pub(crate) osd: OsdId,
    pub(crate) incarnation: Incarnation,
    pub(crate) inbox: Arc<Inbox>,
}

/// The contents of the next report.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Report {
    acked: Epoch,
    used: u64,
    oldest_io_ms: u32,
}

impl Control {
    /// Serves the loop's requests and forwards maps to it, until the channel closes.
    pub(crate) async fn run(self, mut requests: mpsc::Receiver<ControlRequest>, mut maps: MapWatch) {
        let this = Arc::new(self);
        let mut tasks = JoinSet::new();
        let (report, reports) = tokio::sync::watch::channel(Report::default());
        tasks.spawn(Arc::clone(&this).report_forever(reports));
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(ControlRequest::Acknowledge(epoch)) => {
                        report.send_if_modified(|report| std::mem::replace(&mut report.acked, epoch) != epoch);
                    }
                    Some(ControlRequest::Disk { used, oldest_io_ms }) => {
                        // Sent with the next report, but does not trigger one.
                        report.send_if_modified(|report| {
                            (report.used, report.oldest_io_ms) = (used, oldest_io_ms);
                            false
                        });
                    }
                    Some(request) => {
                        tasks.spawn(Arc::clone(&this).ask(request));
                    }
                    None => break,
                },
                changed = maps.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let map = Arc::clone(&maps.borrow_and_update());
                    this.inbox.put(ControlEvent::Map(map));
                }
                Some(_) = tasks.join_next() => {}
            }
        }
        tasks.shutdown().await;
    }

    async fn ask(self: Arc<Self>, request: ControlRequest) {
        let outcome = match request {
            ControlRequest::Propose(token, changes) => {
                let outcome = self.propose(changes).await;
                self.inbox.put(ControlEvent::Decided(token, outcome));
                return;
            }
            ControlRequest::Down(osd, incarnation, evidence) => {
                let evidence = match evidence {
                    DownEvidence::Silent => meta::DownEvidence::Silent,
                    DownEvidence::Refused => meta::DownEvidence::Refused,
                };
                self.client.osd_is_down(Some(self.osd), osd, incarnation, evidence).await.map(|_| ())
            }
            ControlRequest::Purged(volume, pg, snapshots, interval) => {
                self.client.purged((self.osd, self.incarnation), (volume, pg), &snapshots, interval).await
            }
            ControlRequest::Scrubbed(outcome) => {
                let (pg, order) = (outcome.pg, outcome.order);
                let reported = self.client.report_scrub(self.scrub_report(&outcome)).await;
                if reported.is_ok() {
                    self.inbox.put(ControlEvent::ScrubReported(pg, order));
                }
                reported.map(|_| ())
            }
            ControlRequest::Acknowledge(_) | ControlRequest::Disk { .. } => return,
        };
        if let Err(error) = outcome {
            tracing::warn!(%error, "report to the metadata service failed; it will be retried if it still applies");
        }
    }

    fn scrub_report(&self, outcome: &ScrubOutcome) -> meta::ReportScrubRequest {
        let block = |block: &DamagedBlock| meta::DamagedBlock {
            volume: block.object.volume.0,
            object: block.object.index,
            snapshot: block.object.snapshot.0,
            offset: block.offset,
            copies_differ: block.damage == Damage::CopiesDiffer,
        };
        let found = outcome.found.iter().map(|(osd, copies)| meta::BadCopies { osd: osd.0, copies: *copies });
        let orphans = outcome.orphans.iter();
        let orphans = orphans.map(|(volume, objects)| meta::Orphans { volume: volume.0, objects: *objects });
        meta::ReportScrubRequest {
            mutation: None,
            reporter: self.osd.0,
            incarnation: self.incarnation.0,
            pg: Some(outcome.pg.into()),
            deep: outcome.deep,
            order: outcome.order,
            findings: Some(meta::ScrubFindings {
                objects: outcome.objects,
                blocks: outcome.blocks,
                found: found.collect(),
                repaired: outcome.repaired,
                damaged: outcome.damaged_count,
                damaged_blocks: outcome.damaged.iter().map(block).collect(),
                orphaned: outcome.orphan_count,
                orphans: orphans.collect(),
            }),
        }
    }

    /// A refusal means that nothing changed. Without a reply the outcome is unknown.
    async fn propose(&self, changes: Vec<PgChange>) -> CasOutcome {
        let request = meta::ChangePgsRequest {
            mutation: None,
            reporter: self.osd.0,
            incarnation: self.incarnation.0,
            changes: changes.iter().map(change_to).collect(),
        };
        match self.client.change_pgs(request).await {
            Ok(reply) => {
                let decisions: Option<Vec<PgDecision>> = reply.outcomes.into_iter().map(decision_from).collect();
                match decisions {
                    Some(decisions) => CasOutcome::Decided { epoch: Epoch(reply.epoch), decisions },
                    None => CasOutcome::Unknown,
                }
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "no reply from the metadata service to a change of a PG's OSDs; it may or may not have been applied"
                );
                CasOutcome::Unknown
            }
        }
    }

    async fn report_forever(self: Arc<Self>, mut reports: tokio::sync::watch::Receiver<Report>) {
        let mut last = None;
        loop {
            let report = *reports.borrow_and_update();
            let (same, mut pause) = (last.replace(report) == Some(report), REPORT_MS);
            let request = meta::ReportOsdRequest {
                id: self.osd.0,
                incarnation: self.incarnation.0,
                acked_epoch: report.acked.0,
                used: report.used,
                oldest_io_ms: report.oldest_io_ms.into(),
            };
            match self.client.report_osd(request).await {
                Ok(reply) if reply.dead => self.inbox.put(ControlEvent::Dead),
                Ok(reply) if !reply.scrubs.is_empty() => self.inbox.put(ControlEvent::Scrub(reply.scrubs)),
                Ok(_) if same => pause = IDLE_REPORT_MS,
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot send OSD report to the metadata service"),
            }
            let now = shard::now();
            tokio::select! {
                changed = reports.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(Duration::from_nanos(now.next_whole_ms(pause).0 - now.0)) => {}
            }
        }
    }
}

fn change_to(change: &PgChange) -> meta::PgChange {
    let ids = |osds: &[OsdId]| osds.iter().map(|osd| osd.0).collect();
    meta::PgChange {
        pg: Some(change.pg.into()),
        expect_c: change.expect_c.0,
        primary: change.primary.map(|osd| osd.0),
        isr: ids(&change.isr),
        acting: ids(&change.acting),
        backfill: ids(&change.backfill),
        split_at: change.split_at.map(Into::into),
    }
}

fn decision_from(outcome: meta::PgOutcome) -> Option<PgDecision> {
    if !outcome.refused.is_empty() {
        tracing::info!(pg = ?outcome.pg, reason = outcome.refused, "change of a PG's OSDs refused by the metadata service");
    }
    let (pg, now) = <(PgId, PgConfig)>::try_from(outcome.now?).ok()?;
    Some(PgDecision { pg, applied: outcome.applied, now })
}
