//! The `Activity` service: reading the daemons' I/O counters, and offering those of this process.
//!
//! The counters' source belongs to the process, like [`crate::conditions`]. [`crate::announce`] offers it to every member.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use cairn_proto::meta::activity_client::ActivityClient;
use cairn_proto::meta::{ActivityReport, GetActivityReply, GetActivityRequest};
use futures::SinkExt;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::calls::{ATTEMPT, TIMEOUT};
use crate::endpoints::MAX_RESPONSE_BYTES;
use crate::{MetaClient, MetaError};

/// How long a member may take to accept a stream.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pauses before a member that refused the stream, or does not have the service, is asked again.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

static SOURCE: LazyLock<watch::Sender<Option<Arc<Source>>>> = LazyLock::new(watch::Sender::default);

struct Source {
    incarnation: u64,
    started: Instant,
    read: Box<dyn Fn() -> ActivityReport + Send + Sync>,
}

impl Source {
    fn report(&self, sequence: u64) -> ActivityReport {
        let counters = (self.read)();
        let clock_us = self.started.elapsed().as_micros() as u64;
        ActivityReport { sequence, incarnation: self.incarnation, clock_us, ..counters }
    }
}

/// Sets the source of this process's I/O counters, which starts a new incarnation. `read` is called for each poll and must not
/// block. It need not set the report's sequence, incarnation or clock.
pub fn offer_activity(read: impl Fn() -> ActivityReport + Send + Sync + 'static) {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    SOURCE.send_replace(Some(Arc::new(Source {
        incarnation: high ^ low,
        started: Instant::now(),
        read: Box::new(read),
    })));
}

/// Keeps a stream open to one member while this process has a source. `connections` has the connection on which that member
/// last accepted an announcement, so a restarted member gets a new stream at once.
pub(crate) async fn offer_to(mut connections: watch::Receiver<Option<Channel>>) -> Infallible {
    let mut sources = SOURCE.subscribe();
    let mut pause = FIRST_PAUSE;
    loop {
        let ready = sources.borrow_and_update().clone().zip(connections.borrow_and_update().clone());
        let is_ready = ready.is_some();
        if let Some((source, channel)) = ready {
            let ended = tokio::select! {
                ended = answer_polls(channel, &source, || pause = FIRST_PAUSE) => ended,
                Ok(()) = sources.changed() => continue,
            };
            if let Err(status) = ended {
                tracing::debug!(code = ?status.code(), message = status.message(), "activity stream ended");
            }
        }
        tokio::select! {
            Ok(()) = sources.changed() => {}
            Ok(()) = connections.changed() => {}
            () = tokio::time::sleep(pause), if is_ready => pause = (pause * 2).min(LONGEST_PAUSE),
        }
    }
}

async fn answer_polls(channel: Channel, source: &Source, on_accept: impl FnOnce()) -> Result<(), Status> {
    let closed = |_| Status::cancelled("the stream is closed");
    let (mut reports, outgoing) = futures::channel::mpsc::channel(1);
    let ActivityReport { host, osd, incarnation, .. } = source.report(0);
    reports.feed(ActivityReport { host, osd, incarnation, ..ActivityReport::default() }).await.map_err(closed)?;
    let mut client = ActivityClient::new(channel);
    let accepted = tokio::time::timeout(OFFER_TIMEOUT, client.offer_activity(outgoing)).await;
    let mut polls = accepted.map_err(|_| Status::deadline_exceeded("the member does not answer"))??.into_inner();
    on_accept();
    while let Some(poll) = polls.message().await? {
        reports.feed(source.report(poll.sequence)).await.map_err(closed)?;
    }
    Ok(())
}

impl MetaClient {
    /// The I/O counters of every connected attach daemon and OSD. It needs no quorum.
    ///
    /// # Errors
    /// [`MetaError`]; the code is `Unimplemented` when every member that answers is too old.
    pub async fn activity(&self) -> Result<GetActivityReply, MetaError> {
        let call = |channel, request| async move {
            let mut client = ActivityClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
            client.get_activity(request).await.map_err(unknown_method_as_unimplemented)
        };
        self.call_upgraded(TIMEOUT, ATTEMPT, GetActivityRequest {}, call).await.map_err(|error| match error {
            MetaError::Refused { code: code @ Code::Unimplemented, remedy, reason, .. } => {
                let message = format!("the metadata members are too old to report live I/O; {remedy}");
                MetaError::Refused { code, message, remedy, reason }
            }
            other => other,
        })
    }
}

/// With TLS, a member denies a method that it does not know to every role, before it looks for the service.
fn unknown_method_as_unimplemented(status: Status) -> Status {
    let is_unknown =
        status.code() == Code::PermissionDenied && MetaError::from(status.clone()).remedy().starts_with("no role may");
    if is_unknown { Status::unimplemented(status.message()) } else { status }
}
