//! Health checks that a member derives from its peers' messages rather than from the replicated state.

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_meta_client::conditions;
use cairn_proto::meta::{AnnounceRequest, ConditionKind, HealthCheck, HealthRequest};
use cairn_proto::meta_raft::raft_client::RaftClient;
use cairn_proto::meta_raft::{Hello, PeerFrame};

use crate::support::{Cluster, retry};

/// What the first member says under this code.
async fn check(cluster: &Cluster, code: &str) -> Option<HealthCheck> {
    let health = retry("it answers", async || cluster.meta(0).health(HealthRequest {}).await.ok()).await;
    health.into_inner().checks.into_iter().find(|check| check.code == code)
}

/// All members here have one clock, so the test speaks in the name of one that is stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_silent_or_whose_clock_is_off_is_named_until_it_is_well() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await;
    let welcome = RaftClient::new(cluster.channel(2)).greet(Hello { from: 1, ..Hello::default() }).await.unwrap();
    let hello = Hello { synced: u64::MAX, ..welcome.into_inner().hello.unwrap() };
    cluster.stop(2).await;
    let says = async |code, words: &str| {
        check(&cluster, code).await.filter(|check| matches!(&check.details[..], [only] if only.starts_with(words)))
    };
    retry("it is missed", async || says("META_DOWN", "member 3 at").await).await;
    let speak = async |off_ms: i64| {
        let now_ms = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64 + off_ms) as u64;
        let frame = PeerFrame { hello: Some(hello.clone()), now_ms, ..PeerFrame::default() };
        RaftClient::new(cluster.channel(0)).send(tokio_stream::once(frame)).await.unwrap();
    };
    for (off_ms, words) in [(2900, "the clock of member 3 is +2."), (-2100, "the clock of member 3 is -2.")] {
        retry("a little is no matter", async || {
            speak(off_ms / 2).await;
            check(&cluster, "META_CLOCK_SKEW").await.is_none().then_some(())
        })
        .await;
        let skew = retry(words, async || {
            speak(off_ms).await;
            says("META_CLOCK_SKEW", words).await
        })
        .await;
        assert!(skew.severity == "WARN" && skew.remedy.contains("NTP"), "{skew:?}");
    }
    // Its own frames tell the time too.
    cluster.restart(2).await;
    for code in ["META_DOWN", "META_CLOCK_SKEW"] {
        retry(code, async || check(&cluster, code).await.is_none().then_some(())).await;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_condition_of_a_daemon_is_shown_until_it_is_cleared_or_the_daemon_ends() {
    let mut cluster = Cluster::start(3).await;
    let daemon =
        tokio::spawn(cairn_meta_client::announce(vec![cluster.addresses[1].to_string()], AnnounceRequest::default()));
    let details = async || check(&cluster, "VOLUME_IO_STALLED").await.map(|check| check.details);
    let raise = |detail: &str| conditions::raise(ConditionKind::VolumeIoStalled, "volume `v`", detail);
    for (detail, shown) in [("one\nline".to_owned(), "one line".to_owned()), ("é".repeat(500), "é".repeat(128))] {
        raise(&detail);
        let expected = [format!("volume `v`: {shown}")];
        retry("it is shown", async || details().await.filter(|details| *details == expected)).await;
    }
    conditions::clear(ConditionKind::VolumeIoStalled, "volume `v`");
    retry("it is cleared", async || details().await.is_none().then_some(())).await;
    raise("again");
    retry("it is back", async || details().await).await;
    daemon.abort();
    retry("it ends with the daemon", async || details().await.is_none().then_some(())).await;
    conditions::clear(ConditionKind::VolumeIoStalled, "volume `v`");
    cluster.stop_all().await;
}
