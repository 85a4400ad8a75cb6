//! The `Upgrade` service: announcing a daemon's build to every member, and the administrator's calls.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use cairn_proto::meta::upgrade_client::UpgradeClient;
use cairn_proto::meta::{
    AbortFinalizeReply, AbortFinalizeRequest, AnnounceRequest, FinalizeReply, FinalizeRequest, StatusRequest,
    UpgradeStatusReply, UpgradeStatusRequest,
};
use cairn_types::{ClusterVersion, Feature, NotFinalized};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::{MetaClient, MetaError, activity, conditions};

/// How long a call keeps trying, and how long one member may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_ATTEMPT: Duration = Duration::from_secs(2);
const FINALIZE_ATTEMPT: Duration = Duration::from_secs(20);

/// Pauses before a member is dialled again. The longest bounds how long a restarted member misses an announcement.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member may take to accept an announcement, including the time to connect.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The members use the same values, so both ends give up a stream within 15 s of a partition. TCP keepalive would not do:
/// it sends no probes while data is unacknowledged.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

impl MetaClient {
    /// Which build each daemon runs.
    ///
    /// # Errors
    /// [`MetaError`]; the code is `Unimplemented` when every member that answers runs release 0.1.0.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatusReply, MetaError> {
        let call = |channel, request| async move { UpgradeClient::new(channel).get_upgrade_status(request).await };
        self.call_upgraded(CALL_TIMEOUT, STATUS_ATTEMPT, UpgradeStatusRequest {}, call).await
    }

    /// Raises the cluster version to the newest that the members support. There is no rollback afterwards.
    ///
    /// # Errors
    /// As [`Self::upgrade_status`]; refused while a daemon is behind.
    pub async fn finalize_upgrade(&self, request: FinalizeRequest) -> Result<FinalizeReply, MetaError> {
        let call = |channel, request| async move { UpgradeClient::new(channel).finalize(request).await };
        self.call_upgraded(CALL_TIMEOUT, FINALIZE_ATTEMPT, request, call).await
    }

    /// Undoes a finalize that failed part way.
    ///
    /// # Errors
    /// As [`Self::upgrade_status`]; refused when the finalize has taken effect.
    pub async fn abort_finalize(&self) -> Result<AbortFinalizeReply, MetaError> {
        let call = |channel, request| async move { UpgradeClient::new(channel).abort_finalize(request).await };
        self.call_upgraded(CALL_TIMEOUT, FINALIZE_ATTEMPT, AbortFinalizeRequest {}, call).await
    }

    /// Call this before sending a request field that belongs to `feature`: an older member would drop the field and
    /// carry out the rest of the request.
    ///
    /// # Errors
    /// [`MetaError`]; refused with `FailedPrecondition` when the upgrade that enables `feature` is not finalized.
    pub async fn require_feature(&self, feature: Feature) -> Result<(), MetaError> {
        self.cluster_version().await?.require(feature).map_err(|error| MetaError::Refused {
            code: Code::FailedPrecondition,
            message: error.to_string(),
            remedy: NotFinalized::REMEDY.to_owned(),
            reason: "UNSUPPORTED_VERSION".to_owned(),
        })
    }

    pub(crate) async fn cluster_version(&self) -> Result<ClusterVersion, MetaError> {
        let status = self.status(StatusRequest { confirmed: true }).await?;
        Ok(ClusterVersion::from_wire(status.cluster_version))
    }
}

/// Tells every member which build this daemon runs and which [`conditions`] it has, for as long as the future is
/// polled. The same connections answer polls for the counters of [`crate::offer_activity`]. `seeds` are `host:port` of some
/// members; the others are learnt from them.
pub async fn announce(seeds: Vec<String>, daemon: AnnounceRequest) -> Infallible {
    let (learn, mut members) = watch::channel(Vec::new());
    let mut tasks = JoinSet::new();
    let mut streams: BTreeMap<String, AbortHandle> = BTreeMap::new();
    loop {
        let wanted: Vec<String> = seeds.iter().chain(members.borrow_and_update().iter()).cloned().collect();
        streams.extract_if(.., |address, _| !wanted.contains(address)).for_each(|(_, task)| task.abort());
        for address in wanted {
            let stream = announce_to(address.clone(), daemon.clone(), learn.clone());
            streams.entry(address).or_insert_with(|| tasks.spawn(stream));
        }
        while tasks.try_join_next().is_some() {}
        // `learn` is still held here, so the channel stays open.
        let _ = members.changed().await;
    }
}

async fn announce_to(address: String, daemon: AnnounceRequest, learn: watch::Sender<Vec<String>>) {
    // A malformed address is reported by the daemon's own client.
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{address}")) else { return };
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let (accepted, connections) = watch::channel(None);
    tokio::select! {
        never = keep_announced(&endpoint, daemon, learn, &accepted) => match never {},
        never = activity::offer_to(connections) => match never {},
    }
}

/// `accepted` gets the connection each time the member accepts an announcement.
async fn keep_announced(
    endpoint: &Endpoint,
    daemon: AnnounceRequest,
    learn: watch::Sender<Vec<String>>,
    accepted: &watch::Sender<Option<Channel>>,
) -> Infallible {
    let connect = || cairn_identity::grpc::channel(endpoint, cairn_identity::installed());
    let mut channel = connect();
    let mut changes = conditions::changes();
    let mut pause = FIRST_PAUSE;
    // The previous stream stays open until the next one is, so that the daemon is never missing at the member.
    let mut stream = None;
    loop {
        changes.mark_unchanged();
        let request = AnnounceRequest { conditions: conditions::current(), ..daemon.clone() };
        let mut client = UpgradeClient::new(channel.clone());
        if let Ok(Ok(reply)) = tokio::time::timeout(ANNOUNCE_TIMEOUT, client.announce(request)).await {
            accepted.send_replace(Some(channel.clone()));
            let replies = stream.insert(reply.into_inner());
            loop {
                let reply = tokio::select! {
                    reply = replies.message() => reply,
                    _ = changes.changed() => break,
                };
                let Ok(Some(reply)) = reply else { break };
                pause = FIRST_PAUSE;
                learn.send_replace(reply.members);
            }
        } else {
            // The connection may be half-open, and a call on it would wait for TCP's retransmissions.
            accepted.send_replace(None);
            channel = connect();
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const HOST: &[u8] = b"announcing-host";
    /// HTTP/2 frames that open the reply stream: SETTINGS, HEADERS with status 200, and DATA with an empty message.
    const OPEN_STREAM: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x01\x01\x04\0\0\0\x01\x88\0\0\x05\0\0\0\0\0\x01\0\0\0\0\0";

    /// Plays a member that reads one announcement, accepts it or not, and is then silent with its connection open.
    async fn dials_again(accept: bool, silence: Duration) -> bool {
        let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (learn, mut learnt) = watch::channel(Vec::new());
        let daemon = AnnounceRequest { host: String::from_utf8_lossy(HOST).into_owned(), ..AnnounceRequest::default() };
        tokio::spawn(announce_to(member.local_addr().unwrap().to_string(), daemon, learn));
        let (mut connection, _) = member.accept().await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(HOST) {
            received.push(connection.read_u8().await.unwrap());
        }
        if accept {
            connection.write_all(OPEN_STREAM).await.unwrap();
            learnt.changed().await.unwrap();
        }
        tokio::time::pause();
        tokio::time::sleep(silence).await;
        tokio::time::resume();
        tokio::time::timeout(Duration::from_secs(5), member.accept()).await.is_ok()
    }

    #[tokio::test]
    async fn an_unanswered_announcement_is_repeated_on_a_new_connection() {
        assert!(dials_again(false, ANNOUNCE_TIMEOUT).await);
    }

    #[tokio::test]
    async fn a_half_open_stream_is_replaced() {
        assert!(dials_again(true, PING_INTERVAL + PING_TIMEOUT).await);
    }
}
