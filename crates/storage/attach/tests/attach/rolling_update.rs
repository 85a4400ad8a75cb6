//! A new keeper and a new attach daemon start beside the old ones, as in a rolling update of the chart. Needs root.

use std::time::{Duration, Instant};

use cairn_attach::keeper::KeeperClient;
use cairn_proto::attach::ExportRequest;

use crate::support::{FileSource, Place, holder, sh};

/// Starts a keeper and this daemon, and returns the device of volume 7.
async fn start(role: &str) -> (Place, String) {
    let mut place = Place::new();
    FileSource::create(&place.path("volumes"), 7, 16 << 20);
    place.start("keeper");
    wait_for_keeper(&place, 1).await;
    place.start(role);
    let request = ExportRequest { volume: 7, ..ExportRequest::default() };
    let device = place.client().await.export(request).await.unwrap().into_inner().exported.unwrap().device;
    (place, device)
}

async fn wait_for_keeper(place: &Place, number: u32) {
    let (socket, began) = (place.path(&format!("keeper.sock.{number}")), Instant::now());
    while let Err(error) = KeeperClient::new(&socket).list() {
        assert!(began.elapsed() < Duration::from_secs(60), "{error}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until a pod is ready (`None`), or is not for a reason that has these words.
async fn wait_for_status(place: &Place, pod: &str, expected: Option<&str>) {
    let began = Instant::now();
    loop {
        match (cairn_attach::attach_readiness(&place.path(&format!("{pod}.sock"))).await, expected) {
            (Ok(()), None) => return,
            (Err(reason), Some(words)) if reason.contains(words) => return,
            (status, _) => assert!(began.elapsed() < Duration::from_secs(60), "{pod}: {status:?}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn write(device: &str) {
    sh(&format!("dd if=/dev/zero of={device} bs=4096 count=1 oflag=direct conv=nocreat status=none"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_survives_a_change_of_keeper_while_no_attach_daemon_runs() {
    let (mut place, device) = start("attach").await;
    let _open = std::fs::File::open(&device).unwrap();
    let file = std::fs::read_to_string(device.replace("/dev", "/sys/block") + "/loop/backing_file").unwrap();
    assert!(file.starts_with("/node-") && file.contains("/cairn-") && file.ends_with("-vol-7\n"), "{file}");
    place.kill("attach");
    place.start("keeper");
    wait_for_keeper(&place, 2).await;
    // The older of the two.
    place.kill("keeper");
    place.start("attach");
    assert_eq!(place.settled_state().await, "serving");
    write(&device);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_daemon_is_ready_once_it_serves_and_the_old_one_returns_if_it_dies() {
    let (mut place, device) = start("pod-old").await;
    let volumes = place.path("volumes");
    for step in ["register", "attach"] {
        std::fs::write(volumes.join(format!("refuse-{step}")), "").unwrap();
    }
    place.start("pod-new");
    wait_for_status(&place, "pod-new", Some("cannot register")).await;
    write(&device);

    std::fs::remove_file(volumes.join("refuse-register")).unwrap();
    wait_for_status(&place, "pod-new", Some("not served yet, such as `test-7`: ")).await;
    std::fs::remove_file(volumes.join("refuse-attach")).unwrap();
    wait_for_status(&place, "pod-new", None).await;
    assert_eq!(holder(&volumes, 7), 2);
    write(&device);
    wait_for_status(&place, "pod-old", None).await;

    place.kill("pod-new");
    write(&device);
    assert_eq!(holder(&volumes, 7), 3);
    place.stop("pod-old");
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_a_daemon_that_cannot_hand_over_the_new_one_is_ready_to_follow_it() {
    let (mut place, device) = start("attach").await;
    place.start("pod-new");
    wait_for_status(&place, "pod-new", None).await;
    assert_eq!(holder(&place.path("volumes"), 7), 1);
    place.stop("attach");
    write(&device);
    assert_eq!(holder(&place.path("volumes"), 7), 2);
}
