//! Members that are started with one peer list, as in a StatefulSet. They form a cluster once all are running, and one that
//! lost its directory rejoins automatically as a new member.

use cairn_meta::Config;
use cairn_proto::meta::change_member_request::Change;
use cairn_proto::meta::{ChangeMemberRequest, StatusRequest};

use crate::support::{Cluster, get, put, retry};

/// Configures only the peer list.
fn by_name(config: &mut Config) {
    config.peers = config.members.drain(..).map(|(_, address)| address).collect();
    config.id = 0;
}

/// The same, with each member on its own machine, so that none sees another's directory.
fn on_own_machines(config: &mut Config) {
    by_name(config);
    config.dir.push("own");
}

/// Why a member waits.
async fn waits(cluster: &Cluster, at: usize) -> String {
    let refused = cluster.meta(at).status(StatusRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("is new, and waits"), "{refused}");
    refused.message().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_one_list_become_a_cluster_and_replace_what_they_lose() {
    let mut cluster = Cluster::start_tuned(3, by_name).await;
    cluster.voters(&[1, 2, 3]).await;
    put(&mut cluster.kv(1), "kept", "1").await;
    let lost = cluster.status(1).await.unwrap().member_id;
    cluster.stop(1).await;
    std::fs::remove_dir_all(cluster.member_dir(1)).unwrap();
    cluster.restart(1).await;
    let voters: Vec<u64> = (1..=4).filter(|id| *id != lost).collect();
    cluster.voters(&voters).await;
    retry("the new member serves", async || cluster.status(1).await.filter(|status| status.member_id == 4)).await;
    assert_eq!(get(&mut cluster.kv(1), "kept").await.as_deref(), Some("1"));
    // One that was removed, and is started again, is another one too.
    let remove = ChangeMemberRequest { change: Some(Change::Remove(4)), ..ChangeMemberRequest::default() };
    cluster.meta(0).change_member(remove).await.unwrap();
    assert!(cluster.ended(1).await.contains("was removed"));
    cluster.restart(1).await;
    let voters: Vec<u64> = voters.into_iter().filter(|id| *id != 4).chain([5]).collect();
    cluster.voters(&voters).await;
    // What has begun goes by what it wrote down, the first of the list too.
    cluster.stop_all().await;
    for at in 0..3 {
        cluster.restart(at).await;
    }
    cluster.voters(&voters).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_members_begin_no_second_cluster_while_another_is_away() {
    let mut cluster = Cluster::start_tuned(3, on_own_machines).await;
    cluster.voters(&[1, 2, 3]).await;
    let name = cluster.status(2).await.unwrap().cluster_id;
    cluster.stop_all().await;
    for at in [0, 1] {
        std::fs::remove_dir_all(cluster.member_dir(at)).unwrap();
        cluster.restart(at).await;
    }
    for at in [0, 1] {
        waits(&cluster, at).await;
    }
    // The one that remembers comes back: it is no majority, and the others wait for one instead of being it.
    cluster.restart(2).await;
    retry("it remembers", async || cluster.status(2).await.filter(|status| status.cluster_id == name)).await;
    for at in [0, 1] {
        waits(&cluster, at).await;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_comes_up_elsewhere_begins_no_second_cluster() {
    let mut cluster = Cluster::start_tuned(1, by_name).await;
    cluster.voters(&[1]).await;
    let name = cluster.status(0).await.unwrap().cluster_id;
    cluster.stop(0).await;
    // On a machine where another member was.
    let (own, other) = (cluster.member_dir(0), cluster.member_dir(0).with_file_name("other"));
    std::fs::rename(&own, &other).unwrap();
    cluster.restart(0).await;
    assert!(waits(&cluster, 0).await.contains("other is the directory of member 1"));
    cluster.stop(0).await;
    std::fs::rename(&other, &own).unwrap();
    cluster.restart(0).await;
    cluster.voters(&[1]).await;
    assert_eq!(cluster.status(0).await.unwrap().cluster_id, name);
    cluster.stop(0).await;
    // On a machine that never had a member, but has the deployment's marker file.
    std::fs::remove_dir_all(&own).unwrap();
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join("CLUSTER"), "rm it").unwrap();
    cluster.restart(0).await;
    let why = waits(&cluster, 0).await;
    assert!(
        why.contains("other/CLUSTER shows that a cluster exists") && why.ends_with("remove the file: rm it"),
        "{why}"
    );
    // A person says that it is gone.
    std::fs::remove_file(other.join("CLUSTER")).unwrap();
    cluster.voters(&[1]).await;
    assert_ne!(cluster.status(0).await.unwrap().cluster_id, name);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_that_sees_another_ones_directory_is_enough() {
    let mut cluster = Cluster::start_tuned(3, on_own_machines).await;
    cluster.voters(&[1, 2, 3]).await;
    let name = cluster.status(1).await.unwrap().cluster_id;
    cluster.stop_all().await;
    let (own, other) = (cluster.member_dir(1), cluster.member_dir(1).with_file_name("other"));
    std::fs::rename(&own, &other).unwrap();
    for at in [0, 2] {
        std::fs::remove_dir_all(cluster.member_dir(at)).unwrap();
    }
    for at in 0..3 {
        cluster.restart(at).await;
    }
    for at in 0..3 {
        waits(&cluster, at).await;
    }
    cluster.stop(1).await;
    std::fs::rename(&other, &own).unwrap();
    cluster.restart(1).await;
    retry("it remembers", async || cluster.status(1).await.filter(|status| status.cluster_id == name)).await;
    for at in [0, 2] {
        waits(&cluster, at).await;
    }
    cluster.stop_all().await;
}
