//! Selects the store member to use, and detects unresponsive members.
//!
//! A member that lost power returns no errors: calls hang, and its watches look idle. Members in use are therefore probed
//! continuously with a read. HTTP/2 pings would not work: etcd closes connections that ping often, and a member without
//! quorum still answers them.

use bytes::Bytes;
use cairn_proto::etcdserverpb::RangeRequest;
use cairn_proto::etcdserverpb::kv_client::KvClient;
use futures::future::join_all;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// Probe interval.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// If a member in use takes longer than this, all members are probed.
const PROMPT: Duration = Duration::from_millis(250);
/// A member that takes longer than this while another responds is abandoned.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// When none has answered for so long, this server is cut off.
const CUT_OFF: Duration = Duration::from_secs(10);

/// A connection to each, one of them in use.
#[derive(Debug)]
pub(super) struct Members {
    all: Vec<Member>,
    current: AtomicUsize,
    pub(super) cut_off: watch::Sender<bool>,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) channel: Channel,
    number: usize,
    /// Has one receiver per call that is waiting for this member.
    silent: watch::Sender<()>,
}

impl Members {
    /// Connects on first use, with the storage credentials of this process if it has any.
    pub(super) fn new(urls: &[String]) -> Result<Members, tonic::transport::Error> {
        let mut all = Vec::new();
        for (number, url) in urls.iter().enumerate() {
            let endpoint = Endpoint::from_shared(url.clone())?
                .connect_timeout(Duration::from_secs(2))
                .http2_keep_alive_interval(Duration::from_secs(10))
                .keep_alive_timeout(Duration::from_secs(5));
            let channel = cairn_identity::grpc::channel(&endpoint, cairn_identity::installed());
            all.push(Member { channel, number, silent: watch::Sender::new(()) });
        }
        Ok(Members { all, current: AtomicUsize::new(0), cut_off: watch::Sender::new(false) })
    }

    pub(super) fn current(&self) -> &Member {
        &self.all[self.current.load(Ordering::Relaxed)]
    }

    /// Goes on to the next. Calls that fail together move on once: a step for each might come round to the same member.
    pub(super) fn leave(&self, failed: &Member) {
        self.replace(failed, (failed.number + 1) % self.all.len());
    }

    fn replace(&self, failed: &Member, by: usize) {
        let _ = self.current.compare_exchange(failed.number, by, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Probes the members until dropped.
    pub(super) async fn listen(&self) {
        let mut heard = Instant::now();
        loop {
            if self.those_in_use_answer().await || self.drop_unresponsive().await {
                heard = Instant::now();
            }
            let cut_off = heard.elapsed() > CUT_OFF;
            self.cut_off.send_if_modified(|was| std::mem::replace(was, cut_off) != cut_off);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn those_in_use_answer(&self) -> bool {
        let current = self.current().number;
        let in_use = self.all.iter().filter(|member| member.number == current || member.silent.receiver_count() > 0);
        let answers = join_all(in_use.map(Member::answers));
        tokio::time::timeout(PROMPT, answers).await.is_ok_and(|answers| !answers.contains(&false))
    }

    /// Whether any has answered.
    async fn drop_unresponsive(&self) -> bool {
        let answers = join_all(self.all.iter().map(Member::answers)).await;
        let Some(alive) = answers.iter().position(|answered| *answered) else { return false };
        for member in self.all.iter().filter(|member| !answers[member.number]) {
            self.replace(member, alive);
            member.silent.send_replace(());
        }
        true
    }
}

impl Member {
    /// Waits for this member's response, or fails once the member is found unresponsive.
    pub(super) async fn unless_unresponsive<T>(
        &self,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut silent = self.silent.subscribe();
        tokio::select! {
            biased;
            answer = answer => answer,
            _ = silent.changed() => Err(Status::unavailable("the store member is not responding")),
        }
    }

    async fn answers(&self) -> bool {
        let mut client = KvClient::new(self.channel.clone());
        let read = client.range(RangeRequest { key: Bytes::from_static(b"/registry/pulse"), ..Default::default() });
        matches!(tokio::time::timeout(MEMBER_TIMEOUT, read).await, Ok(Ok(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::Members;

    #[tokio::test]
    async fn calls_that_fail_together_move_on_once() {
        let members = Members::new(&["http://a", "http://b", "http://c"].map(str::to_owned)).expect("URLs");
        let dead = members.current();
        (0..3).for_each(|_| members.leave(dead));
        assert_eq!(members.current().number, 1);
    }
}
