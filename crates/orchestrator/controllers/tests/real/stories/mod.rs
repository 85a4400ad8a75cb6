//! One scenario per controller and for the scheduler: create, change, and delete with dependents. Each runs twice: with a
//! conflict on every write, and with a controller restart after every write.

mod cluster;
mod stage;
mod storage;
mod weather;
mod workloads;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::driver::{self, Driver};
use crate::stand::Stand;
use stage::Stage;
use weather::{Between, Fault};

/// How long other scenarios get to reach a write of their own, so that one restart serves many.
const DYING: Duration = Duration::from_millis(150);

#[tokio::test(flavor = "multi_thread")]
async fn every_write_meets_a_conflict() {
    tell_all(Fault::Conflicts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_follows_every_write() {
    tell_all(Fault::Restarts).await;
}

async fn tell_all(weather: Fault) {
    let stand = Stand::start().await;
    let (driver, socket) = (Arc::new(Driver::default()), stand.dir.path().join("csi.sock"));
    let serving = driver::serve(Arc::clone(&driver), &socket, CancellationToken::new());
    let mut tasks = JoinSet::new();
    let stage = Stage::set(&stand, driver, &mut tasks).await;
    storage::classes(&stage).await;

    let (kubeconfig, controllers) = proxy(&stand, weather, &mut tasks).await;
    let load_balancer_pool = "192.0.2.1".parse().ok();
    let config = cairn_controllers::Config { kubeconfig, csi_socket: Some(socket), load_balancer_pool };
    tasks.spawn(keep(Arc::clone(&controllers), move || {
        cairn_controllers::run(config.clone(), CancellationToken::new())
    }));
    let (kubeconfig, scheduler) = proxy(&stand, weather, &mut tasks).await;
    let config = cairn_scheduler::Config { kubeconfig };
    tasks.spawn(keep(Arc::clone(&scheduler), move || cairn_scheduler::run(config.clone(), CancellationToken::new())));

    let mut stories = JoinSet::new();
    macro_rules! tell {
        ($room:ident: $($story:ident),*) => {$(
            stories.spawn(stage.clone().within(stringify!($story).replace('_', "-")).then($room::$story));
        )*};
    }
    tell!(workloads: deployment, replica_set, stateful_set, daemon_set, job, cron_job);
    tell!(storage: claim, abandoned_claim, static_volume, attachment, ephemeral, snapshot, group, imported_group);
    tell!(cluster: endpoints, load_balancer, budget, namespace, node, preemption, local_volumes);
    let mut failed = Vec::new();
    while let Some(ended) = stories.join_next().await {
        failed.extend(ended.err());
    }
    assert!(failed.is_empty(), "{failed:?}");
    storage::nothing_is_left(&stage).await;
    let troubled = [controllers, scheduler].map(|between| between.troubled.load(Ordering::Relaxed));
    println!("{weather:?}: {troubled:?} writes of controllers and scheduler");
    assert!(troubled[0] > 200 && troubled[1] > 20, "faults were injected");
    assert!(tasks.try_join_next().is_none(), "nobody has ended");
    tasks.shutdown().await;
    serving.abort();
    stand.stop().await;
}

/// A kubeconfig that routes through the fault-injecting proxy.
async fn proxy(stand: &Stand, weather: Fault, tasks: &mut JoinSet<()>) -> (PathBuf, Arc<Between>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let direct = std::fs::read_to_string(stand.kubeconfig()).unwrap();
    let file = stand.dir.path().join(address.port().to_string());
    std::fs::write(&file, direct.replace(&format!("https://{}", stand.server.address), &format!("http://{address}")))
        .unwrap();
    let between = Between::new(stand.client().await, weather);
    tasks.spawn(Arc::clone(&between).serve(listener));
    (file, between)
}

/// Runs a part; drops it where it stands, with all that it remembers, whenever an answer was withheld.
async fn keep<Run: Future<Output: std::fmt::Debug>>(between: Arc<Between>, start: impl Fn() -> Run) {
    loop {
        tokio::select! {
            ended = start() => panic!("it ended by itself: {ended:?}"),
            () = between.cut.notified().then(|()| tokio::time::sleep(DYING)) => {}
        }
        let _ = between.cut.notified().now_or_never();
    }
}
