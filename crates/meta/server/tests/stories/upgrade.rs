//! Rolling upgrades of the members. A member that supports only the first cluster version stands for the old build.

use cairn_meta::backup::Writer;
use cairn_meta::disk::MemberFile;
use cairn_meta::restore;
use cairn_meta_client::MetaClient;
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::{
    AddMember, AnnounceRequest, ChangeMemberRequest, DaemonKind, DaemonState, FinalizeRequest, HealthRequest,
    MuteHealthRequest, ReportOsdRequest,
};
use cairn_proto::meta_raft::raft_client::RaftClient;
use cairn_proto::meta_raft::{Hello, RequireVersionRequest};
use cairn_types::{ClusterVersion, Feature};

use crate::support::{Cluster, get, put, retry};

const OLD: ClusterVersion = ClusterVersion::FIRST;
const NEW: ClusterVersion = ClusterVersion::NEWEST;

async fn old_cluster() -> Cluster {
    let cluster =
        Cluster::start_tuned(3, |config| (config.supported_version, config.build) = (OLD, "old".into())).await;
    cluster.voters(&[1, 2, 3]).await;
    put(&mut cluster.kv(0), "before", "kept").await;
    cluster
}

async fn install(cluster: &mut Cluster, at: usize, version: ClusterVersion) {
    cluster.stop(at).await;
    cluster.tune = match version {
        OLD => |config| (config.supported_version, config.build) = (OLD, "old".into()),
        _ => |config| config.build = "new".into(),
    };
    cluster.restart(at).await;
}

async fn upgrade_all(cluster: &mut Cluster) {
    for at in 0..3 {
        install(cluster, at, NEW).await;
    }
    let admin = client(cluster, 0);
    let all_new =
        |daemons: &[cairn_proto::meta::DaemonStatus]| daemons.iter().take(3).all(|member| member.build == "new");
    retry("all have greeted", async || admin.upgrade_status().await.ok().filter(|status| all_new(&status.daemons)))
        .await;
}

fn client(cluster: &Cluster, at: usize) -> MetaClient {
    MetaClient::new(&[cluster.addresses[at].to_string()]).unwrap()
}

fn required(cluster: &Cluster) -> Vec<ClusterVersion> {
    (0..3).map(|at| MemberFile::load(&cluster.member_dir(at)).unwrap().unwrap().required_version).collect()
}

async fn refusal(admin: &MetaClient, containing: &str) -> String {
    retry(containing, async || {
        let refused = admin.finalize_upgrade(FinalizeRequest { dry_run: true, ..Default::default() }).await.err()?;
        Some(refused.to_string()).filter(|message| message.contains(containing))
    })
    .await
}

async fn notes(admin: &MetaClient) -> Vec<String> {
    let checks = admin.health(HealthRequest {}).await.unwrap().checks.into_iter();
    checks
        .filter(|check| check.code.starts_with("UPGRADE_") && check.severity == "NOTE")
        .map(|check| check.code)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_starts_at_the_newest_version() {
    let mut cluster = Cluster::start(1).await;
    cluster.leader().await;
    let admin = client(&cluster, 0);
    assert_eq!(admin.map_once().await.unwrap().cluster_version, NEW);
    let reply = admin.finalize_upgrade(FinalizeRequest::default()).await.unwrap();
    assert_eq!((reply.previous_version, reply.cluster_version), (NEW.0, NEW.0));
    assert!(notes(&admin).await.is_empty());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_upgrade_and_roll_back_until_the_upgrade_is_finalized() {
    let mut cluster = old_cluster().await;
    install(&mut cluster, 0, NEW).await;
    let admin = client(&cluster, 0);
    assert!(refusal(&admin, "runs old, meta-3").await.contains("cairn upgrade host"));
    assert_eq!(notes(&admin).await, ["UPGRADE_MIXED_VERSIONS", "UPGRADE_NOT_FINALIZED"]);
    let mute = MuteHealthRequest { code: "UPGRADE_MIXED_VERSIONS".into(), ..Default::default() };
    for early in
        [admin.mute_health(mute.clone()).await.err(), admin.require_feature(Feature::ScopedHandles).await.err()]
    {
        assert!(early.unwrap().to_string().contains("`cairn upgrade finalize`"));
    }
    install(&mut cluster, 0, OLD).await;
    put(&mut cluster.kv(0), "rolled back", "kept").await;

    upgrade_all(&mut cluster).await;
    assert_eq!(notes(&admin).await, ["UPGRADE_NOT_FINALIZED"]);
    admin.finalize_upgrade(FinalizeRequest { dry_run: true, ..Default::default() }).await.unwrap();
    assert_eq!(required(&cluster), [OLD; 3]);
    let mut maps = admin.watch_map();
    let reply = admin.finalize_upgrade(FinalizeRequest::default()).await.unwrap();
    assert_eq!((reply.previous_version, reply.cluster_version, required(&cluster)), (1, NEW.0, vec![NEW; 3]));
    maps.wait_for(|map| map.allows(Feature::ScopedHandles)).await.unwrap();
    client(&cluster, 2).mute_health(mute).await.unwrap();
    assert!(notes(&admin).await.is_empty());
    assert!(admin.abort_finalize().await.unwrap_err().to_string().contains("cannot be undone"));

    install(&mut cluster, 1, OLD).await;
    assert!(
        cluster
            .ended(1)
            .await
            .contains(&format!("needs cluster version {NEW}, and this build supports versions up to 1"))
    );
    let joining = cluster.join(0, None).await;
    assert!(cluster.ended(joining).await.contains("the joining member supports cluster versions up to 1"));
    for key in ["before", "rolled back"] {
        put(&mut cluster.kv(0), "after", "kept").await;
        assert_eq!(get(&mut cluster.kv(0), key).await.as_deref(), Some("kept"));
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalize_waits_for_learners_and_osds_and_then_refuses_old_osds() {
    let mut cluster = old_cluster().await;
    upgrade_all(&mut cluster).await;
    let admin = client(&cluster, 0);
    let add = AddMember { address: "127.0.0.1:1".into(), ..AddMember::default() };
    let change = |change| admin.change_member(ChangeMemberRequest { change: Some(change), ..Default::default() });
    retry("a learner is added", async || change(Change::Add(add.clone())).await.ok()).await;
    assert!(refusal(&admin, "meta-4 on 127.0.0.1:1 is down").await.contains("cairn meta remove"));
    retry("it is removed", async || change(Change::Remove(4)).await.ok()).await;

    let osd = crate::cluster::osd(1, 1);
    let registered = cluster.meta_of_first_release(0).register_osd(osd.clone()).await.unwrap().into_inner();
    refusal(&admin, "runs release 0.1.0 or does not run").await;
    let (host, address) = (osd.location.clone().unwrap().host, osd.addresses[0].clone());
    let daemon = AnnounceRequest {
        kind: DaemonKind::Osd.into(),
        host,
        address,
        build: "new".into(),
        supported_version: NEW.0,
        conditions: vec![],
    };
    let third = client(&cluster, 2);
    let is_current = async || {
        let status = third.upgrade_status().await.ok()?;
        status
            .daemons
            .iter()
            .any(|daemon| daemon.name == "osd-0" && daemon.state() == DaemonState::Current)
            .then_some(())
    };
    // It is given one member, and learns of the others.
    let announcing = tokio::spawn(cairn_meta_client::announce(vec![cluster.addresses[0].to_string()], daemon));
    retry("it has announced itself", async || is_current().await).await;
    install(&mut cluster, 2, NEW).await;
    let first_answer = retry("it answers", async || client(&cluster, 2).upgrade_status().await.ok()).await;
    assert!(first_answer.daemons.iter().all(|daemon| daemon.state() != DaemonState::Silent), "{first_answer:?}");
    retry("it is finalized", async || admin.finalize_upgrade(FinalizeRequest::default()).await.ok()).await;
    announcing.abort();
    retry("its announcement is withdrawn", async || is_current().await.is_none().then_some(())).await;

    let report = ReportOsdRequest { id: registered.id, incarnation: registered.incarnation, ..Default::default() };
    assert!(!admin.report_osd(report).await.unwrap().dead);
    assert!(cluster.meta_of_first_release(0).report_osd(report).await.unwrap().into_inner().dead);
    let refused = cluster.meta_of_first_release(1).register_osd(crate::cluster::osd(2, 1)).await.unwrap_err();
    assert!(
        refused.message().contains(&format!("up to 1, and this cluster requires version {NEW}; run it")),
        "{refused}"
    );
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_finalize_is_shown_and_can_be_aborted() {
    let mut cluster = old_cluster().await;
    upgrade_all(&mut cluster).await;
    // Member 1 prepares member 2, and gets no further.
    let welcome = RaftClient::new(cluster.channel(0)).greet(Hello { from: 2, ..Hello::default() }).await.unwrap();
    let request = RequireVersionRequest { hello: welcome.into_inner().hello, version: NEW.0 };
    RaftClient::new(cluster.channel(1)).require_version(request).await.unwrap();
    assert_eq!(required(&cluster), [OLD, NEW, OLD]);
    let admin = client(&cluster, 2);
    retry("it is shown", async || admin.upgrade_status().await.ok().filter(|status| status.finalize_started)).await;
    assert_eq!(admin.abort_finalize().await.unwrap().cluster_version, 1);
    assert_eq!(required(&cluster), [OLD; 3]);
    install(&mut cluster, 1, OLD).await;
    put(&mut cluster.kv(1), "rolled back", "kept").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_directory_requires_the_version_of_its_backup() {
    let mut cluster = Cluster::start(1).await;
    cluster.voters(&[1]).await;
    put(&mut cluster.kv(0), "key", "value").await;
    let dir = tempfile::tempdir().unwrap();
    let piece = client(&cluster, 0).backup().await.unwrap().message().await.unwrap().unwrap();
    let file = dir.path().join("backup");
    let mut writer = Writer::create(&file).unwrap();
    assert!(writer.take(piece).unwrap());
    writer.finish().unwrap();
    let members = vec![(1, "127.0.0.1:1".to_owned())];
    let options = restore::Options { file, dir: dir.path().join("restored"), id: 1, members, lost_osds: Vec::new() };
    assert_eq!(restore::restore(&options).unwrap().cluster_version, NEW.0);
    assert_eq!(MemberFile::load(&options.dir).unwrap().unwrap().required_version, NEW);
    cluster.stop_all().await;
}
