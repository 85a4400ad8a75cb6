//! The `Activity` service: polls, silent daemons, limits, and a daemon's streams to every member.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_meta_client::MetaClient;
use cairn_proto::meta::activity_client::ActivityClient;
use cairn_proto::meta::{ActivityPoll, ActivityReport, AnnounceRequest, GetActivityReply, VolumeActivity};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::support::{Cluster, retry};

/// Opens a daemon's stream.
pub(crate) async fn offer(
    channel: Channel,
    host: &str,
    osd: Option<u32>,
) -> Result<(UnboundedSender<ActivityReport>, Streaming<ActivityPoll>), Status> {
    let (reports, outgoing) = unbounded();
    reports.unbounded_send(ActivityReport { host: host.into(), osd, ..ActivityReport::default() }).unwrap();
    Ok((reports, ActivityClient::new(channel).offer_activity(outgoing).await?.into_inner()))
}

async fn read(cluster: &Cluster, at: usize) -> Option<GetActivityReply> {
    MetaClient::new(&[cluster.addresses[at].to_string()]).unwrap().activity().await.ok()
}

fn of<'a>(reports: &'a [ActivityReport], host: &str) -> Vec<&'a ActivityReport> {
    reports.iter().filter(|report| report.host == host).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_that_does_not_answer_is_silent_and_bad_reports_are_refused() {
    let mut cluster = Cluster::start(1).await;
    cluster.leader().await;
    for host in ["", "line\nbreak", &"h".repeat(257)] {
        assert_eq!(offer(cluster.channel(0), host, None).await.unwrap_err().code(), Code::InvalidArgument, "{host}");
    }
    let (reports, mut polls) = offer(cluster.channel(0), "quiet", Some(4)).await.unwrap();
    let reply = retry("a reply", async || read(&cluster, 0).await).await;
    assert_eq!(reply.silent, [ActivityReport { host: "quiet".into(), osd: Some(4), ..ActivityReport::default() }]);
    assert!(of(&reply.reports, "quiet").is_empty());

    let sequence = polls.message().await.unwrap().unwrap().sequence;
    let volumes = vec![VolumeActivity::default(); 1025];
    reports.unbounded_send(ActivityReport { sequence, volumes, ..ActivityReport::default() }).unwrap();
    let ended = retry("the refusal", async || polls.message().await.err()).await;
    assert!(ended.message().contains("at most 1024 volumes"), "{ended}");
    retry("it is not listed", async || read(&cluster, 0).await.filter(|reply| reply.silent.is_empty())).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_reads_a_daemon_also_after_a_restart_and_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    cluster.leader().await;
    let reads = Arc::new(AtomicU64::new(0));
    cairn_meta_client::offer_activity(move || {
        let recovery_bytes = reads.fetch_add(1, Ordering::Relaxed);
        ActivityReport { host: "busy".into(), recovery_bytes, ..ActivityReport::default() }
    });
    // A second name of one member gives a second stream to it. The other members are learnt.
    let seeds = vec![format!("localhost:{}", cluster.addresses[0].port())];
    let announcing = tokio::spawn(cairn_meta_client::announce(seeds, AnnounceRequest::default()));
    let report_at = async |cluster: &Cluster, at| {
        let reply =
            retry("a report", async || read(cluster, at).await.filter(|r| !of(&r.reports, "busy").is_empty())).await;
        let [report] = of(&reply.reports, "busy")[..] else { panic!("{reply:?}") };
        report.clone()
    };
    let first = report_at(&cluster, 0).await;
    for at in 1..3 {
        let later = report_at(&cluster, at).await;
        assert_eq!(later.incarnation, first.incarnation);
        assert!(later.clock_us > first.clock_us && later.recovery_bytes > first.recovery_bytes, "{later:?}");
    }
    cluster.stop_all().await;
    cluster.restart(1).await;
    assert_eq!(report_at(&cluster, 1).await.incarnation, first.incarnation);
    announcing.abort();
    retry("it is gone", async || read(&cluster, 1).await.filter(|reply| *reply == GetActivityReply::default())).await;
    cluster.stop(1).await;
}
