//! The `Activity` gRPC service.

use std::sync::Arc;
use std::time::Duration;

use cairn_proto::MAX_ANNOUNCED_TEXT;
use cairn_proto::meta::activity_server::{Activity, ActivityServer};
use cairn_proto::meta::{ActivityPoll, ActivityReport, GetActivityReply, GetActivityRequest};
use cairn_types::OsdId;
use cairn_types::security::{Principal, Role};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use super::errors::{explained, status};
use crate::access;
use crate::activity::{MAX_DAEMON_STREAMS, MAX_STREAMS, Offer, Poller};
use crate::gateway::Gateway;

/// The most volumes in one report: twice as many as a node can attach.
const MAX_VOLUMES: usize = 1024;
/// A volume takes at most 190 bytes.
const MAX_REPORT_BYTES: usize = 256 << 10;
/// How long a new stream may take to identify its daemon.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct ActivityService {
    poller: Arc<Poller>,
    gateway: Gateway,
    stop: CancellationToken,
}

impl ActivityService {
    pub(crate) fn server(gateway: Gateway, stop: CancellationToken) -> ActivityServer<Self> {
        ActivityServer::new(Self { poller: Arc::default(), gateway, stop }).max_decoding_message_size(MAX_REPORT_BYTES)
    }

    /// A node may report only as its attach daemon, and an OSD credential only for the OSDs of its host.
    async fn authorize(&self, caller: &Principal, first: &ActivityReport) -> Result<(), Status> {
        let is_own = match (caller.role(), first.osd.map(OsdId)) {
            (Role::Admin, _) => true,
            _ if first.host != caller.name() => false,
            (Role::Node, None) => true,
            (Role::Osd, Some(osd)) => {
                // A member that lags behind refuses a new OSD, which then tries again.
                let host =
                    self.gateway.local(move |machine, _| Some(machine.map().osds.get(&osd)?.location.host.clone()));
                host.await.map_err(status)?.as_deref() == Some(caller.name())
            }
            _ => false,
        };
        if is_own {
            return Ok(());
        }
        let daemon = first.osd.map_or_else(|| "the attach daemon".to_owned(), |osd| OsdId(osd).to_string());
        let message = format!("{caller} may not report the activity of {daemon} on `{}`", first.host);
        Err(explained(Code::PermissionDenied, &message, "give the daemon the credential of its own host and role"))
    }
}

#[tonic::async_trait]
impl Activity for ActivityService {
    type OfferActivityStream = BoxStream<'static, Result<ActivityPoll, Status>>;

    async fn offer_activity(
        &self,
        request: Request<Streaming<ActivityReport>>,
    ) -> Result<Response<Self::OfferActivityStream>, Status> {
        let caller = access::principal(&request).cloned();
        let mut reports = request.into_inner();
        let first = tokio::time::timeout(FIRST_REPORT_TIMEOUT, reports.message()).await.unwrap_or(Ok(None))?;
        let first = first.ok_or_else(|| Status::invalid_argument("an activity stream must begin with a report"))?;
        if !(1..=MAX_ANNOUNCED_TEXT).contains(&first.host.len()) || first.host.contains(char::is_control) {
            let message =
                format!("a daemon's host must have 1 to {MAX_ANNOUNCED_TEXT} bytes and no control characters");
            return Err(Status::invalid_argument(message));
        }
        if let Some(caller) = &caller {
            self.authorize(caller, &first).await?;
        }
        let full = || {
            let limits = format!("{MAX_DAEMON_STREAMS} for one daemon, {MAX_STREAMS} in all");
            Status::resource_exhausted(format!("this member is at its limit of activity streams: {limits}"))
        };
        let offer = self.poller.add(first).ok_or_else(full)?;
        // The stream owns the offer, and is dropped when the daemon's connection closes.
        let polls = futures::stream::try_unfold((offer, reports), async |(mut offer, mut reports)| {
            Ok(next_poll(&mut offer, &mut reports).await?.map(|poll| (poll, (offer, reports))))
        });
        Ok(Response::new(polls.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn get_activity(&self, _: Request<GetActivityRequest>) -> Result<Response<GetActivityReply>, Status> {
        let reply = self.poller.read().await;
        // A member that stops has closed its streams, and would report an empty cluster.
        if self.stop.is_cancelled() {
            return Err(Status::unavailable("this metadata member is stopping"));
        }
        Ok(Response::new(GetActivityReply::clone(&reply)))
    }
}

/// Records the daemon's reports until there is a poll to send. `None` when the daemon has closed the stream.
async fn next_poll(offer: &mut Offer, reports: &mut Streaming<ActivityReport>) -> Result<Option<ActivityPoll>, Status> {
    loop {
        let report = tokio::select! {
            sequence = offer.next_poll() => return Ok(Some(ActivityPoll { sequence })),
            report = reports.message() => report?,
        };
        let Some(report) = report else { return Ok(None) };
        if report.volumes.len() > MAX_VOLUMES {
            return Err(Status::invalid_argument(format!("an activity report may have at most {MAX_VOLUMES} volumes")));
        }
        offer.answer(report);
    }
}
